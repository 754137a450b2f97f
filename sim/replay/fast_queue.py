"""Approximate the agents' queue at a fraction of its cost, for searches that replay a long trace many times.

`FastQueue` applies the same settings, ranks, limits, best-fit placement and EASY backfilling as `AgentsQueue`. It
breaks ties between nodes differently and updates fair share less often. Single jobs therefore start at other times, but
the distribution of waits is nearly the same. `supports` lists the features that it lacks.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from math import inf

from msgspec import msgpack
from msgspec.structs import replace

from scheduler.model.messages import Draws
from scheduler.model.resources import Resources
from scheduler.model.settings import Limited, Partition, Preemption, PreemptMode, Reservation
from scheduler.queue.fair_share import FairShare, Owner
from scheduler.settings.quotas import quota_limits
from sim.replay.backfill import NO_JOBS
from sim.replay.charges import Charges
from sim.replay.job_resolver import JobResolver, ResolvedJob, Rules
from sim.replay.job_shapes import Host
from sim.replay.packed_nodes import PackedNodes
from sim.replay.workload import Details

FAIR_SHARE_INTERVAL_S = 600.0
RERANK_PAUSE_S = 3.0
"""The time between two updates of fair share for each job class in a long queue."""
TIER_S = 1e10
"""The advantage in rank of one tier, which exceeds any priority or waiting time."""
FIRST_BATCH = 2.0
"""The demand of the first batch of blocked jobs that returns to the queue, as a multiple of the remaining quota."""
HOME = "home"
NO_NODES: frozenset[int] = frozenset()


def supports(rules: Rules) -> bool:
    """Return whether the rules use EASY backfilling without outages, reservations, preemption or budgets."""
    return (
        rules.queue_policy == "easy"
        and not rules.outages
        and not any(
            isinstance(value, Reservation)
            or (isinstance(value, Preemption) and value.mode is PreemptMode.REQUEUE)
            or (isinstance(value, Limited) and value.minutes_max)
            for _, value in rules.settings
        )
    )


_JobKey = tuple[int, float, Details]
_KnownJobs = dict[tuple[_JobKey, tuple[int, Resources]], ResolvedJob | str]


class JobCache:
    """Shares resolved jobs between replays whose settings differ only in the nodes of the partitions."""

    def __init__(self) -> None:
        self._by_settings: dict[bytes, _KnownJobs] = {}

    def for_rules(self, rules: Rules) -> _KnownJobs:
        settings = [
            (name, replace(value, constraints=()) if isinstance(value, Partition) else value)
            for name, value in rules.settings
        ]
        return self._by_settings.setdefault(msgpack.encode(settings), {})


@dataclass(slots=True, eq=False)
class _Shape:
    """A request for `nodes` nodes of a partition, and the queued jobs that have this request, best rank first."""

    amount: int
    mask: int
    nodes: int
    partition: str
    entries: list[_Entry] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class _Quota:
    """The remaining amount of one dimension of a quota, and the job classes that wait for it."""

    left: int
    blocked: dict[tuple[int, Owner], list[_Entry]] = field(default_factory=dict)
    """A heap for each demand and owner. The ranks omit fair share, which does not reorder the jobs of one owner."""


@dataclass(slots=True, eq=False)
class _JobClass:
    """Jobs that differ only in their submission time. `jobs` has the waiting ones, as (submission time, job)."""

    shape: _Shape
    estimate_s: float
    owner: Owner
    advantage_s: float
    billing: float
    demands: Sequence[tuple[_Quota, int]]
    usage: Sequence[tuple[_Quota, int]]
    jobs: deque[tuple[float, int]] | None = None


_Entry = tuple[float, int, _JobClass]
"""The rank and the index of the first waiting job of a class."""


class FastQueue(JobResolver):
    """A `sim.replay.backfill.Planner` for rules that pass `supports`.

    After each event, no waiting job can start. The next event therefore tries only the new jobs, and the jobs that fit
    on a node that gained capacity or lost its hold.

    `approximates_backlogs` limits two costs that otherwise grow with the number of waiting jobs:

    - Jobs that wait for a quota return to the queue in batches, best rank first, until the quota is used up. A job of
      a lower rank can therefore take a node before a job of a later batch.
    - A longer queue is re-ranked less often.
    """

    wake_s = inf

    def __init__(
        self, hosts: Sequence[Host], rules: Rules, cache: JobCache, *, approximates_backlogs: bool = False
    ) -> None:
        super().__init__(hosts, rules)
        self._first_batch = FIRST_BATCH if approximates_backlogs else inf
        self._rerank_pause_s = RERANK_PAUSE_S if approximates_backlogs else 0.0
        settings = self.policy.settings
        partitions = ["", *(name for name, _ in settings.of_kind(Partition))]
        self._names = [host.name for host in hosts]
        self._nodes = PackedNodes(hosts, {name: self.shapes.hosts_in(name) for name in partitions})
        self._shares, self._charges = FairShare(settings), Charges(settings.ranking.half_life_s, rules.begin_unix_s)
        self._share_s, self._next_share_s = settings.ranking.share_s, -inf
        self._known = cache.for_rules(rules)
        self._classes: dict[_JobKey, _JobClass | None] = {}
        self._shapes: dict[tuple[Resources, int, str], _Shape] = {}
        self._quotas: dict[tuple[str, str], _Quota] = {}
        self._amounts: dict[Draws, list[tuple[_Quota, int]]] = {}
        self._running: dict[int, tuple[_JobClass, float, list[int]]] = {}
        self._queue: list[_Entry] = []
        self._queued_shapes: dict[_Shape, None] = {}
        self._reserved: _Shape | None = None
        """The shape of the first job in the queue. `_times` has the time at which it fits on each eligible node."""
        self._times: dict[int, float] = {}
        self._is_stale = False
        self._shadow_s, self._held = inf, NO_NODES

    # --- Planner events

    def submitted(self, now_s: float, job: int, need: int, estimate_s: float) -> Sequence[int]:
        key = need, estimate_s, self._rules.details(job)
        try:
            kind = self._classes[key]
        except KeyError:
            kind = self._classes[key] = self._classify(key)
        if kind is None:
            return NO_JOBS
        if kind.jobs:
            kind.jobs.append((now_s, job))
            return NO_JOBS
        kind.jobs = deque(((now_s, job),))
        self._enqueue(kind)
        return self._schedule(now_s, [], [kind.shape])

    def ended(self, now_s: float, job: int) -> Sequence[int]:
        kind, since_s, nodes = self._running.pop(job)
        for index in nodes:
            self._nodes.release(index, kind.shape.amount, since_s + kind.estimate_s)
        self._update_times(nodes)
        self._charges.add(now_s, kind.owner, kind.billing * (now_s - since_s))
        unblocked: list[_Shape] = []
        batch = self._first_batch
        for quota, amount in kind.usage:
            quota.left += amount
            if quota.blocked:
                unblocked += self._unblock(quota, batch)
        started = self._schedule(now_s, [*nodes], unblocked)
        while unblocked:
            batch *= 2
            unblocked = [shape for quota, _ in kind.usage if quota.blocked for shape in self._unblock(quota, batch)]
            if unblocked:
                started += self._schedule(now_s, [], unblocked)
        return started

    def woken(self, now_s: float) -> Sequence[int]:
        """Start no jobs. This planner never requests a wake-up."""
        return NO_JOBS

    # --- Job classes and limits

    def _resolve(self, now_s: float, need: int, estimate_s: float, details: Details) -> ResolvedJob | str:
        cache_key = (need, estimate_s, details), self.shapes.share(need, details)
        if (job := self._known.get(cache_key)) is None:
            job = self._known[cache_key] = super()._resolve(now_s, need, estimate_s, details)
        return job

    def _classify(self, job_key: _JobKey) -> _JobClass | None:
        """Return a new class for a job, or None if the job is rejected."""
        job = self._resolve(0.0, *job_key)
        if isinstance(job, str):
            return None
        spec = job.spec
        key = request, nodes, partition = spec.request, job.nodes, spec.queueing.partition
        if key not in self._shapes:
            self._shapes[key] = _Shape(*self._nodes.request(request, partition), nodes, partition)
        advantage_s = job.tier * TIER_S + self.policy.priority(spec) * self.policy.settings.ranking.priority_s
        quotas = self._quota_amounts(job.draws), self._quota_amounts(job.held)
        owner = job.account, job.owner
        return _JobClass(self._shapes[key], spec.time_limit_s or 0.0, owner, advantage_s, job.billing, *quotas)

    def _quota_amounts(self, draws: Draws) -> list[tuple[_Quota, int]]:
        if draws not in self._amounts:
            self._amounts[draws] = [
                (self._quotas.setdefault((name, dimension), _Quota(maximum)), amount)
                for name, amounts in draws
                for dimension, maximum in quota_limits(self.policy.settings, name).items()
                if (amount := amounts.get(dimension))
            ]
        return self._amounts[draws]

    def _block(self, kind: _JobClass) -> bool:
        """If a quota is too small for a class, make the class wait for the quota and return True."""
        for quota, amount in kind.demands:
            if amount > quota.left:
                assert kind.jobs
                since_s, job = kind.jobs[0]
                heappush(quota.blocked.setdefault((amount, kind.owner), []), (since_s - kind.advantage_s, job, kind))
                return True
        return False

    def _unblock(self, quota: _Quota, batch: float) -> list[_Shape]:
        """Queue the best classes that fit in a quota, until they demand `batch` times as much. Return their shapes."""
        fronts = [(self._entry(heap[0][2]), key) for key, heap in quota.blocked.items() if key[0] <= quota.left]
        heapify(fronts)
        shapes = []
        demand = 0
        while fronts and demand < batch * quota.left:
            _, key = heappop(fronts)
            heap = quota.blocked[key]
            _, _, kind = heappop(heap)
            if heap:
                heappush(fronts, (self._entry(heap[0][2]), key))
            else:
                del quota.blocked[key]
            demand += key[0]
            self._enqueue(kind)
            shapes.append(kind.shape)
        return shapes

    # --- The queue

    def _entry(self, kind: _JobClass) -> _Entry:
        assert kind.jobs
        since_s, job = kind.jobs[0]
        return since_s - kind.advantage_s - self._shares.factor(*kind.owner) * self._share_s, job, kind

    def _enqueue(self, kind: _JobClass) -> None:
        if not self._block(kind):
            entry = self._entry(kind)
            insort(self._queue, entry)
            insort(kind.shape.entries, entry)
            self._queued_shapes[kind.shape] = None

    def _dequeue(self, entry: _Entry) -> None:
        shape = entry[2].shape
        del self._queue[bisect_left(self._queue, entry)], shape.entries[bisect_left(shape.entries, entry)]
        if not shape.entries:
            del self._queued_shapes[shape]

    def _rerank(self, now_s: float) -> None:
        self._next_share_s = now_s + max(FAIR_SHARE_INTERVAL_S, self._rerank_pause_s * len(self._queue))
        self._shares.on_changed_charges(HOME, self._charges.changed(now_s))
        self._queue = sorted(self._entry(kind) for _, _, kind in self._queue)
        for shape in self._queued_shapes:
            shape.entries = []
        for entry in self._queue:
            entry[2].shape.entries.append(entry)

    def _start(self, now_s: float, entry: _Entry, nodes: list[int]) -> int:
        _, job, kind = entry
        assert kind.jobs
        self._dequeue(entry)
        self._running[job] = kind, now_s, nodes
        for index in nodes:
            self._nodes.take(index, kind.shape.amount, now_s + kind.estimate_s)
        self._update_times(nodes)
        for quota, amount in kind.usage:
            quota.left -= amount
        kind.jobs.popleft()
        if kind.jobs:
            self._enqueue(kind)
        else:
            kind.jobs = None
        if self._rules.on_start is not None:
            self._rules.on_start(job, tuple(self._names[index] for index in nodes))
        return job

    # --- Scheduling passes

    def _schedule(self, now_s: float, grown: list[int], joined: list[_Shape]) -> list[int]:
        """Start all jobs that can start, given the nodes that gained capacity and the shapes that gained jobs."""
        if now_s >= self._next_share_s and len(self._queue) > 1:
            self._rerank(now_s)
        started: list[int] = []
        while self._queue:
            entry = self._queue[0]
            shape = entry[2].shape
            if self._block(entry[2]):
                self._dequeue(entry)
                continue
            if shape is self._reserved and not self._is_stale:
                break
            nodes = self._nodes.best_fit(shape.amount, shape.mask, shape.nodes, NO_NODES)
            if len(nodes) < shape.nodes:
                grown += self._reserve(shape)
                break
            if shape is self._reserved:
                self._is_stale = True
            started.append(self._start(now_s, entry, nodes))
        if len(self._queue) > 1:
            self._backfill(now_s, grown, joined, started)
        return started

    def _update_times(self, nodes: Iterable[int]) -> None:
        if (shape := self._reserved) is not None:
            for index in nodes:
                if (old_s := self._times.get(index)) is not None:
                    new_s = self._times[index] = self._nodes.earliest_s(index, shape.amount, shape.mask)
                    if new_s != old_s and (new_s <= self._shadow_s or old_s <= self._shadow_s):
                        self._is_stale = True

    def _reserve(self, shape: _Shape) -> Iterable[int]:
        """Hold the nodes on which the first job is expected to start. Return the nodes whose holds were relaxed."""
        was_held, was_s, is_new = self._held, self._shadow_s, shape is not self._reserved
        if is_new:
            self._times = self._nodes.earliest_times(shape.amount, shape.mask, shape.partition)
        self._reserved, self._is_stale = shape, False
        self._shadow_s, self._held = _shadow_window(self._times, shape.nodes)
        return was_held if is_new or self._shadow_s > was_s else was_held - self._held

    def _backfill(self, now_s: float, grown: list[int], joined: list[_Shape], started: list[int]) -> None:
        """Start the jobs that do not delay the first job, in rank order, and append them to `started`."""
        free, candidates = self._nodes.free, {shape for shape in joined if shape.entries}
        for each in {free[index] & ~self._nodes.index_mask for index in grown}:
            candidates.update([s for s in self._queued_shapes if (each - s.amount) & s.mask == s.mask])
        heap = [shape.entries[0] for shape in candidates]
        heapify(heap)
        while heap:
            entry = heappop(heap)
            kind = entry[2]
            shape = kind.shape
            if shape not in joined:
                for index in grown:
                    if (free[index] - shape.amount) & shape.mask == shape.mask:
                        break
                else:
                    continue
            if self._block(kind):
                self._dequeue(entry)
            elif nodes := self._place(now_s, shape, is_short=now_s + kind.estimate_s <= self._shadow_s):
                started.append(self._start(now_s, entry, nodes))
            else:
                if nodes is not None and (short := self._first_short(shape, now_s)) is not None:
                    heappush(heap, short)
                continue
            if shape.entries:
                heappush(heap, shape.entries[0])

    def _first_short(self, shape: _Shape, now_s: float) -> _Entry | None:
        return next((each for each in shape.entries if now_s + each[2].estimate_s <= self._shadow_s), None)

    def _place(self, now_s: float, shape: _Shape, *, is_short: bool) -> list[int] | None:
        """Return the nodes for a backfilled job. A short job finishes before the shadow time and can ignore the holds.

        The result is empty if only a short job would fit, and None if no job of this shape fits.
        """
        assert self._reserved is not None
        free, amount, mask = self._nodes.free, shape.amount, shape.mask
        usable = held = [index for index in self._held if (free[index] - amount) & mask == mask]
        if held and not is_short:
            free_at = self._nodes.free_at
            both = self._reserved.amount + amount
            usable = [index for index in held if (free_at(index, now_s, self._shadow_s) - both) & mask == mask]
        usable.sort(key=free.__getitem__)
        if len(usable) >= shape.nodes:
            return usable[: shape.nodes]
        others = self._nodes.best_fit(amount, mask, shape.nodes - len(usable), self._held)
        if len(usable) + len(others) == shape.nodes:
            return usable + others
        return [] if len(held) + len(others) >= shape.nodes else None


def _shadow_window(times: dict[int, float], count: int) -> tuple[float, frozenset[int]]:
    """Return the time at which `count` nodes are free, and the nodes that become free last before that time."""
    if count == 1:
        index = min(times, key=times.__getitem__)
        return times[index], frozenset((index,))
    order = sorted(times, key=times.__getitem__)
    shadow_s = times[order[count - 1]]
    end = bisect_right(order, shadow_s, key=times.__getitem__)
    return shadow_s, frozenset(order[end - count : end])
