"""Store the task records of a large array, compressing those of succeeded tasks in blocks.

The record of a succeeded task is rarely read. It changes only if the result of an earlier attempt arrives late.
"""

import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import chain, compress
from typing import Any

import msgspec
from msgspec.structs import astuple, fields

from scheduler.model.job import State
from scheduler.model.task import Result, TaskRecord

PACKED_TASKS_MIN = 1000
"""The minimum array size for compression. For smaller arrays, the saving is not worth the time."""
BLOCK_TASKS = 256
LOOSE_PER_MISSING = 4
"""A block is recompressed when it has this many uncompressed records per missing record.

Each block is therefore compressed at most four times, in any order of completion, and even if a few of its tasks fail.
"""

# A record and its result are encoded as tuples, which omit the field names.
_RESULT = [field.name for field in fields(TaskRecord)].index("result")
_RESULT_TYPES: Any = tuple[tuple(field.type for field in fields(Result))]  # type: ignore[misc]
_TYPES = tuple(_RESULT_TYPES if field.name == "result" else field.type for field in fields(TaskRecord))
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[_TYPES]).decode  # type: ignore[valid-type]
_decode_block = msgspec.msgpack.Decoder(dict[int, bytes]).decode


class PackedRecords(Mapping[int, TaskRecord]):
    """A mapping from task index to record that compresses the records of succeeded tasks.

    `indices` lists all tasks of the array. `others` holds the records that are not packed.
    """

    def __init__(self, indices: Sequence[int]) -> None:
        self.others: dict[int, TaskRecord] = {}
        self.packed_nodes: set[str] = set()
        """The nodes of all attempts in the packed records."""
        self._indices = indices
        self._is_packed = bytearray()
        """One flag per position, at least up to the end of the last block with a packed record."""
        self._blocks: dict[int, bytes] = {}
        self._loose: dict[int, dict[int, bytes]] = {}
        """The encoded records that are not compressed yet, by block and offset."""
        self._count = 0

    def __setitem__(self, index: int, record: TaskRecord) -> None:
        was_packed = self._has_packed(index)
        if record.state is not State.SUCCEEDED or record.result is None or index not in self._indices:
            assert not was_packed, "a succeeded task must stay succeeded"
            self.others[index] = record
            return
        self._pack(self._indices.index(index), _encoded(record, record.result))
        self.packed_nodes |= attempt_nodes([record])
        if not was_packed:
            self._count += 1
        self.others.pop(index, None)

    def load(self, succeeded: Mapping[int, tuple[TaskRecord, Result]]) -> None:
        """Add the first records, which are those of succeeded tasks. This compresses each block only once."""
        blocks: dict[int, dict[int, bytes]] = {}
        self._is_packed = bytearray(len(self._indices) if succeeded else 0)
        for index, (record, result) in succeeded.items():
            position = self._indices.index(index)
            self._is_packed[position] = True
            blocks.setdefault(position // BLOCK_TASKS, {})[position % BLOCK_TASKS] = _encoded(record, result)
        self._blocks = {number: zlib.compress(_encode(block), 1) for number, block in blocks.items()}
        self._count = len(succeeded)
        self.packed_nodes = attempt_nodes(record for record, _ in succeeded.values())

    def _pack(self, position: int, values: bytes) -> None:
        number, offset = divmod(position, BLOCK_TASKS)
        first = position - offset
        end = min(first + BLOCK_TASKS, len(self._indices))
        self._is_packed += bytes(max(0, end - len(self._is_packed)))
        self._is_packed[position] = True
        loose = self._loose.setdefault(number, {})
        loose[offset] = values
        missing = self._is_packed.count(0, first, end)
        if len(loose) >= LOOSE_PER_MISSING * missing:
            former = _decompress(self._blocks[number]) if number in self._blocks else {}
            self._blocks[number] = zlib.compress(_encode({**former, **self._loose.pop(number)}), 1)

    def __getitem__(self, index: int) -> TaskRecord:
        if index in self.others or not self._has_packed(index):
            return self.others[index]
        number, offset = divmod(self._indices.index(index), BLOCK_TASKS)
        encoded = self._loose.get(number, {}).get(offset) or _decompress(self._blocks[number])[offset]
        values = list(_decode(encoded))
        values[_RESULT] = Result(*values[_RESULT])
        return TaskRecord(*values)

    def __contains__(self, index: object) -> bool:
        return index in self.others or (isinstance(index, int) and self._has_packed(index))

    def __iter__(self) -> Iterator[int]:
        return chain(self.others, self.packed())

    def __len__(self) -> int:
        return len(self.others) + self._count

    def packed(self) -> Iterator[int]:
        """Yield, in order, the indices of the tasks whose records are stored compressed."""
        return compress(self._indices, self._is_packed)

    def _has_packed(self, index: int) -> bool:
        if index not in self._indices:
            return False
        position = self._indices.index(index)
        return position < len(self._is_packed) and bool(self._is_packed[position])


def attempt_nodes(records: Iterable[TaskRecord]) -> set[str]:
    """Return the nodes of the current and earlier attempts. The node of a waiting task is ""."""
    nodes = set()
    for record in records:
        nodes.add(record.node)
        for attempt in record.previous:
            nodes.add(attempt.node)
    return nodes


def _encoded(record: TaskRecord, result: Result) -> bytes:
    values = list(astuple(record))
    values[_RESULT] = astuple(result)
    return _encode(values)


@lru_cache(maxsize=4)
def _decompress(block: bytes) -> Mapping[int, bytes]:
    """Decompress a block. Task lists read blocks sequentially, so the last few are cached."""
    return _decode_block(zlib.decompress(block))
