"""Select the jobs to preempt for the heads of the queue, in a simulation without communication delays.

The queue leader's planner chooses the nodes. This module chooses the victims on those nodes, by the same rules that
nodes and homes apply (`scheduler.executor.preemption`, `scheduler.home.requeue`). Only the agent simulation
freezes jobs. The caller is responsible for requeuing the victims.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from math import inf
from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.model.report import PreemptibleCapacity
from scheduler.model.resources import Resources
from scheduler.model.settings import PreemptMode
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import fits
from scheduler.placement.node import Node
from scheduler.placement.victims import minimal_subset
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.equivalence import QueuedJob
from scheduler.queue.placement_directives import PlacementDirectives
from scheduler.queue.preemption import PreemptionPlanner, may_preempt
from scheduler.queue.releases import ReleaseEstimates
from scheduler.settings.shared import Shared
from sim.replay.job_resolver import index_of
from sim.replay.processor_pool import PoolPlan


class RunningJob(NamedTuple):
    """A running job's placement order, start time, nodes, resources per node, tier and QOS."""

    order: int
    since_s: float
    nodes: tuple[str, ...]
    shares: Mapping[str, Resources]
    tier: int
    qos: str
    is_preemptible: bool


class _Victim(NamedTuple):
    """A preemption candidate. Candidates sort by lowest tier first, then by most recent start."""

    tier: int
    minus_since_s: float
    job: int


class _VictimReleases(ReleaseEstimates):
    """Releases in which a victim counts from the time that `preemptible_s` returns for its order."""

    def __init__(self, view: ClusterView, preemptible_s: Callable[[int], float]) -> None:
        super().__init__(view)
        self._preemptible_s = preemptible_s

    def releases(self, node: Node) -> list[tuple[float, Resources]]:
        releases = []
        for key, (end_s, amount) in node.in_flight.items():
            if isinstance(key, tuple):  # Running jobs are claims with a `claim_key`.
                _, _, order, _ = key
                end_s = min(end_s, self._preemptible_s(order))
            if end_s < inf:
                releases.append((end_s, amount))
        return sorted(releases, key=lambda release: release[0])


class InstantPreemption(PreemptionPlanner):
    """A preemption planner whose decisions take effect immediately.

    The caller maintains `running` and `preempted` (the preemption count of each job). `next_s` is the time at which
    more jobs become preemptible without any other event.
    """

    def __init__(
        self,
        shared: Shared,
        plan: BackfillPlan,
        orders: PlacementDirectives,
        running: Mapping[int, RunningJob],
        preempted: Mapping[int, int],
    ) -> None:
        super().__init__(shared, plan, orders)
        self._running = running
        self._preempted = preempted
        self._preemptible_at: deque[float] = deque()
        self._ready: dict[str, list[_Victim]] = {}
        self._begun: list[tuple[int, dict[str, list[_Victim]]]] = []
        """The jobs whose preemptions have begun, each with its candidates by node."""
        self.next_s = inf
        self.is_enabled = self._settings.preemption.mode is PreemptMode.REQUEUE

    def started(self, now_s: float) -> None:
        """Record that a job has started, to track when it becomes preemptible."""
        if self.is_enabled:
            self._preemptible_at.append(now_s + self._settings.preemption.run_min_s)

    def try_preempt(self, fx: Effects, queued: QueuedJob, count: int, due_s: float) -> bool:
        begun = super().try_preempt(fx, queued, count, due_s)
        if begun:
            self._begun.append((queued.job, self._ready))
        elif self.is_enabled:
            while self._preemptible_at and self._preemptible_at[0] <= fx.now:
                self._preemptible_at.popleft()
            if self._preemptible_at:
                search = self._failed_searches.get(queued.key)
                retry_s = max(self._preemptible_at[0], search.until_s if search is not None else 0.0)
                self.next_s = min(self.next_s, retry_s)
        return begun

    def first_chance_s(self, queued: QueuedJob, now: float) -> float:
        self._find_ready(queued, now)
        return super().first_chance_s(queued, now)

    def take_victims(self) -> Iterable[int]:
        """Return the jobs to stop for the preemptions that have been initiated.

        A preemption that finds too few victims is dropped and retried later.
        """
        selected: dict[int, None] = {}
        for job, ready in self._begun:
            preemption = self._preemptions.get(job)
            if preemption is None:
                continue
            for name in [name for name, must_preempt in preemption.nodes.items() if must_preempt]:
                victims = self._victims(name, preemption.amounts[name], ready.get(name, []), selected)
                if victims is None:
                    self.forget(job)
                    break
                selected.update(dict.fromkeys(victims))
        self._begun.clear()
        return selected

    # --- Internals

    def _releases_for(self, queued: QueuedJob, now: float, due_s: float) -> ReleaseEstimates | None:
        if not self.is_enabled or self._starts_soon(now, due_s) or isinstance(self._plan, PoolPlan):
            return None
        return _VictimReleases(
            self._view, lambda order: self._preemptible_s(queued, index_of(self._directives.job_of(order)))
        )

    def _preemptible_s(self, queued: QueuedJob, job: int) -> float:
        """Return the time from which `queued` may preempt a job, or infinity if it may not."""
        rule = self._settings.preemption
        running = self._running.get(job)
        if running is None or not running.is_preemptible or self._preempted.get(job, 0) >= rule.times_max:
            return inf
        return running.since_s + rule.run_min_s if may_preempt(queued, running.tier, (running.qos,)) else inf

    def _victims(
        self, name: str, amount: Resources, ready: list[_Victim], selected: Mapping[int, None]
    ) -> list[int] | None:
        node = self._view.get(name)
        assert node is not None, "the planner only chooses nodes that are in the view"
        jobs = [victim.job for victim in sorted(ready)]
        already_selected = [job for job in selected if name in self._running[job].nodes]

        def is_enough(chosen: Sequence[int]) -> bool:
            return fits(
                amount, sum((self._running[job].shares[name] for job in (*already_selected, *chosen)), node.free)
            )

        return minimal_subset([job for job in jobs if job not in selected], is_enough)

    def _suitable_nodes(self, queued: QueuedJob, now: float, names: Collection[str] | None = None) -> set[str]:
        self._find_ready(queued, now)
        return super()._suitable_nodes(queued, now, names)

    def _find_ready(self, queued: QueuedJob, now: float) -> None:
        self._ready = {}
        for victim, nodes in self._preemptible(queued, now):
            for name in nodes:
                self._ready.setdefault(name, []).append(victim)

    def _preemptible(self, queued: QueuedJob, now_s: float) -> Iterator[tuple[_Victim, tuple[str, ...]]]:
        """Yield the lower-tier jobs that have run for the minimum time and have not reached the preemption limit."""
        if not self.is_enabled:
            return
        tier = -queued.rank.order
        for job, running in self._running.items():
            if running.tier < tier and self._preemptible_s(queued, job) <= now_s:
                yield _Victim(running.tier, -running.since_s, job), running.nodes

    def _tiers(self, node: Node) -> Iterator[PreemptibleCapacity]:
        free = node.free + node.claimed
        for victim in sorted(self._ready.get(node.name, ())):
            free = free + self._running[victim.job].shares[node.name]
            yield PreemptibleCapacity(victim.tier, free)


Preempted = Counter[int]
"""The number of times that each job was preempted."""
