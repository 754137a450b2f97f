"""What the parts of the executing node have in common, beside what all parts of a scheduler have.

The guards of memory and CPU also share what a task would lose if it had to go, and the events about it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.capacity import NodeCapacity
from scheduler.executor.holds import NodeHolds
from scheduler.executor.reporting import NodeReporter
from scheduler.model.job import JobKind, OnLost
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.task import AllocationId
from scheduler.overcommit.relief import EvictionCandidate
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.shared import Component, Shared

StopTaskCallback = Callable[[Effects, LocalAllocation, str, float], None]
"""Stops a task, with a reason and a grace in seconds."""


class NodeShared(NamedTuple):
    """`allocations` are the executor's: the others only read them."""

    shared: Shared
    capacity: NodeCapacity
    reporter: NodeReporter
    holds: NodeHolds
    allocations: Mapping[AllocationId, LocalAllocation]


class NodePart(Component):
    def __init__(self, node: NodeShared) -> None:
        super().__init__(node.shared)
        self._capacity, self._reporter = node.capacity, node.reporter
        self._holds, self._allocations = node.holds, node.allocations


def eviction_candidate(
    now: float, local: LocalAllocation, job_policy: JobPolicy, excess_bytes: float = 0.0
) -> EvictionCandidate:
    """Return a task as `choose_victim` sees it: it would lose all that it has run, on the cores it asked for."""
    allocation, spec = local.allocation, local.allocation.spec
    ran_s = max(0.0, job_policy.wall.unix_s(now) - local.started_unix_s)
    restartable = spec.kind is JobKind.BATCH and spec.gang is None and spec.on_lost is OnLost.REQUEUE
    lost_core_s = ran_s * spec.request.cpu_milli / 1000
    return EvictionCandidate(
        allocation.id, excess_bytes, job_policy.tier(spec), lost_core_s, restartable and not spec.limits.guaranteed
    )


def describe_lost_work(candidate: EvictionCandidate) -> str:
    if candidate.lost_core_s < 120:
        return f"{candidate.lost_core_s:.2g} core-seconds of work are lost"
    return f"{candidate.lost_core_s / 60:.3g} core-minutes of work are lost"


def emit_task_event(fx: Effects, node: str, local: LocalAllocation, kind: NoticeKind, text: str) -> None:
    id_, owner = local.allocation.id, local.allocation.owner
    tasks = ((id_.index, id_.index),)
    fx.notify(Notice(kind, text, node=node, job=id_.job, tasks=tasks, attempt=id_.attempt, owner=owner))
