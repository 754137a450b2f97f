"""Check that a history of reads and replacements of registers is linearizable.

Every written value is unique, and every write returns the value that it replaced. The order of the writes therefore
follows from the history, and needs no search.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import inf


@dataclass(eq=False)
class Operation:
    """A write of `value`, or a read if that is empty. `seen` is the value that it replaced or read.

    `end_s` stays infinite if the outcome is unknown.
    """

    key: str
    value: bytes
    start_s: float
    end_s: float = inf
    seen: bytes = b""
    is_refused: bool = False


def find_anomalies(history: Sequence[Operation]) -> Iterator[str]:
    """Yield a description of each way in which a history is not linearizable. Registers start with b""."""
    for key in sorted({each.key for each in history}):
        operations = [each for each in history if each.key == key and not each.is_refused]
        yield from (f"{key}: {each}" for each in _anomalies_of(operations))


def _anomalies_of(operations: Sequence[Operation]) -> Iterator[str]:
    writes = {each.value: each for each in operations if each.value}
    effective = [each for each in operations if each.end_s < inf]
    for operation in effective:  # A write with an unknown outcome took effect if another operation saw its value.
        if operation.seen and (source := writes.get(operation.seen)) not in effective:
            if source is None:
                yield f"{operation.seen!r} was seen, but its write was refused"
                return
            effective.append(source)
    successors = {each.seen: each.value for each in effective if each.value}
    positions, value = {b"": 0.0}, b""
    while (value := successors.get(value, b"")) not in positions:
        positions[value] = len(positions)
    if lost := [each.value for each in effective if each.value not in positions]:
        yield f"the writes of {lost} were lost"
        return
    order = {each: positions[each.value] if each.value else positions[each.seen] + 0.5 for each in effective}
    for earlier in effective:
        for later in effective:
            if earlier.end_s < later.start_s and order[earlier] > order[later]:
                yield f"the operation at {later.start_s:.3f} s took effect before one that had already finished"
