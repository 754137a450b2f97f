"""Choose the pool workers that exit after their current call, so that a waiting job can start.

This is the cooperative form of preemption, with the same choice of nodes and the same pinned reservation. A worker
loses no work, so the operator's preemption policy does not apply. Each call of a worker takes the place of a new job.
A waiting job is therefore ahead of a worker if it outranks the job that the worker's owner would submit now.

The plan is made again every `YIELD_INTERVAL_S`, and a worker obeys only a recent request. A request therefore needs
neither an acknowledgement nor a withdrawal.
"""

from collections.abc import Callable, Collection, Sequence
from itertools import islice

from scheduler.core.effects import Effects
from scheduler.model.messages import YIELD_INTERVAL_S, PoolWorker, PoolWorkers, YieldWorkers
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.task import AllocationId
from scheduler.placement.fit import fits
from scheduler.placement.node import Node
from scheduler.placement.victims import minimal_subset
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.equivalence import QueuedJob
from scheduler.queue.preemption import NO_COST, Cost, PreemptionPlanner
from scheduler.queue.rank import job_of, rank
from scheduler.queue.waitlist import Waitlist, WaitlistEntry
from scheduler.settings.quotas import units_within
from scheduler.settings.shared import Component, Shared

REPORT_TTL_S = 5 * YIELD_INTERVAL_S
SLOW_S = 3.0
"""A worker that has not exited after this time is in a long call, so other workers are preferred."""
TURN_S = 10.0
"""The lead in rank that one pool needs over another. Without it, two equal pools would swap after every call."""
JOBS_SCANNED_MAX = 1000
JOBS_TRIED_MAX = 20
_TIMER = ("worker_yields", None)

Workers = dict[str, list[PoolWorker]]
"""Workers by node."""


