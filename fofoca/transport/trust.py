"""Create TLS client contexts that accept the same server certificates as curl and Docker."""

import os
import ssl

HOST_AUTHORITIES = "/etc/ssl/certs"


def client_tls_context(ca_file: str | None = None, *, ca_text: str | None = None) -> ssl.SSLContext:
    """Return a TLS context that trusts the CA certificates in `ca_file` or `ca_text`, or by default the host's.

    This call blocks while it reads the certificates, and raises OSError if it cannot.

    Strict X.509 verification is disabled. With it, Python rejects chains that omit fields which RFC 5280 requires
    but other clients ignore, such as the authority key identifier. Many companies' private CAs omit them, and so does
    the CA of Fofoca's etcd.
    """
    context = ssl.create_default_context(cafile=ca_file, cadata=ca_text)  # noqa: TID251
    # conda's Python has a list of its own, which lacks the authorities that an administrator has added.
    if not (ca_file or ca_text or "SSL_CERT_DIR" in os.environ) and os.path.isdir(HOST_AUTHORITIES):
        context.load_verify_locations(capath=HOST_AUTHORITIES)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
