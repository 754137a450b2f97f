"""Makes the certificates by which the cluster's etcd and its clients know each other, out of the cluster's keys.

Each key of the cluster yields the secret key of an authority (HKDF), the same on every node, so nothing has to be
handed over. A node trusts the authorities of all keys that it has, and the first key's signs its own certificate. So a
rotation of the keys changes these, too, and who has no key of the cluster reaches no etcd.
"""

from __future__ import annotations

import datetime
import hashlib
import ipaddress
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from node.base.host.durable_file import write_durably
from node.ledger.managed_etcd.ledger_location import AUTHORITIES, NODE_CERTIFICATE

PEM = serialization.Encoding.PEM
CURVE = ec.SECP256R1()
ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
FROM, UNTIL = (datetime.datetime(year, 1, 1, tzinfo=datetime.UTC) for year in (2020, 2120))
"""Hosts' clocks differ; what ends a certificate is the end of its key."""


def write_certificates(directory: Path, keys: Sequence[bytes], address: str) -> bool:
    """Bring what this node shows and whom it trusts up to date; return whether that was needed. Blocks; OSError.

    `keys`: the cluster's, the one that seals first; `address`: where others reach this node. The node's own certificate
    is kept for as long as its authority is: others may not trust a newer one yet.
    """
    authorities = [_authority(key) for key in keys]
    names = {_name(each) for each in authorities}
    node_certificates = _read(directory / NODE_CERTIFICATE)
    if {each.subject for each in _read(directory / AUTHORITIES)} == names and node_certificates:
        return False
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not any(each.issuer in names for each in node_certificates):
        key = ec.generate_private_key(CURVE)
        certificate = _certificate(key, authorities[0], address).public_bytes(PEM)
        secret = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        write_durably(directory / NODE_CERTIFICATE, certificate + secret, mode=0o600)
    trusted = b"".join(_certificate(each, each, None).public_bytes(PEM) for each in authorities)
    write_durably(directory / AUTHORITIES, trusted, mode=0o600)
    return True


def _read(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except (FileNotFoundError, ValueError):
        return []


def _authority(key: bytes) -> ec.EllipticCurvePrivateKey:
    seed = HKDF(hashes.SHA256(), 48, salt=None, info=b"fofoca etcd authority").derive(key)
    return ec.derive_private_key(int.from_bytes(seed, "big") % (ORDER - 1) + 1, CURVE)


def _certificate(
    subject: ec.EllipticCurvePrivateKey, issuer: ec.EllipticCurvePrivateKey, address: str | None
) -> x509.Certificate:
    """Return a node's certificate, or without an address an authority's own."""
    builder = (
        x509.CertificateBuilder()
        .subject_name(_name(subject))
        .issuer_name(_name(issuer))
        .public_key(subject.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(FROM)
        .not_valid_after(UNTIL)
        .add_extension(x509.BasicConstraints(ca=address is None, path_length=None), critical=True)
    )
    if address is not None:
        addresses = [x509.IPAddress(ipaddress.ip_address(each)) for each in {address, "127.0.0.1"}]
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = builder.add_extension(x509.SubjectAlternativeName(addresses), critical=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    return builder.sign(issuer, hashes.SHA256())


def _name(key: ec.EllipticCurvePrivateKey) -> x509.Name:
    """Name it after its key: OpenSSL looks for an issuer by name, and takes the first."""
    point = key.public_key().public_bytes(serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint)
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"fofoca {hashlib.sha256(point).hexdigest()[:32]}")])
