"""Predicts where and when a job would start if it were submitted now, as far as estimates tell.

Pure reading, with the same rules as for a real submission. The moment is the earliest at which a node is expected to
have room, by the time limits of what runs there; jobs that wait before it can only make it later.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

import msgspec

from scheduler.home.explain import Explanation
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.task import Allocation, AllocationId
from scheduler.placement.affinity import tags_in_flight
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import first_unmet
from scheduler.queue.releases import ReleaseEstimates
from scheduler.settings.job_policy import JobPolicy

BOUNDARIES_MAX = 20
"""How many beginnings and ends of reservations a forecast looks ahead: each costs a look at all nodes."""
BOUNDARY_MARGIN_S = 0.001
"""Past the rounding between the wall clock and the monotonic one."""


class Forecast(msgspec.Struct, frozen=True):
    """`places`: where its tasks could be now, {node: how many}. `start_in_s`: 0 now; None when no estimate tells.

    `waiting` jobs are before it; `why` explains as it would for the job itself.
    """

    places: dict[str, int]
    start_in_s: float | None
    waiting: int
    why: Explanation


def start_in_s(
    spec: JobSpec, job_policy: JobPolicy, view: ClusterView, releases: ReleaseEstimates, now: float
) -> float | None:
    """Return in how many seconds a job could start: now, or when a reservation has begun or ended. None for never."""
    from_s = now
    for _ in range(BOUNDARIES_MAX):
        if not any(job_policy.pending_reasons(spec, from_s)):
            free_s = _earliest_capacity_s(spec, job_policy.constraints(spec, from_s), view, releases)
            if free_s < inf:
                return max(from_s, free_s) - now
        from_s = job_policy.reservations(from_s)[1] + BOUNDARY_MARGIN_S
        if from_s == inf:
            break
    return None


def _earliest_capacity_s(
    spec: JobSpec, constraints: tuple[Constraint, ...], view: ClusterView, releases: ReleaseEstimates
) -> float:
    """Return when enough nodes should have room for a task, or for a gang."""
    amount = spec.request * (spec.gang.tasks_per_node if spec.gang else 1)
    times = sorted(
        releases.earliest_free_s(node, amount)
        for node in view.nodes()
        if node.usable and first_unmet(constraints, node.labels) is None
    )
    needed = spec.gang.nodes if spec.gang else 1
    return times[needed - 1] if len(times) >= needed else inf


def find_stranded(
    services: Iterable[Allocation], view: ClusterView, job_policy: JobPolicy, now: float
) -> list[Allocation]:
    """Return those of this node's tasks of services for which no other node has room now, if all have to leave."""
    stranded: list[Allocation] = []
    claims: list[tuple[str, AllocationId]] = []
    for each in services:
        spec, job_id = each.spec, each.id.job
        constraints = job_policy.constraints(spec, now)
        if nodes := view.best(spec.request, constraints, job_id, count=1, avoid=frozenset({view.me})):
            claims.append(("leaves", each.id))
            view.claim(claims[-1], nodes[0], spec.request, tags=tags_in_flight(job_id, spec))
        else:
            stranded.append(each)
    for claim in claims:
        view.release(claim)
    return stranded
