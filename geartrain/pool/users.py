"""What a pool's server keeps: its address, a TLS key with a self-signed certificate, and a token for each user."""

from __future__ import annotations

import secrets
import ssl
from datetime import UTC, datetime

from pydantic import BaseModel, Field

from geartrain.network.invite import OWNER, SERVER_NAME, certificate_fingerprint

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
