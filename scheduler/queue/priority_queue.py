"""The queue of waiting jobs, ordered by rank and grouped into equivalence classes.

Jobs with identical requests form one class. If the first job of a class does not fit, neither do the others, so a
scheduling pass tries classes rather than jobs. A class becomes *active* when a job joins it, or when enough capacity
for it becomes free. After a failed try, it stays inactive until one of those things happens. A pass therefore does no
work for 100,000 waiting jobs unless something relevant has changed.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from itertools import islice, repeat
from operator import attrgetter
from typing import NamedTuple

from sortedcontainers import SortedKeyList, SortedList

from scheduler.model.job import Constraint
from scheduler.model.messages import PendingJob
from scheduler.model.resources import Resources
from scheduler.placement.components import Members, members_in
from scheduler.placement.fit import fits
from scheduler.queue.rank import Rank

HEAP_SLACK = 64
SORTED_LIST_MIN = 1000
"""The size above which a class uses a `SortedList`. In a plain list, each change moves half of the entries."""


class EquivalenceClass(NamedTuple):
    """The request that the jobs of one class share.

    `amount` is needed on one node or, for a gang, on each of `nodes` different nodes. `nodes` is 0 for other jobs.
    """

    amount: Resources
    constraints: tuple[Constraint, ...]
    nodes: int
    estimate_s: float

    @property
    def members(self) -> Members:
        """The different requests of a heterogeneous gang's nodes. `amount` is a lower bound for them."""
        return members_in(self.constraints) if self.nodes else ()

    def amounts_on(self, nodes: Iterable[str]) -> dict[str, Resources]:
        """Map the nodes that were chosen for a job, in rank order, to the amount that it needs on each."""
        return dict(zip(nodes, self.members or repeat(self.amount), strict=False))


def equivalence_class(pending: PendingJob) -> EquivalenceClass:
    amount = pending.request * pending.per_node if pending.nodes else pending.request
    return EquivalenceClass(amount, pending.constraints, pending.nodes, pending.estimate_s)


class _JobGroup:
    """The waiting jobs of one class, best rank first.

    `active` is the rank at which the class is due for a try, or None.
    """

    __slots__ = ("active", "cpu_milli", "eq_class", "extra", "key", "members", "memory_bytes", "serial")

    def __init__(self, eq_class: EquivalenceClass, serial: int) -> None:
        self.eq_class = eq_class
        self.serial = serial
        self.cpu_milli = eq_class.amount.cpu_milli
        self.memory_bytes = eq_class.amount.memory_bytes
        self.extra = bool(eq_class.amount.extra)
        self.key = (self.cpu_milli, serial)
        self.members: list[Rank] | SortedList[Rank] = []
        self.active: Rank | None = None

    def add(self, rank: Rank) -> None:
        if isinstance(self.members, list):
            insort(self.members, rank)
            if len(self.members) > SORTED_LIST_MIN:
                self.members = SortedList(self.members)
        else:
            self.members.add(rank)

    def remove(self, rank: Rank) -> None:
        if isinstance(self.members, list):
            del self.members[bisect_left(self.members, rank)]
        else:
            self.members.remove(rank)


