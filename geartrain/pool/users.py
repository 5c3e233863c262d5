"""The users of a pool with their tokens and rights, and the server's address, TLS key and self-signed certificate."""

from __future__ import annotations

import secrets
import ssl
from datetime import UTC, datetime
from pathlib import Path

from pydantic import BaseModel, Field

from geartrain.common.output_files import write_private_file
from geartrain.common.stored_formats import POOL
from geartrain.network.connection import log_subject, subject
from geartrain.network.invite import OWNER, SERVER_NAME, Invite, certificate_fingerprint
from geartrain.pool.addresses import hosts_for_invite

# Neither a node's wrong clock nor an expiry may end a job.
_VALID_FROM = datetime(1970, 1, 1, tzinfo=UTC)
_VALID_UNTIL = datetime(9999, 12, 31, tzinfo=UTC)
_TOKEN_BYTES = 18


class PoolUser(BaseModel):
    """The holder of one invite."""

    token: str = Field(default_factory=lambda: secrets.token_urlsafe(_TOKEN_BYTES), repr=False)
    can_launch: bool = False


class Credentials(BaseModel):
    """The settings and secrets of a server. They never leave its machine.

    Attributes:
        certificate, private_key: In PEM format.
        host: The name or IP address that the user has given for this machine, if any.
        port: 0 until the first start.
    """

    certificate: str
    private_key: str = Field(repr=False)
    users: dict[str, PoolUser]
    host: str | None = None
    port: int = 0

    @property
    def fingerprint(self) -> str:
        """See `Invite.fingerprint`."""
        return certificate_fingerprint(ssl.PEM_cert_to_DER_cert(self.certificate))

    def invite_of(self, name: str) -> Invite:
        """Return the invite of a user."""
        user = self.users[name]
        host, *others = hosts_for_invite(self.host)
        address = f"{host}:{self.port}"
        return Invite(address, self.fingerprint, name, user.token, user.can_launch, other_hosts=tuple(others))

    def permissions_of(self, name: str) -> dict[str, list[str]]:
        """Return the subjects that a user may use; see `subject`. Nobody can speak in the name of another."""
        subscribe = [subject(">")]
        if self.users[name].can_launch:
            subscribe.append(log_subject("*", "*"))
            publish = [subject(name, ">")]
        else:
            publish = [subject(name, kind, ">") for kind in ("node", "chunks", "request")]
            publish.append(subject(name, "machine", name))
        return {"publish": [*publish, log_subject(name, "*")], "subscribe": subscribe}


def load_credentials(path: Path) -> Credentials:
    """Read what `save_credentials` has written. Raises `ConfigurationError` if the file is damaged or newer."""
    remedy = f"restore it, or delete {path.parent.parent} and invite all machines again"
    return POOL.read(path, Credentials, remedy=remedy)


def save_credentials(credentials: Credentials, path: Path) -> None:
    """Atomically write the credentials to a file that only this user can read."""
    write_private_file(path, POOL.dump(credentials))


def create_credentials() -> Credentials:
    """Return new random credentials, with the owner as the only user."""
    # Every command of the pool loads the credentials, but only the first one needs this library.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import NameOID

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, SERVER_NAME)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_VALID_FROM)
        .not_valid_after(_VALID_UNTIL)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    return Credentials(
        certificate=certificate.public_bytes(pem).decode(),
        private_key=key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()).decode(),
        users={OWNER: PoolUser(can_launch=True)},
    )
