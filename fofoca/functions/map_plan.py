"""Divide the calls of a `map` into batches, so that no call holds or awaits the inputs of the others."""

import pickle
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain, repeat
from typing import Any, NamedTuple

from fofoca.errors import UnsafeCall
from fofoca.functions import pickling
from fofoca.functions.future import Future
from fofoca.functions.machine.job_queue import is_inline
from fofoca.functions.machine.model import Work
from fofoca.functions.objects import Blob

BATCHES_MAX = 10_000
ARCHIVE_BYTES_MAX = 128 << 20
"""The total size of the pickled batches in one upload. Each node that runs one of them receives them all."""
HELD_ITERABLES = (list, tuple, range, repeat)
"""The iterables whose items the client would hold in any case."""
CHECKED_ITEMS = 3
SHARED_BYTES_MAX = 4 << 10
SAMPLE_INTERVAL_MAX = 32
"""The interval at which small items are measured. Measuring each would double the cost of a map over many of them."""
_ATOMS = frozenset({int, float, complex, bool, str, type(None)})
_IMMUTABLE = _ATOMS | {bytes, pickling.Stored, Future}

Calls = Sequence[tuple[Any, ...]]


class Section(NamedTuple):
    """A pickled function or batch, with the futures and objects to which it refers. A batch includes its function's."""

    data: bytes
    needs: list[Future[Any]]
    blobs: list[Blob]

    @property
    def size_bytes(self) -> int:
        return len(self.data) + sum(blob.size_bytes for blob in self.blobs)

    @property
    def awaited(self) -> frozenset[Future[Any]]:
        """The futures that can delay or fail the batch, or whose values are large."""
        return frozenset(future for future in self.needs if not is_inline(future._call.value))


def stable_items(items: Iterable[Any], references: pickling.References) -> Iterator[Any]:
    """Yield the items, or snapshots of them if the iterator may modify one object in order to produce them.

    That applies if consecutive items share an object, or if one of the first items changes. Snapshots of a large shared
    object would repeat it for each call, so a later change of it raises UnsafeCall.
    """
    is_modified = is_shared = False
    members: list[Any] = []
    checked = large = None
    for position, item in enumerate(items):
        if checked is not None:
            is_modified |= _snapshot(checked[0], references) != checked[1]
        previous, members = members, _mutable_members(item)
        is_shared = is_shared or any(member is other for member in members for other in previous)
        needs_snapshot = is_modified or position < CHECKED_ITEMS or (is_shared and large is None)
        snapshot = _snapshot(item, references) if needs_snapshot and type(item) not in _ATOMS else None
        checked = (item, snapshot) if snapshot and position < CHECKED_ITEMS else None
        if snapshot and is_shared and not large and (snapshot.blobs or len(snapshot.data) > SHARED_BYTES_MAX):
            large = item, snapshot
        yield snapshot or item
    if large and not is_modified and _snapshot(large[0], references) != large[1]:
        raise UnsafeCall(
            "The iterator has modified a large object that several calls of the map share. Yield copies of it."
        )


def _mutable_members(item: Any) -> list[Any]:
    members = item if type(item) is tuple else (item,)
    return [each for each in members if type(each) not in _IMMUTABLE and not callable(each)]


def _snapshot(item: Any, references: pickling.References) -> pickling.Snapshot | None:
    """Return an item's current state, or None if it has a future, whose position depends on its batch."""
    own = replace(references, blobs={})
    needs = dict[Future[Any], int]()
    data = pickling.dumps(item, needs, Future, own)
    return None if needs else pickling.Snapshot(pickling.small(data, own), list(own.blobs))


def storing_large(items: Iterable[Any], references: pickling.References) -> Iterator[Any]:
    """Yield the items, but replace each that has large buffers with a snapshot, so that the client need not hold it.

    Other large items remain, because a snapshot of each would repeat the objects that they share.
    """
    buffers: dict[int, object] = {}

    def measure(content: memoryview, is_put: bool) -> Blob:
        owner = content.obj if type(content.obj) is bytes else object()  # The iterator may change any other buffer.
        buffers[id(owner)] = owner
        return Blob("", len(content), is_put)

    check_at = 0
    has_large_items = False
    for position, item in enumerate(items):
        if position < check_at:
            yield item
            continue
        previous_buffers = dict(buffers)
        buffers.clear()
        needs = dict[Future[Any], int]()
        pickling.dumps(item, needs, Future, pickling.References(measure))
        # Bytes that the items share cost no further memory. The position of a future depends on its batch.
        is_large = not needs and not buffers.keys() <= previous_buffers.keys()
        has_large_items |= is_large and position > 0
        check_at = 0 if has_large_items else position + min(position, SAMPLE_INTERVAL_MAX)
        yield _snapshot(item, references) if is_large else item


