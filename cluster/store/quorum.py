"""Commit records to etcd, which a highly available cluster uses as the authority on its objects.

Each function is a generator of steps. The caller executes a step against etcd and sends back its result, so an agent
and the simulator run the same protocol. A transaction reads its keys, decides on the basis of what it read, and is
committed only if the keys are still the same. Transactions are therefore linearizable.

A decision can also depend on all objects of a kind, as when two services must not publish one port. Such transactions
all write the kind's guard, which is one extra key. Of two concurrent ones, the second must therefore decide again. A
node that did not write the guard last scans the kind first, because its replica may lack the latest changes.

The read also shows that a quorum exists. If it fails, nothing was sent and the change has no effect. Only a failure
between the read and the response to the commit leaves the outcome unknown.
"""

import enum
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import NamedTuple

from cluster.store.replica import Record, Replica, successor

GUARDS = "guards"
ATTEMPTS_MAX = 50
BATCH_RECORDS = 40
"""The limit on records per transaction. etcd allows 128 operations by default."""
BATCH_BYTES = 256 << 10


class Change(NamedTuple):
    """The change of one object within a transaction.

    `decide`: returns the new record, or None to change nothing. It is called when the replica is up to date, and again
    whenever another writer was faster. It does not see the other changes of its transaction.
    `reads_kind`: whether `decide` depends on the other objects of the same kind.
    """

    key: str
    decide: Callable[[], Record | None]
    reads_kind: bool = False

    def only_if(self, condition: Callable[[], bool]) -> Change:
        """Return a change that is skipped unless a condition holds within the transaction."""
        return self._replace(decide=lambda: self.decide() if condition() else None)


class Scan(NamedTuple):
    """Read the records of one kind from a quorum. The result may omit those that an earlier scan has returned."""

    kind: str


class Read(NamedTuple):
    """Read the records of some keys from a quorum."""

    keys: tuple[str, ...]


class Swap(NamedTuple):
    """Atomically replace the records in `old` with those in `new`, unless any of them has changed. None is absence."""

    keys: tuple[str, ...]
    old: tuple[Record | None, ...]
    new: tuple[Record | None, ...]


class Result(NamedTuple):
    """The result of a step.

    `records`: the keys' records after the step, or None if etcd did not respond.
    `swapped`: whether this step made the change.
    `uncertain`: whether the step was sent more than once, so that an earlier try may have made the change.
    """

    records: tuple[Record | None, ...] | None
    swapped: bool = False
    uncertain: bool = False


class Outcome(enum.Enum):
    COMMITTED = enum.auto()
    UNCHANGED = enum.auto()
    """The decision was to change nothing."""
    NO_QUORUM = enum.auto()
    """The change had no effect, because etcd did not respond to the read."""
    CONTENDED = enum.auto()
    """The change had no effect, because other writers kept changing the key."""
    UNKNOWN = enum.auto()
    """The change may have been committed, or may be committed later."""


type Step = Read | Scan | Swap
type Steps = Generator[Step, Result, Outcome]
type Merge = Callable[[Iterable[Record]], object]


def guards_of(changes: Iterable[Change]) -> dict[str, str]:
    """Return the kinds on which some changes depend, by the keys of their guards."""
    kinds = [change.key.partition("/")[0] for change in changes if change.reads_kind]
    return {f"{GUARDS}/{kind}": kind for kind in kinds}


def decide_all(changes: Iterable[Change]) -> dict[str, Record]:
    """Return the new records of a transaction by key."""
    records = [change.decide() for change in changes]
    return {record.key: record for record in records if record is not None}


def commit(changes: Sequence[Change], merge: Merge, own_guards: dict[str, Record], unix_s: float) -> Steps:
    """Make all changes or none. `merge` receives only committed records, and adds them to the local replica.

    `own_guards` has the guards that this replica's node wrote last, and is updated.
    """
    guards = guards_of(changes)
    keys = (*(change.key for change in changes), *guards)
    result = yield Read(keys)
    for _ in range(ATTEMPTS_MAX):
        if result.records is None:
            return Outcome.NO_QUORUM
        old = dict(zip(keys, result.records, strict=True))
        merge(filter(None, old.values()))
        for key, kind in guards.items():
            if key not in own_guards or own_guards[key] != old[key]:
                scanned = yield Scan(kind)
                if scanned.records is None:
                    return Outcome.NO_QUORUM
                merge(filter(None, scanned.records))
        decided = decide_all(changes)
        if not decided:
            return Outcome.UNCHANGED
        new_guards = {key: successor(key, old[key], b"\x01", unix_s) for key in guards}
        new = old | decided | new_guards
        result = yield Swap(keys, tuple(old.values()), tuple(new.values()))
        if result.swapped:
            merge([*decided.values(), *new_guards.values()])
            own_guards.update(new_guards)
            return Outcome.COMMITTED
        if result.records is None:
            return Outcome.UNKNOWN
        if result.uncertain:
            stored = dict(zip(keys, result.records, strict=True))
            # Equal records can also be another writer's, but then they have the same effect.
            if all(stored[key] == record for key, record in decided.items()):
                merge(filter(None, result.records))
                return Outcome.COMMITTED
            # One unchanged key proves that no earlier try was applied.
            if all(stored[key] != old[key] for key in decided):
                return Outcome.UNKNOWN
    return Outcome.CONTENDED


def promote(keys: Sequence[str], replica: Replica, merge: Merge, unix_s: float) -> Steps:
    """Make etcd's records of some keys at least as new as the replica's, and delete those that have expired.

    The replica is ahead of etcd for amendments, for records from before the cluster became highly available, and for
    records that etcd has lost in a recovery. Return COMMITTED once etcd has them.
    """
    result = yield Read(tuple(keys))
    for _ in range(ATTEMPTS_MAX):
        if result.records is None:
            return Outcome.NO_QUORUM
        old = result.records
        merge(filter(None, old))
        newest = (replica.get(key) or stored for key, stored in zip(keys, old, strict=True))
        new = tuple(None if record is None or record.has_expired(unix_s) else record for record in newest)
        if new == old:
            return Outcome.COMMITTED
        result = yield Swap(tuple(keys), old, new)
        if result.swapped:
            return Outcome.COMMITTED
    return Outcome.CONTENDED


def outdated_keys(stored: Mapping[str, Record], records: Iterable[Record], unix_s: float) -> list[str]:
    """Return the keys that need `promote`, given the records that are `stored` in etcd and those of the replica."""
    ahead = [
        record.key for record in records if record.outranks(stored.get(record.key)) and not record.has_expired(unix_s)
    ]
    expired = [key for key, record in stored.items() if record.has_expired(unix_s)]
    return list(dict.fromkeys(ahead + expired))


def batches(keys: Iterable[str], replica: Replica) -> list[list[str]]:
    """Group keys so that each group fits into one transaction."""
    groups: list[list[str]] = []
    size = 0
    for key in keys:
        record = replica.get(key)
        length = len(record.value) if record is not None else 0
        if not groups or len(groups[-1]) == BATCH_RECORDS or size + length > BATCH_BYTES:
            groups.append([])
            size = 0
        groups[-1].append(key)
        size += length
    return groups
