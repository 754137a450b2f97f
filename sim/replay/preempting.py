"""Select the jobs to preempt for the head of the queue, in a simulation without communication delays.

The queue leader's planner chooses the nodes. This module chooses the victims on those nodes, by the same rules that
nodes and homes apply (`scheduler.executor.preemption`, `scheduler.home.requeue`). Jobs are never frozen, because jobs
in traces have time limits. The caller is responsible for requeuing the victims.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import inf
from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.model.report import PreemptibleCapacity
from scheduler.model.resources import Resources
from scheduler.model.settings import PreemptMode
from scheduler.placement.fit import fits
from scheduler.placement.node import Node
from scheduler.placement.victims import minimal_subset
from scheduler.queue.backfill import BackfillPlan, QueuedJob
from scheduler.queue.placement_directives import PlacementDirectives
from scheduler.queue.preemption import PreemptionPlanner
from scheduler.settings.shared import Shared


class RunningJob(NamedTuple):
    """A running job's placement order, start time, nodes, resources per node and tier."""

    order: int
    since_s: float
    nodes: tuple[str, ...]
    share: Resources
    tier: int
    is_preemptible: bool


class _Victim(NamedTuple):
    """A preemption candidate. Candidates sort by lowest tier first, then by most recent start."""

    tier: int
    minus_since_s: float
    job: int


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
        self._running, self._preempted = running, preempted
        self._preemptible_at: deque[float] = deque()
        self._ready: dict[str, list[_Victim]] = {}
        self._begun: list[QueuedJob] = []
        self.next_s = inf

    @property
    def is_enabled(self) -> bool:
        return self._settings.preemption.mode is PreemptMode.REQUEUE

    def started(self, now_s: float) -> None:
        """Record that a job has started, to track when it becomes preemptible."""
        if self.is_enabled:
            self._preemptible_at.append(now_s + self._settings.preemption.run_min_s)

    def try_preempt(self, fx: Effects, queued: QueuedJob, count: int, due_s: float) -> bool:
        begun = super().try_preempt(fx, queued, count, due_s)
        if begun:
            self._begun.append(queued)
        elif self.is_enabled and queued.rank.order < 0:
            while self._preemptible_at and self._preemptible_at[0] <= fx.now:
                self._preemptible_at.popleft()
            self.next_s = max(self._preemptible_at[0], self._failed_search[1]) if self._preemptible_at else inf
        return begun

    def take_victims(self) -> Iterable[int]:
        """Return the jobs to stop for the preemptions that have been initiated.

        A preemption that finds too few victims is dropped and retried later.
        """
        selected: dict[int, None] = {}
        for queued in self._begun:
            preemption = self._preemptions.get(queued.job)
            requested = (
                [name for name, requested in preemption.nodes.items() if requested] if preemption is not None else []
            )
            for name in requested:
                victims = self._victims(name, queued.eq_class.amount, selected)
                if victims is None:
                    self.forget(queued.job)
                    break
                selected.update(dict.fromkeys(victims))
        self._begun.clear()
        return selected

    # --- Internals

    def _victims(self, name: str, amount: Resources, selected: Mapping[int, None]) -> list[int] | None:
        node = self._view.get(name)
        assert node is not None, "the planner only chooses nodes that are in the view"
        jobs = [each.job for each in sorted(self._ready.get(name, ()))]
        already_selected = [job for job in jobs if job in selected]

        def is_enough(chosen: Sequence[int]) -> bool:
            return fits(amount, sum((self._running[job].share for job in (*already_selected, *chosen)), node.free))

        return minimal_subset([job for job in jobs if job not in selected], is_enough)

    def _choose(self, queued: QueuedJob, tier: int, count: int, now: float) -> dict[str, bool]:
        self._ready = {}
        for victim, nodes in self._preemptible(tier, now):
            for name in nodes:
                self._ready.setdefault(name, []).append(victim)
        return super()._choose(queued, tier, count, now)

    def _preemptible(self, tier: int, now_s: float) -> Iterator[tuple[_Victim, tuple[str, ...]]]:
        """Yield the lower-tier jobs that have run for the minimum time and have not reached the preemption limit."""
        rule = self._settings.preemption
        if not self.is_enabled:
            return
        for job, each in self._running.items():
            old_enough = each.since_s + rule.run_min_s <= now_s
            if each.is_preemptible and each.tier < tier and old_enough and self._preempted.get(job, 0) < rule.times_max:
                yield _Victim(each.tier, -each.since_s, job), each.nodes

    def _tiers(self, node: Node) -> Iterator[PreemptibleCapacity]:
        free = node.free + node.claimed
        for each in sorted(self._ready.get(node.name, ())):
            free = free + self._running[each.job].share
            yield PreemptibleCapacity(each.tier, free)


Preempted = Counter[int]
"""The number of times that each job was preempted."""