def pickle_batches(
    calls: Calls, size: int, bytes_max: int, function: Section, references: pickling.References, inline_bytes_max: float
) -> tuple[int, list[Section]]:
    """Return the number of calls in a batch, which is at most `size`, and the pickled batches.

    `bytes_max` limits the arguments that a batch has in addition to those of one call. Up to a total of
    `inline_bytes_max`, many large arguments stay in the pickles.
    """
    unstored: set[Blob] = set()

    def measure(content: memoryview, is_put: bool) -> Blob:
        unstored.add(blob := Blob("", len(content), is_put))
        return blob

    trial = replace(references, store=measure)
    size_min = min(size, -(-len(calls) // BATCHES_MAX))
    sample = calls[: min(size, pickling.OBJECTS_MAX)]  # Pickling more large arguments would copy them.
    fitting = _fitting_calls(sample, _pickle(sample, function, trial), bytes_max, function, trial)
    if fitting < len(sample):
        size = max(size_min, fitting)
    sections: list[Section] = []
    while batch := calls[len(sections) * size : (len(sections) + 1) * size]:
        sections.append(_pickle(batch, function, trial))
        if size > size_min and (fitting := _fitting_calls(batch, sections[-1], bytes_max, function, trial)) < len(
            batch
        ):
            size = max(size_min, fitting)
            sections.clear()
    if _is_worth_inlining(sections, function, unstored, inline_bytes_max):
        references = replace(references, objects_max=0)
    for index, section in enumerate(sections):
        if not unstored.isdisjoint(section.blobs):
            sections[index] = _pickle(calls[index * size : (index + 1) * size], function, references)
    return size, sections


def _is_worth_inlining(
    sections: list[Section], function: Section, unstored: set[Blob], inline_bytes_max: float
) -> bool:
    """Return whether the batches fit in one archive with their large arguments, which would be many uploads."""
    sizes = [blob.size_bytes for section in sections for blob in section.blobs if blob in unstored]
    total_bytes = sum(sizes) + sum(len(section.data) for section in sections)
    return len(sizes) + len(function.blobs) > pickling.OBJECTS_MAX and total_bytes <= inline_bytes_max


def _pickle(calls: Calls, function: Section, references: pickling.References) -> Section:
    if _ATOMS.issuperset(map(type, chain.from_iterable(calls))):  # The standard pickler is several times faster.
        return function._replace(data=pickle.dumps(calls, pickle.HIGHEST_PROTOCOL))
    needs = {future: position for position, future in enumerate(function.needs)}
    references = replace(references, blobs=dict.fromkeys(function.blobs))
    data = pickling.dumps(calls, needs, Future, references)
    return Section(data, list(needs), list(references.blobs))


def _fitting_calls(
    calls: Calls, section: Section, bytes_max: int, function: Section, trial: pickling.References
) -> int:
    """Estimate how many of these calls can share a batch."""
    awaited = section.awaited
    if awaited - function.awaited and any(awaited.difference(_pickle([c], function, trial).needs) for c in calls):
        return 1
    if section.size_bytes <= bytes_max and len(section.blobs) <= pickling.OBJECTS_MAX:
        return len(calls)
    first = _pickle(calls[:1], function, trial)
    shared_bytes = max(first.size_bytes, *(blob.size_bytes for blob in section.blobs), 0)
    extra_objects = len(section.blobs) - len(first.blobs)
    excess = max(1, (section.size_bytes - shared_bytes) / bytes_max, extra_objects / pickling.OBJECTS_MAX)
    return max(1, int(len(calls) / excess))


def archive_ranges(works: Sequence[Work]) -> Iterator[range]:
    """Yield the indices of the batches that share an upload."""
    first = size_bytes = 0
    for index, work in enumerate(works):
        size_bytes += len(work.sections[1])
        if size_bytes > ARCHIVE_BYTES_MAX and index > first:
            yield range(first, index)
            first, size_bytes = index, len(work.sections[1])
    yield range(first, len(works))
