"""State and helpers shared by the components of the executor.

The helpers let the memory and CPU guards estimate the cost of evicting a task and emit events about it.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.capacity import NodeCapacity
from scheduler.executor.holds import NodeHolds
from scheduler.executor.reporting import NodeReporter
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.task import AllocationId
from scheduler.overcommit.relief import EvictionCandidate, is_evictable
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.shared import Component, Shared

StopTaskCallback = Callable[[Effects, LocalAllocation, str, float], None]
"""A callback that stops a task, given a reason and a grace period in seconds."""


class NodeShared(NamedTuple):
    """The state shared by the executor's components. Only the executor modifies `allocations`."""

    shared: Shared
    capacity: NodeCapacity
    reporter: NodeReporter
    holds: NodeHolds
    allocations: Mapping[AllocationId, LocalAllocation]


class NodePart(Component):
    """Base class for components of the executor."""

    def __init__(self, node: NodeShared) -> None:
        super().__init__(node.shared)
        self._capacity = node.capacity
        self._reporter = node.reporter
        self._holds = node.holds
        self._allocations = node.allocations


def eviction_candidate(
    now: float, local: LocalAllocation, job_policy: JobPolicy, excess_bytes: float = 0.0
) -> EvictionCandidate:
    """Describe a task for `choose_victim`. Eviction loses its whole run time on the cores that it requested."""
    allocation = local.allocation
    spec = local.allocation.spec
    ran_s = max(0.0, job_policy.wall.unix_s(now) - local.started_unix_s)
    lost_core_s = ran_s * spec.request.cpu_milli / 1000
    return EvictionCandidate(
        allocation.id,
        excess_bytes,
        tier=job_policy.tier(spec),
        lost_core_s=lost_core_s,
        movable=is_evictable(spec),
        was_evicted=allocation.memory_peak_bytes > 0,
    )


def describe_lost_work(candidate: EvictionCandidate) -> str:
    if candidate.lost_core_s < 120:
        return f"{candidate.lost_core_s:.2g} core-seconds of work are lost"
    return f"{candidate.lost_core_s / 60:.3g} core-minutes of work are lost"


def emit_task_event(
    fx: Effects, node: str, local: LocalAllocation, kind: NoticeKind, text: str, unix_s: float = 0.0
) -> None:
    id_ = local.allocation.id
    owner = local.allocation.owner
    tasks = ((id_.index, id_.index),)
    fx.notify(Notice(kind, text, node=node, job=id_.job, tasks=tasks, attempt=id_.attempt, owner=owner, unix_s=unix_s))
