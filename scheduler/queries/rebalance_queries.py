"""Read-only queries for rebalancing: this host's tasks, the queue's demands, and the services that block a job."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import islice
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.components import Components
from scheduler.executor.occupant import Occupant
from scheduler.model.errors import SchedulerError
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.rebalance import SITE_PREFIX, STAYS_AWAKE, Demand, Inventory, Resident
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.service import InstanceState, Service, service_key
from scheduler.model.site import SITE_VARIABLE
from scheduler.placement.affinity import affinity_constraints, tags
from scheduler.placement.fit import first_unmet
from scheduler.placement.requirements import requirements
from scheduler.rebalance.layout import Layout, affinity_rules
from scheduler.rebalance.room import RoomSearch
from scheduler.rebalance.search import helpful_tasks
from scheduler.services.instance_spec import RACK, instance_spec
from scheduler.services.moves import UNSETTLED, move_obstacle

MEMORY_PERCENT_MAX = 90
"""The share of its allocatable memory above which a host is overloaded."""
QUEUED_MAX = 1000
DEMANDS_MAX = 50
BLOCKED_NODES_MAX = 10
"""An explanation names the services on this many nodes, on which the job lacks the least."""


def inventory(parts: Components, now: float) -> Inventory:
    """Return this host's capacity and tasks."""
    executor = parts.executor
    report = executor.reporter.report()
    occupants = list(executor.occupants())
    templates: dict[str, Resident] = {}
    residents = [_resident(parts, local, templates, now) for local in occupants]
    # The CPU use of a saturated host equals its capacity. Only the tasks' demand shows by how much it is short.
    demand = sum((_measured(parts, local) or NOTHING for local in occupants), NOTHING)
    limit = Resources(report.allocatable.cpu_milli, report.allocatable.memory_bytes * MEMORY_PERCENT_MAX // 100)
    return Inventory(
        name=parts.node,
        labels={"node": parts.node, **dict(report.labels)},
        largest=report.largest,
        free=executor.capacity.free,
        headroom=executor.capacity.headroom,
        margin=limit - Resources(demand.cpu_milli, _used_bytes(parts)),
        residents=tuple(residents),
        held=executor.holds.amounts(now),
        accepting=report.accepting,
        gpu_reserve=report.gpu_reserve,
        keep_rank=_keep_rank(parts),
    )


def _keep_rank(parts: Components) -> int | None:
    node = parts.view.get(parts.node)
    if node is None or not parts.view.is_consolidating:
        return None
    return STAYS_AWAKE if node.idle_containers is None else node.keep_rank


def _used_bytes(parts: Components) -> int:
    """Return the host's memory use without the tasks that have stopped since they were measured."""
    executor = parts.executor
    live = {local.allocation.id for local in executor.occupants() if local.live}
    freed_bytes = sum(use.memory_bytes for id_, use in executor.learning.latest.items() if id_ not in live)
    return max(0, executor.capacity.load.used.memory_bytes - freed_bytes)


def _measured(parts: Components, local: Occupant) -> Resources | None:
    """Return a running task's latest use. CPU beyond its request is never guaranteed, so it does not count."""
    use = parts.executor.learning.latest.get(local.allocation.id)
    if use is None:
        return None
    return Resources(min(round(use.wanted_milli), local.allocation.spec.request.cpu_milli), use.memory_bytes)


def _resident(parts: Components, local: Occupant, templates: dict[str, Resident], now: float) -> Resident:
    """Describe a local task. `templates` caches the properties that the instances of a service share."""
    allocation = local.allocation
    spec = allocation.spec
    if spec.site is not None and local.live:
        return _site_resident(parts, local, now)
    resident = Resident(job=0, request=NOTHING, rules=tuple(affinity_rules(affinity_constraints(spec))))
    if spec.kind is JobKind.SERVICE and local.live and local.end_s == inf:
        key = service_key(allocation.owner, spec.name)
        service = parts.services.definitions.get(key) if spec.service is not None else None
        if service is None:
            name = f"{key} (job {allocation.id.job})"
            resident = replace(resident, service=name, obstacle="it is a job, not a deployed service")
        else:
            resident = templates[key] = templates.get(key) or _template(parts, service, resident, now)
    return replace(
        resident,
        job=allocation.id.job,
        request=_occupied(spec, parts.executor.reporter.report().largest),
        used=_measured(parts, local) or Resources(spec.request.cpu_milli, spec.request.memory_bytes),
        tags=tags(allocation.id.job, spec),
    )


def _site_resident(parts: Components, local: Occupant, now: float) -> Resident:
    """Describe a site's container, which needs its peak on another node. A frozen one needs no replacement."""
    allocation = local.allocation
    spec = allocation.spec
    site = parts.executor.site_watch.sites[allocation.id]
    name = SITE_PREFIX + dict(spec.env).get(SITE_VARIABLE, spec.name)
    if site.is_frozen:
        return Resident(allocation.id.job, NOTHING, service=name, obstacle="it is frozen", is_global=True)
    cpu_milli = (_measured(parts, local) or spec.request).cpu_milli
    return Resident(
        job=allocation.id.job,
        request=Resources(spec.request.cpu_milli, max(spec.request.memory_bytes, site.known_peak_bytes)),
        used=Resources(cpu_milli, site.known_peak_bytes or spec.request.memory_bytes),
        service=name,
        obstacle="" if local.running else "it is starting",
        tags=tags(allocation.id.job, spec),
        rules=tuple(rule for rule in parts.job_policy.constraints(spec, now) if not rule.soft),
    )


def _occupied(spec: JobSpec, largest: Resources) -> Resources:
    return largest if spec.queueing.exclusive else spec.request


def _template(parts: Components, service: Service, resident: Resident, now: float) -> Resident:
    """Add the rules that a replacement would have now. A running instance's own spread rules are outdated."""
    policy = parts.job_policy
    resident = replace(resident, service=service.key)
    spec = service.spec_of(service.version)
    if spec is None:
        return replace(resident, obstacle=UNSETTLED)
    try:
        queued = policy.apply(service.owner, instance_spec(service, service.version), parts.clock.unix_s(now))
    except SchedulerError as error:
        return replace(resident, obstacle=f"its replacement would be refused: {error}")
    delay = next((reason.text for reason, _ in policy.pending_reasons(queued, now)), "")
    reason = move_obstacle(spec) or delay
    if not reason and not _is_settled(parts, service):
        reason = UNSETTLED
    spread_label = spec.placement.spread or spec.placement.prefer_spread or RACK
    return replace(
        resident,
        obstacle=reason,
        is_global=spec.deploy.is_global,
        rules=tuple(rule for rule in policy.constraints(queued, now) if not rule.soft),
        preferences=tuple(rule for rule in requirements(spec) if rule.soft),
        spread_label="" if spec.deploy.is_global else spread_label,
        must_spread=bool(spec.placement.spread),
    )


def _is_settled(parts: Components, service: Service) -> bool:
    healthy = [
        instance.is_healthy and instance.version == service.version and parts.view.alive(node)
        for node, instance in parts.services.table.of_service(service.key)
        if instance.state is not InstanceState.LEAVING
    ]
    return len(healthy) == service.replicas and all(healthy)


def queued_demands(parts: Components, job: int) -> list[Demand]:
    """Return the demands of a queued job at the leader. For job 0, return those of the first jobs that differ."""
    if job:
        return list(_demands(parts, job))
    distinct: dict[tuple[Demand, ...], list[Demand]] = {}
    for job_id, _ in islice(parts.leader.waitlist.in_order(), QUEUED_MAX):
        demands = list(_demands(parts, job_id))
        demands_without_id = tuple(replace(demand, job=0) for demand in demands)
        distinct.setdefault(demands_without_id, demands)
    return [demand for demands in islice(distinct.values(), DEMANDS_MAX) for demand in demands]


def _demands(parts: Components, job: int) -> Iterator[Demand]:
    waitlist = parts.leader.waitlist
    for entry in waitlist.entries_of(job):
        eq_class = entry.queued.eq_class
        if entry.queued.key in waitlist.queue and not eq_class.is_deferred:
            yield Demand(job, eq_class.amount, eq_class.constraints, eq_class.nodes or 1, entry.pending.partition)


class Blocker(NamedTuple):
    nodes: list[str]
    obstacle: str
    """The reason why the service cannot move, or ""."""


def blocking_services(parts: Components, job_id: int, now: float) -> dict[str, Blocker]:
    """Return the services without whose departure a job can never start."""
    job = parts.home.jobs.get(job_id)
    if job is None or not job.placeable or job.pending_reasons or job.slots or job.queue_status.preempting_nodes:
        return {}
    if job.queue_status.quota or parts.services.definitions.map.empty or _has_start_time(parts, job.spec, now):
        return {}
    hosts = _gossiped_inventories(parts)
    layout = Layout(hosts)
    empty_layout = Layout(replace(host, residents=()) for host in hosts)
    searches = []
    for spec in (job.spec, *parts.job_policy.in_other_partitions(job.record.owner, job.spec).values()):
        nodes = spec.gang.nodes if spec.gang is not None else 1
        demand = Demand(job_id, spec.node_request, parts.job_policy.constraints(spec, now), nodes)
        search = RoomSearch(layout, demand, may_wait=True)
        if search.fits_already():
            return {}
        if RoomSearch(empty_layout, demand, may_wait=True).fits_already():
            searches.append(search)
    goals = [goal for search in searches for goal in search.goals() if goal.lack()]
    blockers: dict[str, set[str]] = defaultdict(set)
    obstacles = {}
    for goal in sorted(goals, key=lambda goal: goal.lack())[:BLOCKED_NODES_MAX]:
        for task in helpful_tasks(goal):
            blockers[task.resident.service].add(goal.host.name)
            obstacles[task.resident.service] = task.resident.obstacle
    return {service: Blocker(sorted(nodes), obstacles[service]) for service, nodes in blockers.items()}


def _has_start_time(parts: Components, spec: JobSpec, now: float) -> bool:
    """Return True if a task only waits for batch tasks. This spares most explanations a visit to every instance."""
    constraints = parts.job_policy.constraints(spec, now)
    eligible = (node for node in parts.view.nodes() if node.usable and not first_unmet(constraints, node.labels))
    awaited = (node for node in eligible if -inf < parts.releases.earliest_free_s(node, spec.request) < inf)
    return spec.gang is None and any(awaited)


def _gossiped_inventories(parts: Components) -> list[Inventory]:
    """Return the usable hosts with only their service instances, which every node has in its table."""
    residents = defaultdict(list)
    for service in parts.services.definitions.all():
        for name, instance in parts.services.table.of_service(service.key):
            spec = service.spec_of(instance.version)
            node = parts.view.get(name)
            if spec is not None and node is not None and instance.state is not InstanceState.LEAVING:
                request = _occupied(spec, node.largest)
                resident = Resident(
                    instance.id.job, request, service=service.key, obstacle=move_obstacle(spec), tags=tags(0, spec)
                )
                residents[name].append(resident)
    return [
        Inventory(
            name=node.name,
            labels=node.labels,
            largest=node.largest,
            free=node.free,
            headroom=NOTHING,
            margin=NOTHING,
            residents=tuple(residents[node.name]),
        )
        for node in parts.view.nodes()
        if node.usable
    ]
