"""Approximate the agents' queue at a fraction of its cost, for searches that replay a long trace many times.

`FastQueue` applies the same settings, ranks, limits, best-fit placement, heads and backfilling as `AgentsQueue`. It
breaks ties between nodes differently, leaves no reserve for free GPUs, and updates fair share less often. Single jobs
therefore start at other times, but the distribution of waits is nearly the same. `engines.py` lists what it honours.
"""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from math import inf

from msgspec import msgpack
from msgspec.structs import replace

from scheduler.model.messages import Draws
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition
from scheduler.queue.fair_share import FairShare, Owner
from scheduler.settings.quotas import quota_limits
from sim.replay.backfill import NO_JOBS
from sim.replay.job_resolver import UNEQUAL_SHARES, JobResolver, ResolvedJob, Rules
from sim.replay.job_shapes import Host
from sim.replay.packed_nodes import PackedNodes
from sim.replay.packed_reservations import NO_NODES, PackedReservation
from sim.replay.share_meter import ShareMeter
from sim.replay.workload import Details

FAIR_SHARE_INTERVAL_S = 600.0
RERANK_PAUSE_S = 3.0
"""The time between two updates of fair share for each job class in a long queue."""
TIER_S = 1e10
"""The advantage in rank of one tier, which exceeds any priority or waiting time."""
FIRST_BATCH = 2.0
"""The demand of the first batch of blocked jobs that returns to the queue, as a multiple of the remaining quota."""
HOME = "home"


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
    scope: int
    """The nodes that are large enough, with one bit for each node."""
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
    """A `sim.replay.backfill.Planner` for the features of `engines.FAST_QUEUE`.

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
        self._shares = FairShare(settings)
        self._charges = ShareMeter(settings.ranking.half_life_s, rules.begin_unix_s)
        self._share_s = settings.ranking.share_s
        self._next_share_s = -inf
        self._known = cache.for_rules(rules)
        self._classes: dict[_JobKey, _JobClass | str] = {}
        self._shapes: dict[tuple[Resources, int, str], _Shape] = {}
        self._quotas: dict[tuple[str, str], _Quota] = {}
        self._amounts: dict[Draws, list[tuple[_Quota, int]]] = {}
        self._running: dict[int, tuple[_JobClass, float, list[int]]] = {}
        self._lanes: dict[int, list[_Entry]] = {}
        """The queued entries of each scope, best rank first."""
        self._length = 0
        self._queued_shapes: dict[_Shape, None] = {}
        self._heads: dict[_Shape, tuple[_Entry, PackedReservation]] = {}
        """The best-ranked waiting job for each node, in rank order."""

    # --- Planner events

    def submitted(self, now_s: float, job: int, need: int, estimate_s: float) -> Sequence[int]:
        key = need, estimate_s, self._rules.details(job)
        try:
            kind = self._classes[key]
        except KeyError:
            kind = self._classes[key] = self._classify(key)
        if isinstance(kind, str):
            self.dropped[job] = kind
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
        self._charges.stop(now_s, kind.owner, kind.billing)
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
        job = self._known.get(cache_key)
        if job is None:
            job = self._known[cache_key] = super()._resolve(now_s, need, estimate_s, details)
        return UNEQUAL_SHARES if isinstance(job, ResolvedJob) and job.spec.has_layouts else job

    def _classify(self, job_key: _JobKey) -> _JobClass | str:
        """Return a new class for a job, or the reason why the job is rejected."""
        job = self._resolve(0.0, *job_key)
        if isinstance(job, str):
            return job
        spec = job.spec
        key = request, nodes, partition = spec.request, job.nodes, spec.queueing.partition
        if key not in self._shapes:
            amount, mask = self._nodes.request(request, partition)
            self._shapes[key] = _Shape(amount, mask, nodes, partition, self._nodes.scope(amount, mask))
        advantage_s = job.tier * TIER_S + self.policy.priority(spec) * self.policy.settings.ranking.priority_s
        quotas = self._quota_amounts(job.draws), self._quota_amounts(job.held)
        owner = job.account, job.owner
        return _JobClass(self._shapes[key], spec.time_limit_s or 0.0, owner, advantage_s, job.billing, *quotas)

    def _quota_amounts(self, draws: Draws) -> list[tuple[_Quota, int]]:
        if draws not in self._amounts:
            quota_amounts = []
            for name, amounts in draws:
                for dimension, maximum in quota_limits(self.policy.settings, name).items():
                    if amount := amounts.get(dimension):
                        quota = self._quotas.setdefault((name, dimension), _Quota(maximum))
                        quota_amounts.append((quota, amount))
            self._amounts[draws] = quota_amounts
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
            insort(self._lanes.setdefault(kind.shape.scope, []), entry)
            self._length += 1
            insort(kind.shape.entries, entry)
            self._queued_shapes[kind.shape] = None

    def _dequeue(self, entry: _Entry) -> None:
        _, _, kind = entry
        shape = kind.shape
        lane = self._lanes[shape.scope]
        del lane[bisect_left(lane, entry)], shape.entries[bisect_left(shape.entries, entry)]
        self._length -= 1
        if not lane:
            del self._lanes[shape.scope]
        if not shape.entries:
            del self._queued_shapes[shape]

    def _rerank(self, now_s: float) -> None:
        self._next_share_s = now_s + max(FAIR_SHARE_INTERVAL_S, self._rerank_pause_s * self._length)
        self._shares.on_changed_charges(HOME, self._charges.changed(now_s))
        for shape in self._queued_shapes:
            shape.entries = []
        for lane in self._lanes.values():
            lane[:] = sorted(self._entry(kind) for _, _, kind in lane)
            for entry in lane:
                entry[2].shape.entries.append(entry)

    def _start(self, now_s: float, entry: _Entry, nodes: list[int]) -> int:
        _, job, kind = entry
        assert kind.jobs
        self._dequeue(entry)
        self._running[job] = kind, now_s, nodes
        self._charges.start(now_s, kind.owner, kind.billing)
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
        if now_s >= self._next_share_s and self._length > 1:
            self._rerank(now_s)
        started: list[int] = []
        self._place_heads(now_s, grown, started)
        while self._length > 1 and self._backfill(now_s, grown, joined, started):
            self._place_heads(now_s, grown, started)
        return started

    def _place_heads(self, now_s: float, grown: list[int], started: list[int]) -> None:
        """Start the heads that fit, and plan the others. Append the nodes whose holds were relaxed to `grown`."""
        heads: dict[_Shape, tuple[_Entry, PackedReservation]] = {}
        fronts = sorted([lane[0] for lane in self._lanes.values()])
        protected = replanned = 0
        while fronts:
            entry = heappop(fronts)
            _, _, kind = entry
            shape = kind.shape
            if not shape.scope & ~protected:
                continue
            ahead = _reservations_ahead(heads, entry) if shape.scope & protected else ()
            old_head = self._heads.get(shape)
            if self._block(kind):
                self._dequeue(entry)
            elif old_head and not shape.scope & replanned and old_head[1].is_current(ahead, kind.estimate_s):
                heads[shape] = entry, old_head[1]
            elif nodes := self._place(now_s, kind, ahead):
                started.append(self._start(now_s, entry, nodes))
                replanned |= shape.scope
            else:
                reservation = old_head[1] if old_head else self._new_reservation(shape)
                grown += reservation.plan(now_s, kind.estimate_s, ahead)
                heads[shape] = self._heads[shape] = entry, reservation
                replanned |= shape.scope
            if shape in heads:
                protected |= shape.scope
            elif shape.scope in self._lanes:
                heappush(fronts, self._lanes[shape.scope][0])
        for shape, (_, reservation) in self._heads.items():
            if shape not in heads:
                grown += reservation.held
        self._heads = heads

    def _new_reservation(self, shape: _Shape) -> PackedReservation:
        return PackedReservation(self._nodes, shape.amount, shape.mask, shape.nodes, shape.partition)

    def _update_times(self, nodes: list[int]) -> None:
        for _, reservation in self._heads.values():
            reservation.update_times(nodes)

    def _backfill(self, now_s: float, grown: list[int], joined: list[_Shape], started: list[int]) -> bool:
        """Start the jobs that delay no head, in rank order, and append them to `started`.

        Return True if a head has started, so that its successor must be planned first.
        """
        free = self._nodes.free
        candidates = {shape for shape in joined if shape.entries}
        for node_free in {free[index] & ~self._nodes.index_mask for index in grown}:
            candidates.update([s for s in self._queued_shapes if (node_free - s.amount) & s.mask == s.mask])
        heap = [shape.entries[0] for shape in candidates]
        heapify(heap)
        while heap:
            entry = heappop(heap)
            _, _, kind = entry
            shape = kind.shape
            if shape not in joined:
                for index in grown:
                    if (free[index] - shape.amount) & shape.mask == shape.mask:
                        break
                else:
                    continue
            ahead = _reservations_ahead(self._heads, entry)
            if self._block(kind):
                self._dequeue(entry)
            elif nodes := self._place(now_s, kind, ahead):
                started.append(self._start(now_s, entry, nodes))
                if shape in self._heads and self._heads[shape][0] is entry:
                    return True
            else:
                if nodes is not None and (shorter := _first_shorter(now_s, kind, ahead)) is not None:
                    heappush(heap, shorter)
                continue
            if shape.entries:
                heappush(heap, shape.entries[0])
        return False

    def _place(self, now_s: float, kind: _JobClass, ahead: Sequence[PackedReservation]) -> list[int] | None:
        """Return the nodes on which a job delays none of the reservations `ahead`.

        The result is empty if only a shorter job would fit, and None if no job of this shape fits.
        """
        shape = kind.shape
        free = self._nodes.free
        amount = shape.amount
        mask = shape.mask
        all_held = NO_NODES
        for reservation in ahead:
            all_held = all_held | reservation.held if all_held else reservation.held
        usable = held = [index for index in all_held if (free[index] - amount) & mask == mask]
        if held:
            overlapping = [hold for hold in ahead if now_s + kind.estimate_s > hold.shadow_s]
            if overlapping:
                usable = [index for index in held if self._fits_beside(now_s, shape, index, overlapping)]
        usable.sort(key=free.__getitem__)
        gpu_bit = self._nodes.gpu_bit
        if usable and free[usable[-1]] >= gpu_bit:
            # The preference for nodes without GPUs precedes the preference for held nodes.
            candidates = usable + self._nodes.best_fit(amount, mask, shape.nodes, all_held)
            if len(candidates) >= shape.nodes:
                return sorted(candidates, key=lambda index: free[index] >= gpu_bit)[: shape.nodes]
        if len(usable) >= shape.nodes:
            return usable[: shape.nodes]
        unheld_nodes = self._nodes.best_fit(amount, mask, shape.nodes - len(usable), all_held)
        if len(usable) + len(unheld_nodes) == shape.nodes:
            return usable + unheld_nodes
        return [] if len(held) + len(unheld_nodes) >= shape.nodes else None

    def _fits_beside(self, now_s: float, shape: _Shape, index: int, holds: list[PackedReservation]) -> bool:
        """Return whether a job fits on a node at each shadow time, beside the reservations that have begun by then."""
        holds = [hold for hold in holds if index in hold.held]
        for hold in holds:
            left = self._nodes.free_at(index, now_s, hold.shadow_s) - shape.amount
            for other in holds:
                if other is hold or other.shadow_s <= hold.shadow_s < other.shadow_s + other.run_s:
                    left -= other.amount
                    if left & shape.mask != shape.mask:
                        return False
        return True


def _reservations_ahead(
    heads: dict[_Shape, tuple[_Entry, PackedReservation]], entry: _Entry
) -> list[PackedReservation]:
    """Return the reservations of the better-ranked heads that compete with a job for nodes."""
    scope = entry[2].shape.scope
    return [reservation for shape, (head, reservation) in heads.items() if shape.scope & scope and head < entry]


def _first_shorter(now_s: float, kind: _JobClass, ahead: Sequence[PackedReservation]) -> _Entry | None:
    """Return the first job of the same shape that finishes before a shadow time that `kind` would overrun."""
    shadow_s = max(other.shadow_s for other in ahead if now_s + kind.estimate_s > other.shadow_s)
    return next((entry for entry in kind.shape.entries if now_s + entry[2].estimate_s <= shadow_s), None)
