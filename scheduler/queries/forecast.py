"""Estimate where and when a job would start if it were submitted now.

The forecast is read-only and uses the same rules as a real submission. It is the earliest time at which enough capacity
is expected to be free, based on the time limits of running tasks. Jobs that are ahead in the queue can only delay the
start. For a job that may preempt, it is the time at which the job could start if every running task were preempted.
Reports omit the tasks that have not reached their minimum run time, so they give no tighter bound.
"""

from collections.abc import Iterable, Sequence
from math import inf

import msgspec

from scheduler.home.explain import Explanation
from scheduler.home.job_constraints import within_limits
from scheduler.home.jobs import Job
from scheduler.model.allocated import component_requests, whole_node
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.service import ServiceView
from scheduler.model.task import Allocation, AllocationId
from scheduler.placement.affinity import tags_in_flight
from scheduler.placement.after_boot import hosts_after_boot
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.components import earliest_assignment, members_in
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.flexible import search_in
from scheduler.placement.image_locality import image_prefixes
from scheduler.placement.node import Node
from scheduler.placement.topology import choose_nodes, rule_in, shortest_prefix
from scheduler.queue.releases import ReleaseEstimates
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.quotas import UNBOUNDED, total_on

BOUNDARIES_MAX = 20
"""The number of reservation starts and ends that a forecast looks ahead. Each one costs a scan of all nodes."""
BOUNDARY_MARGIN_S = 0.001
"""A margin for rounding errors between the wall clock and the monotonic clock."""


class Forecast(msgspec.Struct, frozen=True):
    """The predicted start of a job."""

    places: dict[str, int]
    """The number of tasks that could start on each node now."""
    start_in_s: float | None
    """The time until the job can start. 0 means now, and None means that there is no estimate."""
    waiting: int
    """The number of jobs that are ahead of it in the queue."""
    why: Explanation
    """The explanation that the job would get if it were submitted."""
    never: bool = False
    """Whether the job alone exceeds a quota, so that waiting would not help."""
    partition: str = ""
    """The partition that the job would join, or "" if none applies."""
    needs_preemption: bool = False
    """Whether the job can start as early as `start_in_s` only by preempting lower-tier tasks."""
    expected_nodes: tuple[str, ...] = ()
    """The nodes that are expected to have capacity for one task, or for the whole gang, after `start_in_s`."""
    cpu_milli: int = 0
    """The CPU that one task, or the whole gang, would hold on the predicted nodes."""


class QuotaHeadroom(msgspec.Struct, frozen=True):
    """The unused part of a job's quotas, according to the queue leader."""

    units: int = UNBOUNDED
    """The number of further tasks or gangs that the quotas allow."""
    exhausted: str = ""
    """The name of the first exhausted quota, or "" if there is none."""
    dimension: str = ""


def places_now(
    job: Job, constraints: tuple[Constraint, ...], view: ClusterView, units: int, seed: int
) -> dict[str, int]:
    """Return the number of tasks that would start on each node now, if the quotas allow `units` tasks or gangs."""
    request = job.spec.request
    gang = job.spec.gang
    images = image_prefixes(job.spec.image_digest)
    if gang is None:
        count = min(job.placeable, units)
        return view.place(request, constraints, count, seed, images, per_node=job.spec.placement.per_node)
    nodes = view.place(job.spec.node_request, constraints, 1, seed, images, gang_nodes=gang.nodes)
    if nodes and gang.is_flexible:
        shape = gang.shape(request)
        shares = shape.shares_on({node.name: node.free for node in filter(None, map(view.get, nodes))})
        return {share.node: share.containers for share in shape.layout(shares)}
    return dict.fromkeys(nodes, gang.tasks_per_node)


def earliest_start(
    job: Job, job_policy: JobPolicy, view: ClusterView, releases: ReleaseEstimates, now: float, preempts: bool
) -> tuple[float | None, tuple[str, ...]]:
    """Return the time until a job could start and the nodes that it could use, or (None, ()) without an estimate.

    The search considers the present and each later start or end of a reservation. If `preempts` is true, running
    tasks do not delay the start.
    """
    spec = job.spec
    if spec.queueing.begin_unix_s:
        from_s = max(now, job_policy.wall.to_monotonic(spec.queueing.begin_unix_s))
    else:
        from_s = now
    for _ in range(BOUNDARIES_MAX):
        if not any(job_policy.pending_reasons(spec, from_s)):
            constraints = within_limits(job, job_policy.constraints(spec, from_s))
            free_s, nodes = _earliest_capacity(spec, constraints, view, releases, preempts)
            if free_s < inf:
                return max(from_s, free_s) - now, nodes
        _, boundary_s = job_policy.reservations.active(from_s)
        from_s = boundary_s + BOUNDARY_MARGIN_S
        if from_s == inf:
            break
    return None, ()


