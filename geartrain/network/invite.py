"""The invite, a one-line secret that admits a machine to a pool."""

from __future__ import annotations

import base64
import hashlib
import ipaddress
import os
import re
import socket
from dataclasses import dataclass, field
from pathlib import Path

from geartrain.common.errors import ConfigurationError, FormatVersionError
from geartrain.common.invite_redaction import redact_invites
from geartrain.common.options import Option
from geartrain.common.output_files import write_private_file

INVITE_PREFIX = "gt1-"
"""Its number is the version of the format. Users' scripts search for it, to find invites and to hide them."""

MAX_HOSTS = 8

SERVER_NAME = "geartrain"
"""The name in the certificate. Nodes pin the certificate itself, so it stays valid if the server's address changes."""

OWNER = "owner"
"""The user of the machine on which the server runs."""

USER_PATTERN = r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}"

_MAX_FILE_LENGTH = 2**20
_MAX_INVITE_LENGTH = 2**12
_FINGERPRINT_BYTES = 18
_ADDRESS = re.compile(r"(?P<host>\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):(?P<port>[0-9]{1,5})")
# Text and not packed bytes, because that is how `redact_invites` recognizes even a part of an invite.
_FIELDS = re.compile(rb"([!-~]+):([0-9]{1,5}) ([!-~]+) ([LH])([0-9]{1,6}) ([!-~]+) ([A-Za-z0-9_-]{24})")
_ANY_PREFIX = re.compile(r"gt[1-9][0-9]?-")
_NOT_BASE64 = re.compile(r"[^A-Za-z0-9_-]+")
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
        other_hosts: Further names and IP addresses of the server, which has the same port on all.

    Raises:
        ConfigurationError: If the address or the user is invalid.
    """

    address: str
    fingerprint: str = field(repr=False)
    user: str
    token: str = field(repr=False)
    can_launch: bool = True
    min_nodes: int = 1
    other_hosts: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.min_nodes < 1:
            raise ConfigurationError("{} must be at least 1, but is {}", Option("min_nodes"), self.min_nodes)
        _, port = split_address(self.address)
        if port == 0:
            raise ConfigurationError(f"invalid server address {self.address!r}; expected a port from 1 to 65535")
        for address in self.addresses:
            split_address(address)
        check_user_name(self.user)

    @property
    def addresses(self) -> tuple[str, ...]:
        """Each `HOST:PORT` of the server, beginning with `address`."""
        _, port = split_address(self.address)
        return (self.address, *(f"{host}:{port}" for host in self.other_hosts))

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
        host, port = split_address(self.address)
        hosts = ",".join([host, *self.other_hosts])
        fields = f"{hosts}:{port} {self.user} {role}{self.min_nodes} {self.token} {self.fingerprint}"
        return INVITE_PREFIX + _encode_base64(fields.encode())

    @classmethod
    def parse(cls, text: str, source: str = "the invite") -> Invite:
        """Return the result of `encode` that is somewhere in `text`. Raises `ConfigurationError` without quoting it."""
        # A mail program may have wrapped the line, and put quotation marks before each part.
        text = _NOT_BASE64.sub("", text)
        starts = [prefix.end() for prefix in re.finditer(INVITE_PREFIX, text)]
        invites = {cls._decode(text[start : start + _MAX_INVITE_LENGTH]) for start in starts}
        found = [invite for invite in invites if invite is not None]
        if len(found) > 1:
            raise ConfigurationError(
                f"{source} is ambiguous: there are {len(found)} invites\n  keep only this machine's"
            )
        if found:
            return found[0]
        if not starts and _ANY_PREFIX.search(text):
            raise FormatVersionError(f"{source} is from a newer geartrain\n  upgrade geartrain to use it")
        raise ConfigurationError(f"{source} is incomplete or damaged\n{INVITE_HINT}")

    @classmethod
    def _decode(cls, text: str) -> Invite | None:
        """Return the invite with which `text` begins. Its last field has a fixed length, so any text may follow."""
        fields = _FIELDS.match(base64.urlsafe_b64decode(text + "A" * (-len(text) % 4)))
        if fields is None or not text.startswith(_encode_base64(fields[0])):
            return None
        hosts, port, user, role, min_nodes, token, fingerprint = (field.decode() for field in fields.groups())
        host, *others = hosts.split(",")
        return cls(f"{host}:{port}", fingerprint, user, token, role == "L", int(min_nodes), tuple(others))

    @classmethod
    def load(cls, source: str | os.PathLike[str]) -> Invite:
        """Return the invite in a text, or in the file with that path. Raises `ConfigurationError`."""
        text = os.fspath(source)
        if _ANY_PREFIX.search(text) and not os.path.exists(os.path.expanduser(text)):
            return cls.parse(text)
        try:
            with Path(text).expanduser().open(encoding="ascii", errors="replace") as file:
                line = file.read(_MAX_FILE_LENGTH)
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


def _encode_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def is_loopback(host: str) -> bool:
    """Return whether a host of `split_address` always means this machine."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"


def split_address(address: str) -> tuple[str, int]:
    """Return the parts of `HOST:PORT`. An IPv6 address keeps its brackets. Raises `ConfigurationError`."""
    match = _ADDRESS.fullmatch(address)
    if match is None or int(match["port"]) >= 2**16:
        shown = re.sub(r".*@", "...@", address)  # a NATS URL can contain a password
        raise ConfigurationError(f"invalid server address {shown!r}; expected HOST:PORT, such as vm.example.org:4333")
    return match["host"], int(match["port"])
