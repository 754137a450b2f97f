"""Derive the demand of every reservation on a node from one usage sample.

Short tasks are not measured individually, but the node's total includes them. The part of the total that no measured
task explains is divided among the other reservations, in proportion to their requests.
"""

from collections.abc import Hashable, Mapping, Sequence

from scheduler.model.events import TaskUse
from scheduler.model.resources import Resources
from scheduler.overcommit.node import Claim, Use

SATURATED = 0.95
"""The fraction of a CPU capacity at which it counts as fully used."""


def demands(
    claims: Mapping[Hashable, Claim], tasks: Sequence[TaskUse], total: Resources | None, allocatable_milli: int
) -> dict[Hashable, Use]:
    """Return the demand of each claim. If `total` is None, only the measured tasks are included.

    Usage cannot exceed the host's cores, so only wait times prove a shortage. Where they are unknown, a task that uses
    its whole fair share of a saturated node is assumed to need its request.
    """
    measured: dict[Hashable, TaskUse] = {str(task.id): task for task in tasks}
    uses = {
        key: Use(task.wanted_milli / 1000, task.memory_bytes, task.peak_bytes)
        for key, task in measured.items()
        if key in claims
    }
    if total is None:
        return uses
    unmeasured = {key: claim for key, claim in claims.items() if key not in measured}
    uses |= _divide_remainder(unmeasured, tasks, total)
    if total.cpu_milli < SATURATED * allocatable_milli:
        return uses
    committed_milli = sum(claim.request.cpu_milli for claim in claims.values())
    fair_share = SATURATED * allocatable_milli / max(1, committed_milli)
    for key, use in uses.items():
        requested_cores = claims[key].request.cpu_milli / 1000
        has_wait_time = key in measured and measured[key].waited_milli is not None
        if not has_wait_time and fair_share * requested_cores <= use.cores < requested_cores:
            uses[key] = use._replace(cores=requested_cores)
    return uses


def _divide_remainder(
    claims: Mapping[Hashable, Claim], measured: Sequence[TaskUse], total: Resources
) -> dict[Hashable, Use]:
    cpu_milli = max(0.0, total.cpu_milli - sum(task.cpu_milli for task in measured))
    memory_bytes = max(0, total.memory_bytes - sum(task.memory_bytes for task in measured))
    cpu_share = cpu_milli / max(1, sum(claim.request.cpu_milli for claim in claims.values()))
    memory_share = memory_bytes / max(1, sum(claim.request.memory_bytes for claim in claims.values()))
    return {
        key: Use(
            cpu_share * claim.request.cpu_milli / 1000, min(claim.max_bytes, memory_share * claim.request.memory_bytes)
        )
        for key, claim in claims.items()
    }
