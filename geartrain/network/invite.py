"""The invite, a one-line secret that admits a machine to a pool."""

from __future__ import annotations

import base64
import hashlib
import os
import re
import socket
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from geartrain.common.errors import ConfigurationError, FormatVersionError
from geartrain.common.options import Option
from geartrain.common.output_files import write_private_file
from geartrain.common.redaction import redact_invites

INVITE_PREFIX = "gt1-"
"""Its number is the version of the format."""

SERVER_NAME = "geartrain"
"""The name in the certificate. Nodes pin the certificate itself, so it stays valid if the server's address changes."""

OWNER = "owner"
"""The user of the machine on which the server runs."""

USER_PATTERN = r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}"

_MAX_INVITE_BYTES = 2**16
_FINGERPRINT_BYTES = 18
_ADDRESS = re.compile(r"(?P<host>\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):(?P<port>[0-9]{1,5})")
# Text and not packed bytes, because that is how `redact_invites` recognizes even a part of an invite.
_FIELDS = re.compile(r"(\S+) (\S+) ([LH])([0-9]{1,6}) (\S+) (\S{24})")
_NEWER_PREFIX = re.compile(r"(?:geartrain\s*join\s*)?gt([2-9]|[1-9][0-9]+)-")
INVITE_HINT = "  use the whole line that `geartrain invite` printed, or a file that contains it"


@dataclass(frozen=True)
class Invite:
    """Everything that a machine needs to reach the server of a pool. Its `repr` omits the credentials.

    Attributes:
        address: `HOST:PORT` of the server.
        fingerprint: Identifies the server's certificate, which is the only one to trust.
        user, token: The NATS user and its password. Every subject on which a node publishes contains its user.
        can_launch: Whether the user may start jobs. The server enforces that; this only allows a clear error.
        min_nodes: A main node waits while its job has fewer nodes.

    Raises:
        ConfigurationError: If the address or the user is invalid.
    """

    address: str
    fingerprint: str = field(repr=False)
    user: str
    token: str = field(repr=False)
    can_launch: bool = True
    min_nodes: int = 1

    def __post_init__(self) -> None:
        if self.min_nodes < 1:
            raise ConfigurationError("{} must be at least 1, but is {}", Option("min_nodes"), self.min_nodes)
        _, port = split_address(self.address)
        if port == 0:
            raise ConfigurationError(f"invalid server address {self.address!r}; expected a port from 1 to 65535")
        check_user_name(self.user)

    @property
    def machine_name(self) -> str:
        """The name under which this machine appears in the pool and its jobs."""
        if self.user != OWNER:
            return self.user
        return re.sub(r"[^A-Za-z0-9_-]", "-", socket.gethostname().partition(".")[0])[:64] or OWNER

    def check_can_launch(self) -> None:
        """Raise `ConfigurationError` unless this invite may start a job."""
        if not self.can_launch:
            raise ConfigurationError(
                f"the invite of {self.user} may help with jobs, but not start them\n"
                f"  run `geartrain invite {self.user} --launch` on the pool's server, and join with the new invite"
            )

    def encode(self) -> str:
        """Return the invite as one line, which contains the credentials."""
        role = "L" if self.can_launch else "H"
        fields = f"{self.address} {self.user} {role}{self.min_nodes} {self.token} {self.fingerprint}"
        return INVITE_PREFIX + base64.urlsafe_b64encode(fields.encode()).decode().rstrip("=")

    @classmethod
    def parse(cls, line: str, source: str = "the invite") -> Invite:
        """Invert `encode`. Raises `ConfigurationError`, which never quotes the line."""
        # It may be the whole command that `geartrain invite` has printed, which a mail program may have wrapped.
        line = "".join(line.split()).removeprefix("geartrainjoin")
        if _NEWER_PREFIX.match(line):
            raise FormatVersionError(f"{source} is from a newer geartrain\n  upgrade geartrain to use it")
        fields = None
        if line.startswith(INVITE_PREFIX):
            with suppress(ValueError):
                fields = _FIELDS.fullmatch(base64.urlsafe_b64decode(line.removeprefix(INVITE_PREFIX) + "==").decode())
        if fields is None:
            raise ConfigurationError(f"{source} is incomplete or damaged\n{INVITE_HINT}")
        address, user, role, min_nodes, token, fingerprint = fields.groups()
        return cls(address, fingerprint, user, token, can_launch=role == "L", min_nodes=int(min_nodes))

    @classmethod
    def load(cls, source: str | os.PathLike[str]) -> Invite:
        """Return the invite given as its line or as the path of its file. Raises `ConfigurationError`."""
        text = os.fspath(source)
        is_line = INVITE_PREFIX in text or _NEWER_PREFIX.match(text)
        if is_line and not os.path.exists(os.path.expanduser(text)):
            return cls.parse(text)
        try:
            with Path(text).expanduser().open(encoding="utf-8-sig", errors="replace") as file:
                line = file.read(_MAX_INVITE_BYTES)
        except OSError as error:
            path = redact_invites(text)  # it may be an invite that has lost its beginning
            raise ConfigurationError(f"cannot read the invite {path}: {error.strerror}\n{INVITE_HINT}") from None
        return cls.parse(line, f"the invite in {text}")

    def write(self, path: str | os.PathLike[str]) -> None:
        """Atomically write the invite to a file that only this user can read."""
        write_private_file(Path(path), self.encode() + "\n")


def check_user_name(name: str) -> None:
    """Raise `ConfigurationError` unless `name` can be part of a subject."""
    if not re.fullmatch(USER_PATTERN, name):
        raise ConfigurationError("invalid name {!r}; expected up to 64 letters, digits, - or _, such as laptop", name)


def certificate_fingerprint(certificate: bytes) -> str:
    """Return the `Invite.fingerprint` of a certificate in DER format."""
    return base64.urlsafe_b64encode(hashlib.sha256(certificate).digest()[:_FINGERPRINT_BYTES]).decode()


def split_address(address: str) -> tuple[str, int]:
    """Return the parts of `HOST:PORT`. An IPv6 address keeps its brackets. Raises `ConfigurationError`."""
    match = _ADDRESS.fullmatch(address)
    if match is None or int(match["port"]) >= 2**16:
        shown = re.sub(r".*@", "...@", address)  # a NATS URL can contain a password
        raise ConfigurationError(f"invalid server address {shown!r}; expected HOST:PORT, such as vm.example.org:4333")
    return match["host"], int(match["port"])
