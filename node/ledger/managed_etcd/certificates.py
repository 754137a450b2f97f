"""Derive the TLS certificates for the cluster's etcd and its clients from the cluster keys.

Each cluster key yields the private key of a certificate authority through HKDF. Every node derives the same key, so
nothing has to be distributed. A node trusts the authorities of all its keys, and the primary key's authority signs its
certificate. Key rotation therefore also rotates the certificates, and etcd is inaccessible without a cluster key.
"""

import ipaddress
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import ExtendedKeyUsageOID

from node.host.durable_file import write_durably
from node.ledger.managed_etcd.ledger_location import AUTHORITIES, NODE_CERTIFICATE
from node.security.authorities import PEM, PrivateKey, derive_authority, draft_certificate, key_text, name_of, new_key


def write_certificates(directory: Path, keys: Sequence[bytes], address: str) -> bool:
    """Update this node's certificate and trusted authorities, and return whether anything changed.

    `keys` are the cluster keys with the primary first, and `address` is where other nodes reach this one. The node's
    certificate keeps its authority while that exists, because other nodes may not trust a newer authority yet. It is
    reissued if the address has changed. This call blocks and may raise OSError.
    """
    authorities = [derive_authority(key, "etcd") for key in keys]
    names = {name_of(authority) for authority in authorities}
    node_certificates = _read(directory / NODE_CERTIFICATE)
    issuer_names = [certificate.issuer for certificate in node_certificates]
    issuer = next((authority for authority in authorities if name_of(authority) in issuer_names), None)
    is_valid = issuer is not None and _covers(node_certificates[0], address)
    if is_valid and {certificate.subject for certificate in _read(directory / AUTHORITIES)} == names:
        return False
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not is_valid:
        key = new_key()
        certificate = _certificate(key, issuer or authorities[0], address).public_bytes(PEM)
        write_durably(directory / NODE_CERTIFICATE, certificate + key_text(key), mode=0o600)
    trusted = b"".join(_certificate(authority, authority, address=None).public_bytes(PEM) for authority in authorities)
    write_durably(directory / AUTHORITIES, trusted, mode=0o600)
    return True


def _covers(certificate: x509.Certificate, address: str) -> bool:
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return ipaddress.ip_address(address) in names.get_values_for_type(x509.IPAddress)


def _read(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except FileNotFoundError, ValueError:
        return []


def _certificate(subject: PrivateKey, issuer: PrivateKey, address: str | None) -> x509.Certificate:
    """Return a node's certificate, or an authority's certificate if `address` is None."""
    builder = draft_certificate(subject, issuer)
    if address is not None:
        addresses = [x509.IPAddress(ipaddress.ip_address(host)) for host in {address, "127.0.0.1"}]
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = builder.add_extension(x509.SubjectAlternativeName(addresses), critical=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    return builder.sign(issuer, hashes.SHA256())
