"""Summarize a node's replicated data, so that nodes with equal data need not exchange it.

A node exchanges its keys and replicated maps with every node that comes up. When a whole cluster starts, that is
several calls for each pair of nodes, and almost none of them changes anything. Each node therefore announces the digest
that its data had at start-up, and a node whose current digest is the same skips the exchange.

This is safe although the announced digest becomes outdated. Replicated data only gains newer entries, so the node that
skips has nothing that the other node lacks. If the other node has newer entries, its own comparison fails, and it
starts the exchange.
"""

import hashlib
from collections.abc import Callable

DIGEST_BYTES = 16


class StateDigest:
    def __init__(self) -> None:
        self._sources: dict[str, Callable[[], bytes]] = {}

    def include(self, name: str, encode: Callable[[], bytes]) -> None:
        """Add one kind of data. `encode` should return equal bytes for equal data."""
        self._sources[name] = encode

    def current(self) -> bytes:
        digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
        for name, encode in sorted(self._sources.items()):
            data = encode()
            digest.update(b"%s %d " % (name.encode(), len(data)) + data)
        return digest.digest()
