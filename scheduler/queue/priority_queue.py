"""The queue of waiting jobs, ordered by rank and grouped into equivalence classes.

Jobs with identical requests form one class. If the first job of a class does not fit, neither do the others, so a
scheduling pass tries classes rather than jobs. A class becomes *active* when a job joins it, or when enough capacity
for it becomes free. After a failed try, it stays inactive until one of those things happens. A pass therefore does no
work for 100,000 waiting jobs unless something relevant has changed.

Classes with the same scope form a *lane*. A change on a node concerns only the lanes that include the node. A job with
several partitions has one key in each, and its position in the queue is that of its best rank.
"""

import heapq
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from operator import attrgetter

from sortedcontainers import SortedKeyList, SortedList

from scheduler.model.gpus import is_internal
from scheduler.model.job import Constraint
from scheduler.model.resources import Resources
from scheduler.placement.fit import fits
from scheduler.queue.equivalence import EquivalenceClass
from scheduler.queue.rank import Rank, job_of
from scheduler.queue.scopes import NodeSet, Scope

HEAP_SLACK = 64
"""A heap is rebuilt without its stale entries when it exceeds twice its useful size by this many."""
SORTED_LIST_MIN = 1000
"""The size above which a class uses a `SortedList`. In a plain list, each change moves half of the entries."""


class _JobGroup:
    """The waiting jobs of one class, best rank first.

    `active` is the rank at which the class is due for a try, or None.
    """

    __slots__ = ("active", "cpu_milli", "eq_class", "extra", "key", "lane", "members", "memory_bytes", "serial")

    def __init__(self, eq_class: EquivalenceClass, serial: int, lane: Lane) -> None:
        self.lane = lane
        self.eq_class = eq_class
        self.serial = serial
        self.cpu_milli = eq_class.amount.cpu_milli
        self.memory_bytes = eq_class.amount.memory_bytes
        self.extra = bool(eq_class.amount.extra)
        self.key = (self.cpu_milli, serial)
        self.members: list[Rank] | SortedList[Rank] = []
        self.active: Rank | None = None

    @property
    def first(self) -> Rank | None:
        return self.members[0] if self.members else None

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


class Lane:
    """The classes that have the same scope."""

    __slots__ = ("_fronts", "by_size", "first", "requests", "scope")

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.by_size: SortedKeyList[_JobGroup] = SortedKeyList(key=attrgetter("key"))
        self._fronts: SortedList[Rank] = SortedList()
        self.first: Rank | None = None
        self.requests: dict[EquivalenceClass, dict[_JobGroup, None]] = {}
        """The classes by their request without its run time, which does not affect a scope."""

    def add(self, group: _JobGroup) -> None:
        self.by_size.add(group)
        self.requests.setdefault(group.eq_class.untimed, {})[group] = None

    def remove(self, group: _JobGroup) -> None:
        self.by_size.remove(group)
        request = group.eq_class.untimed
        del self.requests[request][group]
        if not self.requests[request]:
            del self.requests[request]

    def front(self, position: int) -> Rank | None:
        """Return the best rank of the class at `position` in rank order, or None if there are too few classes."""
        if not position:
            return self.first
        return self._fronts[position] if position < len(self._fronts) else None

    def replace_front(self, old: Rank | None, new: Rank | None) -> None:
        """Record that the best rank of a class has changed. None stands for a class that is not in the lane."""
        if old is new:
            return
        if old is not None:
            self._fronts.remove(old)
        if new is not None:
            self._fronts.add(new)
        self.first = self._fronts[0] if self._fronts else None


