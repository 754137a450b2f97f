"""Bound the nodes of a flexible gang by its quotas.

The gang waits until its quotas cover its fewest nodes. Each further node can draw more, such as its memory, so the
gang spreads only as far as the quotas allow at its start.
"""

from __future__ import annotations

from collections.abc import Collection

from scheduler.model.messages import Draws, PendingJob
from scheduler.placement.flexible import shape_in, with_node_range
from scheduler.queue.equivalence import QueuedJob
from scheduler.queue.quotas import QuotaTracker


class NodeQuotas:
    def __init__(self, quotas: QuotaTracker) -> None:
        self._quotas = quotas
        self._in_flight: dict[int, dict[int, Draws]] = {}
        """The draws of further nodes that the homes have not reported yet, by job and directive."""

    def bounded(self, queued: QueuedJob, pending: PendingJob) -> QueuedJob:
        """Return the job with only as many nodes in its range as its quotas allow now."""
        shape = shape_in(pending.constraints) if pending.node_draws else None
        if shape is None:
            return queued
        further = self._quotas.units_beside(pending.draws, pending.node_draws, queued.rank, pending.estimate_s)
        fewest = shape.counts.nodes_min
        constraints = with_node_range(pending.constraints, fewest, min(fewest + further, shape.counts.nodes_max))
        return queued._replace(eq_class=queued.eq_class._replace(constraints=constraints))

    def on_placed(self, pending: PendingJob, directive: int, nodes: int) -> None:
        shape = shape_in(pending.constraints) if pending.node_draws else None
        if shape is not None:
            further = nodes - shape.counts.nodes_min
            draws = tuple((name, amount * further) for name, amount in pending.node_draws)
            self._in_flight.setdefault(pending.job, {})[directive] = draws

    def update(self, job: int, directives: Collection[int]) -> None:
        """Count the further nodes of exactly these directives of a job."""
        if job not in self._in_flight:
            return
        current = {number: draws for number, draws in self._in_flight.pop(job).items() if number in directives}
        if current:
            self._in_flight[job] = current
        # The negated ID cannot collide with a queue key.
        self._quotas.set_in_flight(-job, tuple(draw for draws in current.values() for draw in draws), units=1)
