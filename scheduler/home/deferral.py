"""Find when a job can start if operators' reservations leave it too few nodes now. Such a job is *deferred*."""

from scheduler.model.job import JobSpec
from scheduler.model.settings import Reservation
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.gang_nodes import fits_when_idle
from scheduler.settings.job_policy import JobPolicy

ENDS_TRIED_MAX = 20
ROUNDING_MARGIN_S = 0.001


def deferred_until_unix_s(spec: JobSpec, policy: JobPolicy, view: ClusterView, now: float) -> float:
    """Return the first end of a reservation after which a job has enough nodes, or 0 if the job is not deferred."""
    if spec.queueing.reservation or not policy.reservations.conflicting(spec, now):
        return 0.0
    if _has_enough_nodes(spec, policy, view, now):
        return 0.0
    unix_s = policy.wall.unix_s(now)
    ends = {value.end_unix_s for _, value in policy.settings.of_kind(Reservation) if value.end_unix_s > unix_s}
    for end_unix_s in sorted(ends)[:ENDS_TRIED_MAX]:
        if _has_enough_nodes(spec, policy, view, just_after_s(policy, end_unix_s)):
            return end_unix_s
    return 0.0


def just_after_s(policy: JobPolicy, unix_s: float) -> float:
    """Return a monotonic time at which `unix_s` has passed, despite rounding."""
    return policy.wall.to_monotonic(unix_s) + ROUNDING_MARGIN_S


def _has_enough_nodes(spec: JobSpec, policy: JobPolicy, view: ClusterView, start_s: float) -> bool:
    return fits_when_idle(view, spec, policy.constraints(spec, start_s))