class PriorityQueue:
    """The waiting jobs, in rank order.

    A job has one queue key for each of its partitions. A `key` parameter and `Rank.job` are queue keys, whereas a
    `job_id` stands for the job in all its partitions. `job_of` converts a key to its job ID.

    Adding and removing take O(log n), and activation takes time proportional to the affected classes.
    """

    def __init__(self, scope_of: Callable[[EquivalenceClass], Scope]) -> None:
        self._scope_of = scope_of
        self.lanes: dict[Scope, Lane] = {}
        self._order: SortedList[Rank] = SortedList()
        """The best rank of each job."""
        self._ranks: dict[int, tuple[Rank, ...]] = {}
        """The sorted ranks of each job, by job ID."""
        self._entries: dict[int, tuple[Rank, _JobGroup]] = {}
        """The rank and the class of each queue key."""
        self._groups: dict[EquivalenceClass, _JobGroup] = {}
        self._serial = 0
        self._active_count = self._budget = 0
        self._heap: list[tuple[Rank, int, _JobGroup]] = []
        self._ages: list[tuple[float, int]] = []
        """A heap of (waiting since, queue key) with lazy deletion. The top entry is always valid."""

    def __len__(self) -> int:
        return len(self._order)

    def __contains__(self, key: object) -> bool:
        return key in self._entries

    def has_job(self, job_id: int) -> bool:
        return job_id in self._ranks

    def jobs(self) -> Iterator[int]:
        """Yield the best-ranked queue key of each job, in rank order."""
        yield from (rank.job for rank in self._order)

    def first(self, count: int) -> list[int]:
        """Return the best-ranked queue key of each of the first `count` jobs."""
        return [rank.job for rank in islice(self._order, count)]

    def classes(self, nodes: NodeSet | None) -> Iterator[Iterator[Rank]]:
        """Yield the ranks of each class that could use one of `nodes`, or of every class, best class first."""
        lanes = (lane for lane in self.lanes.values() if nodes is None or lane.scope.nodes & nodes)
        for group in sorted((group for lane in lanes for group in lane.by_size), key=lambda group: group.members[0]):
            yield iter(group.members)

    def position(self, job_id: int) -> int:
        """Return a job's position, where 0 is the first, or -1 if the job is not queued."""
        ranks = self._ranks.get(job_id)
        return int(self._order.index(ranks[0])) if ranks else -1

    def rank_and_nodes(self, job_id: int) -> tuple[Rank, NodeSet]:
        """Return a queued job's best rank, and the nodes that it could use in any of its partitions."""
        ranks = self._ranks[job_id]
        nodes = 0
        for rank in ranks:
            _, group = self._entries[rank.job]
            nodes |= group.lane.scope.nodes | group.lane.scope.by_preemption
        return ranks[0], nodes

    def ranks_by_nodes(self) -> dict[NodeSet, list[Rank]]:
        """Return the best ranks of all jobs in order, grouped by the nodes that the jobs could use."""
        groups: dict[NodeSet, list[Rank]] = {}
        for rank in self._order:
            _, nodes = self.rank_and_nodes(job_of(rank.job))
            groups.setdefault(nodes, []).append(rank)
        return groups

    def constraints_ahead_of(self, rank: Rank) -> Iterator[tuple[Constraint, ...]]:
        """Yield the distinct constraints of the jobs that have a better rank."""
        seen = set()
        for lane in self.lanes.values():
            if lane.first is None or lane.first >= rank:
                continue
            for request, groups in lane.requests.items():
                if request.constraints not in seen and any(group.members[0] < rank for group in groups):
                    seen.add(request.constraints)
                    yield request.constraints

    def oldest_since_s(self) -> float | None:
        """Return the time since which the oldest job has been waiting, or None if the queue is empty."""
        if not self._ages:
            return None
        since_s, _ = self._ages[0]
        return since_s

    def add(self, key: int, rank: Rank, eq_class: EquivalenceClass) -> None:
        """Add a queue key or change its rank.

        `eq_class` groups the jobs with an identical request. The next scheduling pass tries that class.
        """
        entry = self._entries.get(key)
        if entry is not None:
            former_rank, former_group = entry
            if former_rank == rank and former_group.eq_class == eq_class:
                return
            self._unlink(former_rank, former_group)
        group = self._groups.get(eq_class)
        if group is None:
            self._serial += 1
            lane = self._lane(self._scope_of(eq_class))
            group = self._groups[eq_class] = _JobGroup(eq_class, self._serial, lane)
            lane.add(group)
        job_id = job_of(key)
        self._set_ranks(job_id, (*self._ranks.get(job_id, ()), rank))
        self._entries[key] = (rank, group)
        former_first = group.first
        group.add(rank)
        group.lane.replace_front(former_first, group.first)
        self._activate(group)
        if entry is None or entry[0].since_s != rank.since_s:
            self._note_age(key, rank.since_s)

    def remove(self, key: int) -> None:
        entry = self._entries.pop(key, None)
        if entry is not None:
            self._unlink(*entry)
            self._drop_stale_ages()

    def _note_age(self, key: int, since_s: float) -> None:
        if len(self._ages) > HEAP_SLACK + 2 * len(self._entries):
            self._ages = [(rank.since_s, queued_key) for queued_key, (rank, _) in self._entries.items()]
            heapq.heapify(self._ages)
        else:
            heapq.heappush(self._ages, (since_s, key))
        self._drop_stale_ages()

    def _drop_stale_ages(self) -> None:
        while self._ages and not self._waits_since(*self._ages[0]):
            heapq.heappop(self._ages)

    def _unlink(self, rank: Rank, group: _JobGroup) -> None:
        job_id = job_of(rank.job)
        self._set_ranks(job_id, [other for other in self._ranks[job_id] if other is not rank])
        former_first = group.first
        group.remove(rank)
        group.lane.replace_front(former_first, group.first)
        if not group.members:
            del self._groups[group.eq_class]
            self._leave_lane(group)
            self._deactivate(group)

    def _set_ranks(self, job_id: int, ranks: Iterable[Rank]) -> None:
        old_ranks = self._ranks.pop(job_id, ())
        if old_ranks:
            self._order.remove(old_ranks[0])
        new_ranks = tuple(sorted(ranks))
        if new_ranks:
            self._ranks[job_id] = new_ranks
            self._order.add(new_ranks[0])

    def _waits_since(self, since_s: float, key: int) -> bool:
        entry = self._entries.get(key)
        if entry is None:
            return False
        rank, _ = entry
        return rank.since_s == since_s

    # --- Lanes

    def update_scopes(self, is_affected: Callable[[Resources], bool]) -> None:
        """Move the classes whose scope has changed to their new lanes. Only the affected requests are examined."""
        for lane in list(self.lanes.values()):
            scopes = [
                self._scope_of(request) if is_affected(request.amount) else lane.scope for request in lane.requests
            ]
            # One node can change the scope of every class. The lane follows the majority, so that few classes move.
            ((commonest, _),) = Counter(scopes).most_common(1)
            if commonest not in self.lanes:
                self.lanes[commonest] = self.lanes.pop(lane.scope)
                lane.scope = commonest
            for groups, scope in zip(list(lane.requests.values()), scopes, strict=True):
                if scope != lane.scope:
                    self._move(list(groups), self._lane(scope))

    def _move(self, groups: list[_JobGroup], lane: Lane) -> None:
        for group in groups:
            self._leave_lane(group)
            group.lane = lane
            lane.add(group)
            lane.replace_front(old=None, new=group.first)

    def _lane(self, scope: Scope) -> Lane:
        if scope not in self.lanes:
            self.lanes[scope] = Lane(scope)
        return self.lanes[scope]

    def _leave_lane(self, group: _JobGroup) -> None:
        lane = group.lane
        lane.replace_front(old=group.first, new=None)
        lane.remove(group)
        if not lane.by_size:
            del self.lanes[lane.scope]

    # --- Active classes

    def activate_fitting(self, nodes: NodeSet, free_on: Callable[[NodeSet], Iterable[Resources]]) -> None:
        """Mark the classes that fit on one of `nodes`, so that the next scheduling pass tries them.

        `free_on` returns the free capacity of each node in a set.
        """
        if nodes:
            for lane in self.lanes.values():
                if common := nodes & lane.scope.nodes:
                    self._activate_lane(lane, free_on(common))

    def _activate_lane(self, lane: Lane, free: Iterable[Resources]) -> None:
        for largest in _pareto_front(free):
            memory_bytes = largest.memory_bytes
            for group in lane.by_size.irange_key(max_key=(largest.cpu_milli, self._serial)):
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

    def next_active(self, largest_free: Callable[[NodeSet], Resources]) -> int | None:
        """Return the key of the next job that the pass should try, or None if no job or no budget remains.

        Jobs with identical requests form a class, and only the best-ranked job of an active class is returned. A class
        becomes active when it gains a job or may fit, and this call deactivates it. Classes that request more CPU or
        memory than `largest_free` returns for their scope are deactivated and skipped.
        """
        while self._heap and self._budget > 0:
            rank, _, group = heapq.heappop(self._heap)
            if group.active != rank:
                continue
            self._budget -= 1
            self._deactivate(group)
            if group.members[0] != rank:
                self._activate(group)
                continue
            largest = largest_free(group.lane.scope.nodes)
            if group.cpu_milli <= largest.cpu_milli and group.memory_bytes <= largest.memory_bytes:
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
            if group.active is None:
                self._active_count += 1
            group.active = rank
            if len(self._heap) > HEAP_SLACK + 2 * len(self._groups):
                self._heap = [
                    (other.active, other.serial, other) for other in self._groups.values() if other.active is not None
                ]
                heapq.heapify(self._heap)  # Drops the stale entries.
            else:
                heapq.heappush(self._heap, (rank, group.serial, group))

    def _deactivate(self, group: _JobGroup) -> None:
        if group.active is not None:
            self._active_count -= 1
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
    if available.extra == extras:
        return True
    # The counts of GPUs are not comparable if parts use some, because parts do not reduce them.
    has_parts = any(amount < 0 and is_internal(name) for name, amount in (*available.extra, *extras))
    return not has_parts and all(amount <= available.get(name) for name, amount in extras)
