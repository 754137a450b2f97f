"""Issue the certificates of the HTTP API: that of the cluster's authority, and those of the agents.

Clients accept any certificate of this authority for any node. It must therefore sign nothing except an agent's own
certificate. This module is slow to import.
"""

import ipaddress
import re
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import ExtendedKeyUsageOID

from node.security.authorities import PEM, PrivateKey, derive_authority, draft_certificate, key_text, new_key

PURPOSE = "api"
VALIDITY = timedelta(days=180)
"""How long a certificate is valid before and after its issue, because clocks differ. Apple's limit is 825 days."""
DNS_NAME = re.compile(r"[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63})*", re.ASCII | re.IGNORECASE)


def authority_certificate(cluster_key: bytes) -> bytes:
    """Return the authority's certificate in PEM format. The results for one key differ, but are interchangeable."""
    authority = derive_authority(cluster_key, PURPOSE)
    return _sign(draft_certificate(authority, authority), authority, authority)


def agent_certificate(cluster_key: bytes, names: Iterable[str], now_unix_s: float) -> bytes:
    """Return a certificate for these host names and addresses, followed by its new private key, in PEM format."""
    authority = derive_authority(cluster_key, PURPOSE)
    key = new_key()
    now = datetime.fromtimestamp(now_unix_s, UTC)
    draft = (
        draft_certificate(key, authority, now - VALIDITY, now + VALIDITY)
        .add_extension(x509.SubjectAlternativeName(_alternative_names(names)), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
    )
    return _sign(draft, key, authority) + key_text(key)


def _alternative_names(names: Iterable[str]) -> Iterator[x509.GeneralName]:
    for name in dict.fromkeys(names):
        try:
            yield x509.IPAddress(ipaddress.ip_address(name))
        except ValueError:
            if DNS_NAME.fullmatch(name):  # The kernel accepts any text as a host name.
                yield x509.DNSName(name)


def _sign(draft: x509.CertificateBuilder, subject: PrivateKey, issuer: PrivateKey) -> bytes:
    """Add the extensions that strict X.509 verification requires, and return the certificate in PEM format."""
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=subject is issuer,
        crl_sign=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        draft.add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(subject.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key()), critical=False)
        .sign(issuer, hashes.SHA256())
        .public_bytes(PEM)
    )
