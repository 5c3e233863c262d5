"""The invite, a one-line secret that admits a node to an elastic job, and the TLS connections that it opens."""

from __future__ import annotations

import base64
import json
import logging
import os
import re
import socket
import ssl
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import nats.errors
from nats.aio.client import Client
from pydantic import TypeAdapter

from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import write_private_file
from geartrain.common.redaction import redact_invites

INVITE_PREFIX = "geartrain1:"

SERVER_NAME = "geartrain"
"""The name in the certificate. Nodes pin the certificate itself, so it stays valid if the server's address changes."""

_MAX_INVITE_BYTES = 2**16
_ADDRESS = re.compile(r"(?P<host>\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):(?P<port>[0-9]{1,5})")
_USER_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
_HINT = "  use the file `invite` that `geartrain serve` wrote, or the whole line in it"

# A short limit for the first packets keeps TCP's exponential backoff from delaying a reconnect after an outage.
_CONNECT_SECONDS = 5

# The way in which nats-py starts TLS makes asyncio log this harmless warning whenever a server closes a connection.
logging.getLogger("asyncio").addFilter(lambda record: "returning true from eof_received()" not in str(record.msg))


class InviteRejectedError(ConfigurationError):
    """Raised when a server refuses an invite's credentials, or lacks the certificate that the invite pins."""


@dataclass(frozen=True)
class Invite:
    """Everything that a node needs to reach a server. Its `repr` omits the credentials.

    Attributes:
        address: `HOST:PORT` of the server.
        ca: The server's certificate in PEM format, which is the only one to trust.
        user, token: The NATS user and its password. Every subject on which a node publishes contains its user.
        min_nodes: A main node waits while its job has fewer nodes.

    Raises:
        ConfigurationError: If the address or the user is invalid, or `ca` is empty.
    """

    address: str
    ca: str = field(repr=False)
    user: str
    token: str = field(repr=False)
    min_nodes: int = 1

    def __post_init__(self) -> None:
        if self.min_nodes < 1:
            raise ConfigurationError(f"an invite's min_nodes must be at least 1, but is {self.min_nodes}")
        _, port = split_address(self.address)
        if port == 0:
            raise ConfigurationError(f"invalid server address {self.address!r}; expected a port from 1 to 65535")
        if not _USER_NAME.fullmatch(self.user):
            raise ConfigurationError(f"invalid user {self.user!r}; expected 1 to 64 letters, digits, - or _")
        if not self.ca:
            raise ConfigurationError("an invite needs the server's certificate")

    def encode(self) -> str:
        """Return the invite as one line, which contains the credentials."""
        return INVITE_PREFIX + base64.urlsafe_b64encode(json.dumps(asdict(self)).encode()).decode()

    @classmethod
    def parse(cls, line: str) -> Invite:
        """Invert `encode`. Raises `ConfigurationError`, which never quotes the line."""
        line = line.strip()
        if line.startswith(INVITE_PREFIX):
            with suppress(ValueError):  # pydantic's error quotes its input, so it must not be chained
                return TypeAdapter(cls).validate_json(base64.urlsafe_b64decode(line.removeprefix(INVITE_PREFIX)))
        raise ConfigurationError(f"the invite is incomplete or damaged\n{_HINT}")

    @classmethod
    def load(cls, source: str | os.PathLike[str]) -> Invite:
        """Return the invite given as its line or as the path of its file. Raises `ConfigurationError`."""
        text = os.fspath(source)
        if INVITE_PREFIX in text:
            return cls.parse(text)
        try:
            with Path(text).expanduser().open(encoding="utf-8", errors="replace") as file:
                line = file.read(_MAX_INVITE_BYTES)
        except OSError as error:
            path = redact_invites(text)  # it may be an invite that has lost its beginning
            raise ConfigurationError(f"cannot read the invite {path}: {error.strerror}\n{_HINT}") from None
        return cls.parse(line)

    def write(self, path: str | os.PathLike[str]) -> None:
        """Atomically write the invite to a file that only this user can read."""
        write_private_file(Path(path), self.encode() + "\n")


def split_address(address: str) -> tuple[str, int]:
    """Return the parts of `HOST:PORT`. An IPv6 address keeps its brackets. Raises `ConfigurationError`."""
    match = _ADDRESS.fullmatch(address)
    if match is None or int(match["port"]) >= 2**16:
        shown = re.sub(r".*@", "...@", address)  # a NATS URL can contain a password
        raise ConfigurationError(f"invalid server address {shown!r}; expected HOST:PORT, such as vm.example.org:4222")
    return match["host"], int(match["port"])


class ServerConnection(Client):
    """A NATS connection that can be closed while the network is down."""

    async def abort(self) -> None:
        """Close at once and discard unsent data. `close` would wait for the server to read it."""
        transport: Any = self._transport
        if transport:
            with suppress(OSError):  # closing is not enough if a forked data loader has inherited the socket
                transport._bare_io_writer.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
            transport._bare_io_writer.transport.abort()
        self._transport = None
        await self.close()


async def connect(invite: Invite, *, name: str, echo: bool = True) -> ServerConnection:
    """Connect to the invite's server. The connection does not reconnect by itself.

    Args:
        name: Identifies the connection in the server's log.
        echo: Whether its subscriptions also receive its own messages.

    Raises:
        InviteRejectedError: If the server has other credentials or another certificate.
        ConnectionError: If it cannot be reached.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # unlike the default context, it trusts no public authority
    try:
        context.load_verify_locations(cadata=invite.ca)
    except (ssl.SSLError, TypeError):
        raise InviteRejectedError(f"the certificate in the invite is invalid\n{_HINT}") from None

    address = invite.address
    connection = ServerConnection()
    connecting = True

    async def on_error(error: Exception) -> None:
        if connecting:
            raise error  # nats-py would retry, and then report only that no server is available

    try:
        await connection.connect(
            f"tls://{address}",
            name=name,
            tls=context,
            tls_hostname=SERVER_NAME,
            user=invite.user,
            password=invite.token,
            no_echo=not echo,
            allow_reconnect=False,
            connect_timeout=_CONNECT_SECONDS,
            pending_size=0,  # publishing never waits; callers bound the bytes in flight
            error_cb=on_error,
        )
        if not connection.is_connected:
            raise ConnectionError("it closed the connection")
        connecting = False
    except (ssl.SSLCertVerificationError, nats.errors.SecureConnWantedError) as error:
        raise InviteRejectedError(f"the server at {address} is not the one that the invite pins\n{_HINT}") from error
    except (OSError, ValueError, nats.errors.Error) as error:
        if "authorization violation" in str(error).lower():
            raise InviteRejectedError(f"the server at {address} refused the invite's credentials\n{_HINT}") from None
        raise ConnectionError(f"cannot reach the server at {address}: {str(error) or 'no answer'}") from error
    finally:
        if connecting:
            connecting = False
            await connection.abort()
    return connection
