"""Chooses nodes where tasks of lower tiers are preempted for the first job in the queue.

As with Slurm's preemption by partition priority, only a strictly higher tier preempts, so jobs never preempt each other
in turn. The capacity is held first: the reservation is pinned to the chosen nodes, which only preempt while they hold
capacity for that job. The node chooses the tasks, and their homes decide whether they may be taken. Nothing is stored:
a preemption ends with the job's start, a refusal, a new leader, or after some time. Tasks that are being stopped
already count as releases in the next plan.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from scheduler.core.effects import Effects
from scheduler.model.config import QUICK_RETRY_S
from scheduler.model.messages import Preempt, PreemptResponse
from scheduler.model.report import PreemptibleCapacity
from scheduler.model.settings import PreemptMode
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.node import Node
from scheduler.queue.backfill import BackfillPlan, QueuedJob
from scheduler.queue.placement_directives import PlacementDirectives
from scheduler.settings.shared import Component, Shared

RESPONSE_TIMEOUT_S = 10.0
"""How long a node may take to answer, and tasks to be gone after their grace."""
PAUSE_S = 2.0
"""How long a node is left alone that could not preempt enough, and for how long a search in vain is not repeated."""
NODES_MAX = 16
"""The most nodes that an array preempts on at a time."""


@dataclass(slots=True)
class _Preemption:
    """For one job: on `nodes` (True: asked there), numbered like an order, given up at `until_s`."""

    queued: QueuedJob
    number: int
    nodes: dict[str, bool]
    since_s: float
    until_s: float


class PreemptionPlanner(Component):
    """Plans preemptions. Costs nothing while preemption is off, or the first job in the queue is of the lowest tier."""

    def __init__(self, shared: Shared, plan: BackfillPlan, directives: PlacementDirectives) -> None:
        super().__init__(shared)
        self._plan = plan
        self._directives = directives
        self._preemptions: dict[int, _Preemption] = {}
        self._paused: dict[str, float] = {}
        self._failed_search: tuple[int, float] = 0, 0.0
        self._requests = self._retransmitter("preempt_messages", self._send_pending, QUICK_RETRY_S)

    def preempting_node_count(self, job: int) -> int:
        """Return on how many nodes others are preempted for a job."""
        preemption = self._preemptions.get(job)
        return sum(preemption.nodes.values()) if preemption is not None else 0

    def try_preempt(self, fx: Effects, queued: QueuedJob, count: int, due_s: float) -> bool:
        """Begin to preempt for the first job, if that is allowed, needed and possible; return whether it began.

        `due_s`: when it could start without. `count`: how many of its tasks (or gangs) wait.
        """
        self._expire(fx.now)
        tier = -int(queued.rank.order)
        if self._settings.preemption.mode is PreemptMode.OFF or tier <= 0:
            return False
        self._timers.set_if_unset(("preemption_retry", None), fx.now + PAUSE_S)
        patience_s = self._settings.preemption.patience_s
        soon = fx.now - patience_s < due_s <= fx.now + patience_s
        job, until_s = self._failed_search
        if queued.job in self._preemptions or due_s == -inf or soon or (job == queued.job and fx.now < until_s):
            return False
        nodes = self._choose(queued, tier, count, fx.now)
        if not any(nodes.values()):
            self._failed_search = queued.job, fx.now + PAUSE_S
            return False
        number = next(self._directives.numbers)
        self._preemptions[queued.job] = _Preemption(queued, number, nodes, fx.now, fx.now + RESPONSE_TIMEOUT_S)
        self._plan.pin(queued.job, tuple(nodes), fx.now)
        for node in [node for node, must_preempt in nodes.items() if must_preempt]:
            self._requests.send(node, queued.job)
        return True

    def on_placed(self, job: int, node: str) -> None:
        """A task of the job was ordered there: it has its capacity."""
        preemption = self._preemptions.get(job)
        if preemption is not None and node in preemption.nodes:
            self._drop_node(preemption, node)

    def forget(self, job: int) -> None:
        preemption = self._preemptions.pop(job, None)
        if preemption is not None:
            self._plan.pin(job, (), 0.0)
            for node in preemption.nodes:
                self._requests.acknowledge(node, job)

    def clear(self) -> None:
        """The role is given up, or taken anew."""
        for job in list(self._preemptions):
            self.forget(job)
        self._paused.clear()
        self._timers.cancel(("preemption_retry", None))

    def on_preempt_response(self, fx: Effects, node: str, response: PreemptResponse) -> None:
        """A node preempts enough, or can't."""
        preemption = self._preemptions.get(response.job)
        if preemption is None or node not in preemption.nodes or response.directive_id != preemption.number:
            return
        self._requests.acknowledge(node, response.job)
        if response.enough:
            preemption.until_s = max(preemption.until_s, fx.now + response.within_s + RESPONSE_TIMEOUT_S)
            return
        self._paused[node] = fx.now + max(response.within_s, PAUSE_S)
        if preemption.queued.eq_class.nodes:
            self.forget(response.job)
        else:
            self._drop_node(preemption, node)

    def flush(self, fx: Effects) -> None:
        """At the end of an event, after the holds were sent: send what is due."""
        self._requests.flush(fx)

    # --- inside

    def _expire(self, now: float) -> None:
        for job in [job for job, preemption in self._preemptions.items() if preemption.until_s <= now]:
            for node in self._preemptions[job].nodes:
                self._paused[node] = now + PAUSE_S
            self.forget(job)
        self._paused = {node: until_s for node, until_s in self._paused.items() if until_s > now}

    def _drop_node(self, preemption: _Preemption, node: str) -> None:
        del preemption.nodes[node]
        self._requests.acknowledge(node, preemption.queued.job)
        if any(preemption.nodes.values()):
            self._plan.pin(preemption.queued.job, tuple(preemption.nodes), preemption.since_s)
        else:
            self.forget(preemption.queued.job)

    def _choose(self, queued: QueuedJob, tier: int, count: int, now: float) -> dict[str, bool]:
        """Return nodes for one share each (True: tasks have to end), those first that lose least; none if too few."""
        candidates: list[tuple[tuple[int, int, int], str]] = []
        for node in self._view.nodes():
            cost = self._cost(queued, tier, node)
            if cost is not None and node.name not in self._paused:
                candidates.append(((*cost, node.number), node.name))
        needed = queued.eq_class.nodes or 1
        if len(candidates) < needed:
            return {}
        limit = needed if queued.eq_class.nodes else min(count, NODES_MAX)
        return {name: key[0] >= 0 for key, name in sorted(candidates)[:limit]}

    def _cost(self, queued: QueuedJob, tier: int, node: Node) -> tuple[int, int] | None:
        """Return (highest tier that has to end, CPU that is short); a tier of -1: it fits. None: not there."""
        eq_class = queued.eq_class
        if not node.usable or node.report is None or first_unmet(eq_class.constraints, node.labels) is not None:
            return None
        if fits(eq_class.amount, node.free):
            return -1, 0
        for each in self._tiers(node):
            if each.tier < tier and fits(eq_class.amount, each.free - node.claimed):
                return each.tier, max(0, eq_class.amount.cpu_milli - node.free.cpu_milli)
        return None

    def _tiers(self, node: Node) -> Iterable[PreemptibleCapacity]:
        """Return what a node could free, by tier, without regard to what is claimed there."""
        return node.report.tiers if node.report is not None else ()

    def _send_pending(self, fx: Effects, node: str, jobs: list[int]) -> None:
        for job in jobs:
            preemption = self._preemptions.get(job)
            if preemption is None:
                self._requests.acknowledge(node, job)
                continue
            queued = preemption.queued
            tier = -int(queued.rank.order)
            fx.send(node, Preempt(self._directives.epoch, preemption.number, job, tier, queued.eq_class.amount))
