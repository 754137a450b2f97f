"""Cache each home node's last job list, so that listings stay complete while the node is unreachable.

Clients such as Slurm's assume that a job missing from the list has finished. The restart of a home node must not
mislead them.
"""

from collections import Counter, OrderedDict

import msgspec
import trio

RESPONSES_BYTES_MAX = 32 << 20
QUERIES_BYTES_MAX = 8 << 20
"""The size limit for cache keys. A client that queries single jobs creates a different key for each job."""
ENTRY_BYTES = 400
"""The memory overhead of a cache entry, in addition to its key."""

_encode = msgspec.msgpack.Encoder(order="deterministic").encode


class JobListCache:
    """A cache of the latest response for each user, home node and query.

    When the cache is full, it evicts the least recently used entry of the user who occupies the most space.
    """

    def __init__(self, bytes_max: int = RESPONSES_BYTES_MAX, queries_bytes_max: int = QUERIES_BYTES_MAX) -> None:
        self.building = trio.Lock()
        """Held while a batch of a list is built, so that all readers together delay the scheduler by one batch."""
        self._bytes_max = bytes_max
        self._queries_bytes_max = queries_bytes_max
        self._responses: dict[str, OrderedDict[bytes, bytes]] = {}
        self._response_bytes: Counter[str] = Counter()
        self._query_bytes: Counter[str] = Counter()

    def store(self, home: str, query: object, response: bytes, user: str = "") -> None:
        """Store a response, replacing any earlier response to the same query."""
        key = _encode((home, query))
        self._drop(user, key)
        self._responses.setdefault(user, OrderedDict())[key] = response
        self._response_bytes[user] += len(response)
        self._query_bytes[user] += ENTRY_BYTES + len(key)
        while self._response_bytes.total() > self._bytes_max:
            self._drop_oldest(self._response_bytes)
        while self._query_bytes.total() > self._queries_bytes_max:
            self._drop_oldest(self._query_bytes)

    def lookup(self, home: str, query: object, user: str = "") -> bytes | None:
        """Return the cached response, or None if there is none."""
        responses = self._responses.get(user, OrderedDict())
        key = _encode((home, query))
        if key in responses:
            responses.move_to_end(key)
        return responses.get(key)

    def _drop_oldest(self, bytes_by_user: Counter[str]) -> None:
        user, _ = bytes_by_user.most_common(1)[0]
        oldest_key = next(iter(self._responses[user]))
        self._drop(user, oldest_key)

    def _drop(self, user: str, key: bytes) -> None:
        responses = self._responses.get(user, OrderedDict())
        if key not in responses:
            return
        self._response_bytes[user] -= len(responses.pop(key))
        self._query_bytes[user] -= ENTRY_BYTES + len(key)
        if not responses:
            del self._responses[user], self._response_bytes[user], self._query_bytes[user]
