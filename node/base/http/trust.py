"""Which certificates of servers are believed: those that curl and Docker believe."""

from __future__ import annotations

import ssl


def client_tls_context(ca_file: str | None = None) -> ssl.SSLContext:
    """Return a context that trusts a file's authorities, else this host's. Blocks while it reads them; OSError.

    Python 3.13 by itself refuses chains that leave out what RFC 5280 asks for and nobody else misses, such as the
    identifier of an authority's key: those of many companies' own authorities, and of Fofoca's etcd.
    """
    context = ssl.create_default_context(cafile=ca_file)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
