"""Issue the throwaway certificates with which a client's tasks authenticate each other.

The Python client has no cryptographic package, and the standard library cannot create certificates.
"""

from datetime import UTC, datetime

import msgspec
lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
lazy from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from node.api.framework.request import RequestContext
from node.api.framework.routes import route


class PeerCertificateDocument(msgspec.Struct, frozen=True):
    """A self-signed certificate followed by its private key, in PEM format."""

    pem: str


def new_certificate() -> str:
    """Return a self-signed certificate and its new key. It never expires, because the nodes' clocks may differ."""
    key = Ed25519PrivateKey.generate()
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "fofoca-worker")])
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=datetime(1970, 1, 1, tzinfo=UTC).replace(tzinfo=None),
        not_valid_after=datetime(9999, 12, 31, tzinfo=UTC).replace(tzinfo=None),
    )
    certificate = builder.sign(key, None).public_bytes(Encoding.PEM)
    return (certificate + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())).decode()


@route("POST /v1/peer-certificates", status=201)
async def create_peer_certificate(_context: RequestContext) -> PeerCertificateDocument:
    """Create a key and a self-signed certificate. The cluster neither stores nor trusts them."""
    return PeerCertificateDocument(new_certificate())