def _earliest_capacity(
    spec: JobSpec, constraints: tuple[Constraint, ...], view: ClusterView, releases: ReleaseEstimates, preempts: bool
) -> tuple[float, tuple[str, ...]]:
    """Return when and on which nodes capacity for one task, or for a whole gang, is first expected to be free."""
    amount = spec.node_request
    nodes = [node for node in view.nodes() if node.is_plannable and first_unmet(constraints, node.labels) is None]

    def free_s(size: Resources, node: Node) -> float:
        if preempts and fits(size, node.largest):
            return node.usable_from_s
        return max(node.usable_from_s, releases.earliest_free_s(node, size))

    if search := search_in(constraints):
        if preempts and (shares := search.when_idle(nodes)):
            return -inf, tuple(shares)
        openings = sorted(
            (max(time_s, node.usable_from_s), name, slots)
            for node in nodes
            for time_s, name, slots in search.openings(node, releases.releases(node))
        )
        start_s, shares = search.earliest(openings, view.get)
        return start_s, tuple(shares)
    if members := members_in(constraints):
        start_s, chosen = earliest_assignment(members, nodes, free_s)
        return start_s, tuple(node.name for node in chosen)
    times = {node.name: free_s(amount, node) for node in nodes}
    nodes.sort(key=lambda node: times[node.name])
    count = spec.gang.nodes if spec.gang else 1
    rule = rule_in(constraints)
    earliest_nodes = shortest_prefix(nodes, count, rule)
    if not earliest_nodes:
        return inf, ()
    return times[earliest_nodes[-1].name], tuple(node.name for node in choose_nodes(earliest_nodes, count, rule))


def cpu_milli_on(spec: JobSpec, nodes: Sequence[str], view: ClusterView) -> int:
    """Return the CPU that a whole gang would hold on these nodes, or one task on the first of them."""
    gang = spec.gang
    if spec.queueing.exclusive and whole_node(spec) != "memory":
        return sum(view.allocatable(name).cpu_milli for name in (nodes if gang else nodes[:1]))
    if gang is None:
        return spec.request.cpu_milli
    if gang.is_flexible:
        return total_on(spec, len(nodes) or gang.nodes).cpu_milli
    if gang.components:
        return sum(request.cpu_milli * count for count, request in component_requests(spec))
    return spec.request.cpu_milli * gang.size


def find_stranded(
    services: Iterable[Allocation], view: ClusterView, job_policy: JobPolicy, now: float, leaving: Iterable[str] = ()
) -> list[Allocation]:
    """Return the local service tasks that would fit on no other node if all were evicted, not even after a boot.

    The nodes in `leaving` take no tasks either.
    """
    avoided = frozenset({view.me, *leaving})
    stranded: list[Allocation] = []
    claims: list[tuple[str, AllocationId]] = []
    for allocation in services:
        spec = allocation.spec
        job_id = allocation.id.job
        constraints = job_policy.constraints(spec, now)
        nodes = view.best(spec.request, constraints, job_id, count=1, avoid=avoided)
        nodes = nodes or [name for name in hosts_after_boot(view, spec.request, constraints) if name not in avoided]
        if nodes:
            claims.append(("leaves", allocation.id))
            view.claim(claims[-1], nodes[0], spec.request, tags=tags_in_flight(job_id, spec))
        else:
            stranded.append(allocation)
    for claim in claims:
        view.release(claim)
    return stranded


def with_verdict(plan: ServiceView, forecast: Forecast) -> ServiceView:
    """Add to a deployment plan whether it would fail or wait, given the forecast for one new instance."""
    explanation = forecast.why
    causes = explanation.causes or explanation.summary
    if explanation.fits_no_node:
        return msgspec.structs.replace(plan, would_fail=causes)
    # A replaced instance releases its capacity and quota, so a shortage of those need not delay its replacement.
    replaces = any(instance.action == "replace" for instance in plan.instances)
    has_shortage = explanation.short or explanation.quota
    is_permanent = forecast.never or explanation.unschedulable
    if replaces and has_shortage and not is_permanent:
        return plan
    if forecast.start_in_s is not None and not forecast.needs_preemption:
        return plan
    unless = " unless it can preempt lower-tier tasks" if forecast.needs_preemption else ""
    return msgspec.structs.replace(plan, warnings=(*plan.warnings, f"a new instance would wait{unless}: {causes}"))
