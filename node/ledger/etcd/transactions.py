"""Split a batch of changes into transactions within etcd's limits on operations and bytes. This module is pure.

Each row is one key. A value that is too large for one request is stored in separate parts, and its row holds their
count.

etcd rejects a transaction that touches a key twice. Only the last change of each row is therefore written, and old
parts are deleted starting at the first one that is not overwritten.
"""

from collections.abc import Iterable, Sequence

import msgspec

from scheduler.model.actions import Change, Delete, Put

OPERATIONS_MAX = 100
"""etcd's default limit is 128 (--max-txn-ops), which also has to cover the conditions and the tail."""
GROUP_WRITES = 64
WRITES_MAX = 16 * GROUP_WRITES
"""The writes of a transaction are nested in groups. etcd adds the number of groups to the size of one group."""
BYTES_MAX = 1 << 20
"""etcd's default limit is 1.5 MiB (--max-request-bytes)."""
PART_BYTES = 512 << 10

WHOLE = b"\x00"
SPLIT = b"\x01"
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[tuple[str, str, bytes | None]]).decode


class Write(msgspec.Struct, frozen=True):
    """Sets a key. Without a value, it deletes the key, or the range up to but excluding `end`."""

    key: bytes
    value: bytes | None = None
    end: bytes = b""

    @property
    def size_bytes(self) -> int:
        """The approximate size of this write in a request."""
        return len(self.key) + len(self.end) + len(self.value or b"") + 32


def last_changes(changes: Iterable[Change]) -> list[Change]:
    """Return only the last change of each row."""
    return list({(change.table, change.key): change for change in changes}.values())


def row_key(table: str, key: str) -> bytes:
    """Return a row's key, relative to the home node's prefix."""
    return f"rows/{table}/{key}".encode()


def read_row_key(name: bytes) -> tuple[str, str]:
    """Return the table and key that a row's etcd key stands for."""
    _, table, key = name.decode().split("/", 2)
    return table, key


def part_key(table: str, key: str, number: int) -> bytes:
    """Return the key of one part of a large value.

    Row keys contain no NUL, so parts of different rows cannot collide.
    """
    return f"parts/{table}/{key}\0{number:06d}".encode()


def parts_end(table: str, key: str) -> bytes:
    """Return the first key after all possible parts of a row."""
    return f"parts/{table}/{key}\1".encode()


def read_part_key(name: bytes) -> tuple[str, str]:
    """Return the table and key of the row that a part belongs to."""
    return read_row_key(name.rpartition(b"\0")[0])


def plan_transactions(changes: Sequence[Change], split_rows: set[tuple[str, str]]) -> list[list[Write]]:
    """Return the writes for `changes` in groups that each fit in a transaction. Execute the groups in order.

    `split_rows` is the set of rows that are stored in parts, and is updated in place.
    """
    batches: list[list[Write]] = [[]]
    size_bytes = 0
    for change in changes:
        for writes in _writes(change, split_rows):
            added_bytes = sum(write.size_bytes for write in writes)
            overflows = size_bytes + added_bytes > BYTES_MAX or len(batches[-1]) + len(writes) > WRITES_MAX
            if batches[-1] and overflows:
                batches.append([])
                size_bytes = 0
            batches[-1] += writes
            size_bytes += added_bytes
    return batches if batches[-1] else batches[:-1]


def _writes(change: Change, split_rows: set[tuple[str, str]]) -> list[list[Write]]:
    """Return the writes for one change. The writes in each inner list must be in the same transaction."""
    row = (change.table, change.key)
    name = row_key(*row)
    if isinstance(change, Put) and len(change.value) > PART_BYTES:
        pieces = _pieces(change.value)
    else:
        pieces = []
    if row in split_rows:
        part_deletions = [Write(part_key(*row, len(pieces)), end=parts_end(*row))]
    else:
        part_deletions = []
    split_rows.discard(row)
    if isinstance(change, Delete):
        return [[Write(name), *part_deletions]]
    if not pieces:
        return [[Write(name, WHOLE + change.value), *part_deletions]]
    split_rows.add(row)
    parts = [[Write(part_key(*row, number), piece)] for number, piece in enumerate(pieces)]
    return [*parts, [Write(name, SPLIT + str(len(pieces)).encode()), *part_deletions]]


def _pieces(value: bytes) -> list[bytes]:
    return [value[start : start + PART_BYTES] for start in range(0, len(value), PART_BYTES)]


def pack(changes: Iterable[Change]) -> list[bytes]:
    """Serialize changes into pieces that each fit in a transaction."""
    rows = [(change.table, change.key, change.value if isinstance(change, Put) else None) for change in changes]
    return _pieces(_encode(rows))


def unpack(pieces: Iterable[bytes]) -> list[Change]:
    """Deserialize the output of `pack`. Raises msgspec.DecodeError if it is malformed."""
    changes: list[Change] = []
    for table, key, value in _decode(b"".join(pieces)):
        if value is None:
            changes.append(Delete(table, key))
        else:
            changes.append(Put(table, key, value))
    return changes