class YieldPlanner(Component):
    """Plans yields while any node has pool workers. `on_changed` requests a scheduling pass."""

    def __init__(
        self,
        shared: Shared,
        waitlist: Waitlist,
        plan: BackfillPlan,
        preemption: PreemptionPlanner,
        on_changed: Callable[[Effects], None],
    ) -> None:
        super().__init__(shared)
        self._waitlist = waitlist
        self._plan = plan
        self._preemption = preemption
        self._on_changed = on_changed
        self._reports: dict[str, tuple[float, PoolWorkers]] = {}
        self._requested: dict[AllocationId, tuple[int, float]] = {}
        """For each worker that was requested to yield, the waiting job and the time of the first request."""
        self.pinned: dict[int, tuple[str, ...]] = {}
        """The nodes on which the freed capacity is held, by queue key."""
        self._timers.handle(worker_yields=self._on_timer)

    def on_pool_workers(self, fx: Effects, node: str, report: PoolWorkers) -> None:
        self._reports[node] = fx.now + REPORT_TTL_S, report
        self._timers.set_if_unset(_TIMER, fx.now)

    def clear(self) -> None:
        self._reports.clear()
        self._requested.clear()
        self._pin(pins={}, now=0.0)
        self._timers.cancel(_TIMER)

    def _on_timer(self, fx: Effects) -> None:
        self._reports = {
            node: (expires_s, report) for node, (expires_s, report) in self._reports.items() if expires_s > fx.now
        }
        workers = {node: list(report.workers) for node, (_, report) in self._reports.items() if report.workers}
        live = {worker.id for listed in workers.values() for worker in listed}
        self._requested = {
            id_: (job, since_s)
            for id_, (job, since_s) in self._requested.items()
            if id_ in live and job in self._waitlist.entries
        }
        pins = self._request_yields(fx, workers)
        if pins or self.pinned:
            self._pin(pins, fx.now)
            self._on_changed(fx)
        if self._reports:
            self._timers.set(_TIMER, fx.now + YIELD_INTERVAL_S)

    def _pin(self, pins: dict[int, tuple[str, ...]], now: float) -> None:
        for key in self.pinned | pins:
            nodes = pins.get(key, ())
            if nodes != self.pinned.get(key) and not self._preemption.preempting_node_count(job_of(key)):
                self._plan.pin(key, nodes, now)
        self.pinned = pins

    def _request_yields(self, fx: Effects, workers: Workers) -> dict[int, tuple[str, ...]]:
        """Request yields for the best-ranked jobs, for at most one job per node. Return the nodes of each job."""
        pins: dict[int, tuple[str, ...]] = {}
        waiting_pools: set[tuple[str, str]] = set()
        failed_kinds: set[object] = set()
        for entry in self._waiting_jobs():
            if not workers or len(pins) + len(failed_kinds) >= JOBS_TRIED_MAX:
                break
            pending = entry.pending
            # A pool's waiting worker would take the capacity before any later job.
            waiting_pools.add((pending.owner, pending.worker_pool))
            kind = entry.queued.eq_class, pending.draws, pending.worker_pool
            if kind in failed_kinds or self._preemption.preempting_node_count(pending.job):
                continue
            behind = self._behind(fx.now, entry, workers, waiting_pools)
            victims = self._choose(fx.now, entry, behind) if behind else {}
            if not any(victims.values()):
                failed_kinds.add(kind)
                continue
            pins[entry.queued.key] = tuple(victims)
            self._send(fx, entry, victims, behind)
            for node in victims:
                workers.pop(node, None)
        return pins

    def _waiting_jobs(self) -> list[WaitlistEntry]:
        waitlist = self._waitlist
        keys = [*waitlist.queue.first(JOBS_SCANNED_MAX), *islice(waitlist.over_quota, JOBS_SCANNED_MAX)]
        entries = (entry for entry in map(waitlist.entry, keys) if not entry.queued.eq_class.is_deferred)
        return sorted(entries, key=lambda entry: entry.queued.rank)

    def _behind(
        self, now: float, entry: WaitlistEntry, workers: Workers, exempt: Collection[tuple[str, str]]
    ) -> Workers:
        """Return the workers that a job is ahead of, in the order in which they should yield."""
        since_s = now - TURN_S if entry.pending.worker_pool else now
        behind: Workers = {}
        for node, node_workers in workers.items():
            ranks = {}
            for worker in node_workers:
                factor = self._waitlist.shares.relative_factor(worker.account, worker.owner)
                if (worker.account, worker.owner) == (entry.pending.account, entry.pending.owner):
                    factor = self._ranked_factor(entry)
                worker_rank = rank(worker.priority, since_s, worker.id.job, factor, self._settings.ranking, worker.tier)
                if entry.queued.rank < worker_rank and (worker.owner, worker.pool) not in exempt:
                    ranks[worker] = worker_rank
            if ranks:
                worst_first = sorted(ranks, key=ranks.__getitem__, reverse=True)
                behind[node] = sorted(worst_first, key=lambda worker: self._delay(now, worker))
        return behind

    def _ranked_factor(self, entry: WaitlistEntry) -> float:
        """Return the fair-share factor in a job's rank, which does not follow small changes of its owner's factor."""
        weight_s = self._settings.ranking.share_s
        if not weight_s:
            return 0.0
        return self._waitlist.share_s(entry) / weight_s - self._waitlist.shares.shift

    def _delay(self, now: float, worker: PoolWorker) -> int:
        """Return 0 if a worker is probably exiting, 1 if it has received no request, and 2 if it is in a long call."""
        if worker.id not in self._requested:
            return 1
        _, requested_s = self._requested[worker.id]
        return 0 if now < requested_s + SLOW_S else 2

    def _choose(self, now: float, entry: WaitlistEntry, behind: Workers) -> Workers:
        """Return the nodes for a job with the workers that must exit there, or nothing if that would not be enough."""
        queued = entry.queued
        if self._config.queue_policy == "fcfs" and self._waitlist.queue.position(queued.job) > 0:
            return {}

        def cost(amount: Resources, node: Node) -> Cost | None:
            chosen = self._victims_on(now, queued, amount, node, behind.get(node.name, []))
            if chosen is None:
                return None
            if not chosen:
                return NO_COST
            return (max(self._delay(now, worker) for worker in chosen), len(chosen))

        count = self._waitlist.units_left(entry)
        nodes = self._preemption.choose_nodes(queued, max(1, count), cost)
        if nodes and not count:
            return self._victims_for_quota(now, entry, behind)
        return {
            node.name: self._victims_on(now, queued, nodes[node.name], node, behind.get(node.name, [])) or []
            for node in filter(None, map(self._view.get, nodes))
        }

    def _victims_on(
        self, now: float, queued: QueuedJob, amount: Resources, node: Node, workers: list[PoolWorker]
    ) -> list[PoolWorker] | None:
        def is_enough(chosen: Sequence[PoolWorker]) -> bool:
            if node.report is not None and 0 < node.report.containers <= len(chosen):
                free = node.largest - node.claimed  # Only an empty node can run an exclusive job.
            else:
                free = sum((worker.request for worker in chosen), node.free)
            return fits(amount, self._plan.beside_holds(queued, node.name, free, now))

        return minimal_subset(workers, is_enough) if is_enough(workers) else None

    def _victims_for_quota(self, now: float, entry: WaitlistEntry, behind: Workers) -> Workers:
        draws = entry.pending.draws
        quotas = dict(draws).keys()

        def is_enough(chosen: Sequence[PoolWorker]) -> bool:
            used = {quota: self._waitlist.quotas.totals.get(quota, NOTHING) for quota in quotas}
            for worker in chosen:
                for quota, amount in worker.draws:
                    used[quota] = used.get(quota, NOTHING) - amount
            units, _, _ = units_within(self._settings, used, draws)
            return units > 0

        node_by_worker = {
            worker: node for node, listed in behind.items() for worker in listed if quotas & dict(worker.draws)
        }
        candidates = sorted(node_by_worker, key=lambda worker: self._delay(now, worker))
        victims: Workers = {}
        if is_enough(candidates):
            for worker in minimal_subset(candidates, is_enough) or ():
                victims.setdefault(node_by_worker[worker], []).append(worker)
        return victims

    def _send(self, fx: Effects, entry: WaitlistEntry, victims: Workers, behind: Workers) -> None:
        """Send the requests. An earlier one remains if that worker alone is enough, because its call may end first."""
        job = entry.queued.job
        for node, node_workers in behind.items():
            chosen = list(victims.get(node, ()))
            for worker in node_workers:
                requested_for_job, _ = self._requested.get(worker.id, (0, 0.0))
                is_earlier = worker not in chosen and requested_for_job == job
                if is_earlier and self._is_enough_alone(fx.now, entry, node, worker):
                    chosen.append(worker)
            for worker in chosen:
                _, since_s = self._requested.get(worker.id, (job, fx.now))
                self._requested[worker.id] = job, since_s
            if chosen:
                fx.send(node, YieldWorkers(tuple(worker.id for worker in chosen)))

    def _is_enough_alone(self, now: float, entry: WaitlistEntry, name: str, worker: PoolWorker) -> bool:
        queued = entry.queued
        if queued.key in self._waitlist.over_quota:
            return bool(self._victims_for_quota(now, entry, {name: [worker]}))
        node = self._view.get(name)
        if node is None or queued.eq_class.nodes > 1:
            return False
        return bool(self._victims_on(now, queued, queued.eq_class.amount, node, [worker]))
