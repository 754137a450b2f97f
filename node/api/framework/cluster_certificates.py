"""An agent's certificates from the cluster's own authority, which are issued on demand and exist only in memory."""

import ssl
import time
from collections.abc import Sequence
from functools import lru_cache

import trio

from cluster import KeyRing
from node.api.framework import tls
from node.security.tokens import Tokens
lazy from fofoca.functions.worker.peers import piped
lazy from node.security.api_certificates import agent_certificate, authority_certificate

RENEWAL_S = 30 * 86_400
CONTEXTS_MAX = 16


class ClusterCertificates:
    """The certificates of one agent, which follow its key ring. `names` are its host names and addresses."""

    def __init__(self, key_ring: KeyRing, names: Sequence[str]) -> None:
        self._ring = key_ring
        self._names = (*names, "localhost", "127.0.0.1", "::1")
        self._contexts: dict[tuple[bytes, str, int], ssl.SSLContext] = {}
        self._issuing = trio.Lock()

    async def context(self, local_address: str) -> ssl.SSLContext:
        """Return the TLS context for a connection to one of the host's addresses, which the certificate includes."""
        cluster_key = self._ring.keys[0]
        cache_key = (cluster_key, local_address, int(time.time() // RENEWAL_S))
        async with self._issuing:
            if cache_key not in self._contexts:
                if len(self._contexts) >= CONTEXTS_MAX:
                    del self._contexts[next(iter(self._contexts))]
                names = (*self._names, local_address)
                self._contexts[cache_key] = await trio.to_thread.run_sync(_issue, cluster_key, names)
            return self._contexts[cache_key]

    async def authorities(self) -> bytes:
        """Return the certificate of each key's authority in PEM format, with the primary key's first."""
        return await trio.to_thread.run_sync(_authorities, self._ring.keys)

    def token_macs(self, payload: str) -> list[str]:
        """Return the last parts of all valid tokens with this payload. They are secret."""
        return Tokens(*self._ring.keys).macs_for(payload)


def _issue(cluster_key: bytes, names: Sequence[str]) -> ssl.SSLContext:
    identity = agent_certificate(cluster_key, names, time.time()).decode()
    context = tls.new_context()
    with piped(identity) as certificate, piped(identity) as key:
        context.load_cert_chain(certificate, key)
    return context


@lru_cache(maxsize=1)
def _authorities(cluster_keys: tuple[bytes, ...]) -> bytes:
    return b"".join(map(authority_certificate, cluster_keys))
