"""Check that a history of reads and replacements of registers is linearizable.

Every written value is unique, and every write returns the value that it replaced. The order of the writes therefore
follows from the history, and needs no search.
"""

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
    for key in sorted({operation.key for operation in history}):
        operations = [operation for operation in history if operation.key == key and not operation.is_refused]
        yield from (f"{key}: {anomaly}" for anomaly in _anomalies_of(operations))


def _anomalies_of(operations: Sequence[Operation]) -> Iterator[str]:
    writes = {operation.value: operation for operation in operations if operation.value}
    effective = [operation for operation in operations if operation.end_s < inf]
    for operation in effective:  # A write with an unknown outcome took effect if another operation saw its value.
        if operation.seen and (source := writes.get(operation.seen)) not in effective:
            if source is None:
                yield f"{operation.seen!r} was seen, but its write was refused"
                return
            effective.append(source)
    successors = {operation.seen: operation.value for operation in effective if operation.value}
    positions = {b"": 0.0}
    value = b""
    while (value := successors.get(value, b"")) not in positions:
        positions[value] = len(positions)
    if lost := [operation.value for operation in effective if operation.value not in positions]:
        yield f"the writes of {lost} were lost"
        return
    order = {
        operation: positions[operation.value] if operation.value else positions[operation.seen] + 0.5
        for operation in effective
    }
    for earlier in effective:
        for later in effective:
            if earlier.end_s < later.start_s and order[earlier] > order[later]:
                yield f"the operation at {later.start_s:.3f} s took effect before one that had already finished"