class PriorityQueue:
    """The waiting jobs. Adding and removing take O(log n), and activation takes time proportional to the affected
    classes.
    """

    def __init__(self) -> None:
        self._order: SortedList[Rank] = SortedList()
        self._entries: dict[int, tuple[Rank, _JobGroup]] = {}
        self._groups: dict[EquivalenceClass, _JobGroup] = {}
        self._sizes: SortedKeyList[_JobGroup] = SortedKeyList(key=lambda group: group.key)
        self._serial = 0
        self._active_count = self._budget = 0
        self._heap: list[tuple[Rank, int, _JobGroup]] = []
        self._ages: list[tuple[float, int]] = []
        """A heap of (waiting since, job) with lazy deletion. The top entry is always valid."""

    def __len__(self) -> int:
        return len(self._order)

    def __contains__(self, job: object) -> bool:
        return job in self._entries

    def jobs(self) -> Iterator[int]:
        yield from (rank.job for rank in self._order)

    def first(self, count: int) -> list[int]:
        return [rank.job for rank in islice(self._order, count)]

    def position(self, job: int) -> int:
        """Return a job's position, where 0 is the head, or -1 if the job is not queued."""
        entry = self._entries.get(job)
        return int(self._order.index(entry[0])) if entry is not None else -1

    def oldest_since_s(self) -> float | None:
        """Return the time since which the oldest job has been waiting, or None if the queue is empty."""
        return self._ages[0][0] if self._ages else None

    def add(self, job: int, rank: Rank, eq_class: EquivalenceClass) -> None:
        """Add a job to the queue or change its rank.

        `eq_class` groups the jobs with an identical request. The next scheduling pass tries that class.
        """
        entry = self._entries.get(job)
        if entry is not None:
            if entry[0] == rank and entry[1].eq_class == eq_class:
                return
            self._unlink(*entry)
        group = self._groups.get(eq_class)
        if group is None:
            self._serial += 1
            group = self._groups[eq_class] = _JobGroup(eq_class, self._serial)
            self._sizes.add(group)
        self._order.add(rank)
        self._entries[job] = (rank, group)
        group.add(rank)
        self._activate(group)
        if entry is None or entry[0].since_s != rank.since_s:
            self._note_age(job, rank.since_s)

    def remove(self, job: int) -> None:
        entry = self._entries.pop(job, None)
        if entry is not None:
            self._unlink(*entry)
            self._drop_stale_ages()

    def _note_age(self, job: int, since_s: float) -> None:
        if len(self._ages) > HEAP_SLACK + 2 * len(self._entries):
            self._ages = [(rank.since_s, each) for each, (rank, _) in self._entries.items()]
            heapq.heapify(self._ages)
        else:
            heapq.heappush(self._ages, (since_s, job))
        self._drop_stale_ages()

    def _drop_stale_ages(self) -> None:
        while self._ages and not self._waits_since(*self._ages[0]):
            heapq.heappop(self._ages)

    def _unlink(self, rank: Rank, group: _JobGroup) -> None:
        self._order.remove(rank)
        group.remove(rank)
        if not group.members:
            del self._groups[group.eq_class]
            self._sizes.remove(group)
            self._deactivate(group)

    def _waits_since(self, since_s: float, job: int) -> bool:
        entry = self._entries.get(job)
        return entry is not None and entry[0].since_s == since_s

    # --- Active classes

    def activate_fitting(self, free: Iterable[Resources]) -> None:
        """Mark the classes of identical jobs that fit on some node, so that the next scheduling pass tries them.

        Each amount in `free` is the free capacity of one node.
        """
        for largest in _pareto_front(free):
            memory_bytes = largest.memory_bytes
            for group in self._sizes.irange_key(max_key=(largest.cpu_milli, self._serial)):
                if group.memory_bytes > memory_bytes or group.active == group.members[0]:
                    continue
                if not group.extra or fits(group.eq_class.amount, largest):
                    self._activate(group)

    @property
    def has_active(self) -> bool:
        return self._active_count > 0

    def begin_pass(self, budget: int) -> None:
        """Start a scheduling pass that may examine up to `budget` classes of identical jobs."""
        self._budget = budget

    def next_active(self, largest: Resources) -> int | None:
        """Return the ID of the next job that the scheduling pass should try, or None if no job or no budget remains.

        Jobs with identical requests form a class, and only the best-ranked job of an active class is returned. A class
        becomes active when it gains a job or may fit, and this call deactivates it. Classes that request more CPU or
        memory than `largest` are deactivated and skipped.
        """
        cpu_milli, memory_bytes = largest.cpu_milli, largest.memory_bytes
        while self._heap and self._budget > 0:
            rank, _, group = heapq.heappop(self._heap)
            if group.active != rank:
                continue
            self._budget -= 1
            self._deactivate(group)
            if group.members[0] != rank:
                self._activate(group)
            elif group.cpu_milli <= cpu_milli and group.memory_bytes <= memory_bytes:
                return rank.job
        return None

    def activate(self, eq_class: EquivalenceClass) -> None:
        """Make the scheduling pass try a class of identical jobs again, because its next job may fit too."""
        group = self._groups.get(eq_class)
        if group is not None:
            self._activate(group)

    def _activate(self, group: _JobGroup) -> None:
        rank = group.members[0]
        if group.active != rank:
            self._active_count += group.active is None
            group.active = rank
            if len(self._heap) > HEAP_SLACK + 2 * len(self._groups):
                self._heap = [
                    (each.active, each.serial, each) for each in self._groups.values() if each.active is not None
                ]
                heapq.heapify(self._heap)  # Drops the stale entries.
            else:
                heapq.heappush(self._heap, (rank, group.serial, group))

    def _deactivate(self, group: _JobGroup) -> None:
        self._active_count -= group.active is not None
        group.active = None


def _pareto_front(free: Iterable[Resources]) -> list[Resources]:
    """Return the amounts that no other amount dominates in every dimension."""
    front: list[Resources] = []
    for amount in sorted(free, key=_by_size, reverse=True):
        if amount.cpu_milli <= 0:
            break
        for other in front:  # Each has at least as much CPU.
            if amount.memory_bytes <= other.memory_bytes and _has_extras(other, amount.extra):
                break
        else:
            front.append(amount)
    return front


_by_size = attrgetter("cpu_milli", "memory_bytes")


def _has_extras(available: Resources, extras: tuple[tuple[str, int], ...]) -> bool:
    return available.extra == extras or all(amount <= available.get(name) for name, amount in extras)
