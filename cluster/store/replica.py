"""One node's copy of all cluster objects: a last-writer-wins map (Shapiro et al. 2011).

Of two records with the same key, the one with the higher rank wins, so replicas that have received the same records
agree. A removed object remains as a tombstone until that expires, so that an older copy cannot restore it.
"""

import hashlib
from collections.abc import Collection, Iterable

import msgspec

BUCKETS = 256
"""Keys are hashed into this many buckets. Two replicas exchange only the buckets that differ."""
TOMBSTONE_TTL_S = 366 * 86_400.0
"""Without high availability, a host that was off for longer can restore a removed object, such as a permission."""
EXPIRING_MAX = 100_000
"""The maximum number of tombstones and other expiring records of one kind."""
VERSION_STEP = 1_000
"""The least amount by which a change raises a version. Amendments raise it by less, so they lose to a change."""


class Record(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One version of an object.

    `key`: KIND/NAME.
    `version`: the writer's clock in milliseconds, raised above the previous version if necessary.
    `revision`: orders the records of one version.
    `value`: the encoded object, or b"" for a tombstone.
    `expires_unix_s`: the time after which the record is discarded, or 0 for never.
    """

    key: str
    version: int
    revision: int = 0
    value: bytes = b""
    expires_unix_s: float = 0.0

    @property
    def kind(self) -> str:
        return self.key.partition("/")[0]

    @property
    def name(self) -> str:
        return self.key.partition("/")[2]

    def outranks(self, other: Record | None) -> bool:
        """Return whether this record replaces `other`. The order is total, so that every tie has the same winner."""
        return other is None or self._rank() > other._rank()

    def has_expired(self, unix_s: float) -> bool:
        return 0 < self.expires_unix_s < unix_s

    def _rank(self) -> tuple[int, int, bytes, float]:
        return self.version, self.revision, self.value, self.expires_unix_s


encode = msgspec.msgpack.Encoder().encode
decode_record = msgspec.msgpack.Decoder(Record).decode


def next_version(current: int, unix_s: float) -> int:
    """Return the version of a change to an object whose version is `current`, or 0 for a new object.

    The time matters for a node that has lost its disk. Its change must win against records that it has not received.
    """
    return max(current + VERSION_STEP, int(unix_s * 1000))


def successor(key: str, current: Record | None, value: bytes, unix_s: float) -> Record:
    """Return the record that replaces `current` with `value`. An empty value removes the object."""
    version = next_version(current.version if current is not None else 0, unix_s)
    expires_unix_s = 0.0 if value else unix_s + TOMBSTONE_TTL_S
    return Record(key, version, value=value, expires_unix_s=expires_unix_s)


def _hash(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest())


def bucket_of(key: str) -> int:
    return _hash(key.encode()) % BUCKETS


class Replica:
    """The records of one node. The cost of a change does not depend on their number."""

    def __init__(self) -> None:
        self._buckets: list[dict[str, Record]] = [{} for _ in range(BUCKETS)]
        self._kinds: dict[str, dict[str, Record]] = {}
        self._hashes = [0] * BUCKETS
        self._digest = 0

    def get(self, key: str) -> Record | None:
        """Return a record, which can be a tombstone, or None if the key is unknown."""
        return self._kinds.get(key.partition("/")[0], {}).get(key)

    def of_kind(self, kind: str) -> list[Record]:
        return list(self._kinds.get(kind, {}).values())

    def records(self) -> list[Record]:
        return [record for records in self._kinds.values() for record in records.values()]

    def in_buckets(self, buckets: Iterable[int]) -> list[Record]:
        return [record for bucket in buckets for record in self._buckets[bucket].values()]

    @property
    def digest(self) -> bytes:
        """An eight-byte hash of all records."""
        return self._digest.to_bytes(8)

    @property
    def bucket_hashes(self) -> tuple[int, ...]:
        return tuple(self._hashes)

    def merge(self, records: Iterable[Record], unix_s: float) -> list[Record]:
        """Store the records that outrank the stored ones, and return the newest of each key.

        An expired tombstone still replaces an older record, because this node may have missed the removal.
        """
        newer: dict[str, Record] = {}
        for record in records:
            current = self.get(record.key)
            if record.outranks(current) and (current is not None or not record.has_expired(unix_s)):
                self._replace(record.key, record)
                newer[record.key] = record
        return list(newer.values())

    def expire(self, unix_s: float) -> list[str]:
        """Discard the expired records and those beyond `EXPIRING_MAX`, and return their keys."""
        keys = [key for records in self._kinds.values() for key in _expired(records.values(), unix_s)]
        self.discard(keys)
        return keys

    def discard(self, keys: Iterable[str]) -> None:
        """Delete records without leaving tombstones."""
        for key in keys:
            self._replace(key, None)

    def _replace(self, key: str, record: Record | None) -> None:
        bucket = bucket_of(key)
        tables = self._buckets[bucket], self._kinds.setdefault(key.partition("/")[0], {})
        for revision in filter(None, (self.get(key), record)):
            # XOR removes the old record's hash and adds the new one's, in any order of changes.
            change = _hash(encode(revision))
            self._hashes[bucket] ^= change
            self._digest ^= change
        for table in tables:
            if record is None:
                del table[key]
            else:
                table[key] = record


def _expired(records: Collection[Record], unix_s: float) -> list[str]:
    expiring = sorted((record.expires_unix_s, record.key) for record in records if record.expires_unix_s)
    surplus = len(expiring) - EXPIRING_MAX
    return [key for position, (expires_s, key) in enumerate(expiring) if expires_s < unix_s or position < surplus]
