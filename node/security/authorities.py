"""Derive certificate authorities from the cluster key. Every node derives the same ones, so none is distributed.

This module is slow to import.
"""

import datetime
import hashlib

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import NameOID

PEM = serialization.Encoding.PEM
CURVE = ec.SECP256R1()
ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
FROM = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
UNTIL = datetime.datetime(2120, 1, 1, tzinfo=datetime.UTC)
"""The validity period is wide because host clocks differ. A certificate is revoked by removing its cluster key."""

PrivateKey = ec.EllipticCurvePrivateKey


def derive_authority(cluster_key: bytes, purpose: str) -> PrivateKey:
    """Return the private key of the authority for one purpose. Different purposes have independent keys."""
    # A private key is a number from 1 to ORDER - 1. The seed is longer than that, so the modulo bias is negligible.
    seed = HKDF(hashes.SHA256(), 48, salt=None, info=f"fofoca {purpose} authority".encode()).derive(cluster_key)
    return ec.derive_private_key(int.from_bytes(seed, "big") % (ORDER - 1) + 1, CURVE)


def new_key() -> PrivateKey:
    return ec.generate_private_key(CURVE)


def key_text(key: PrivateKey) -> bytes:
    return key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def name_of(key: PrivateKey) -> x509.Name:
    """Return a name derived from the key, because OpenSSL looks up an issuer by name and uses the first match."""
    point = key.public_key().public_bytes(serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint)
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"fofoca {hashlib.sha256(point).hexdigest()[:32]}")])


def draft_certificate(
    subject: PrivateKey, issuer: PrivateKey, since: datetime.datetime = FROM, until: datetime.datetime = UNTIL
) -> x509.CertificateBuilder:
    """Return an unsigned certificate. It is an authority's if the subject is the issuer."""
    return (
        x509.CertificateBuilder()
        .subject_name(name_of(subject))
        .issuer_name(name_of(issuer))
        .public_key(subject.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(since)
        .not_valid_after(until)
        .add_extension(x509.BasicConstraints(ca=subject is issuer, path_length=None), critical=True)
    )
