"""Choose the node for a volume that is new, imported or moved, so that the workloads that mount it can run."""

import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

from msgspec.structs import replace

from node.base.errors import Conflict
from scheduler.model.job import JobSpec
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.spec.files import Files
from scheduler.model.system_container import container_of, describe_volume, root_volume_name
from scheduler.model.volume_jobs import pinned_volumes
from scheduler.placement.fit import fits
from scheduler.placement.node import Membership
from scheduler.placement.requirements import failover_host
from scheduler.queries.dependencies import SERVICE_KINDS
from scheduler.queries.views import NodeStatus
from scheduler.scheduler import Scheduler

VOTERS_MAX = 200
"""The number of workloads that one node considers for a volume, which bounds the time with a large backlog."""


def related(specs: Sequence[JobSpec], volumes: Collection[str], name: str) -> tuple[set[str], list[JobSpec]]:
    """Return the volumes that belong on the same node as `name`, and the specs that mount any of them."""
    names = {name}
    while True:
        mounting_specs = [spec for spec in specs if not names.isdisjoint(spec.files.personal_volumes)]
        related_names = names.union(*(spec.files.personal_volumes for spec in mounting_specs))
        containers = set(map(container_of, related_names)) - {""}
        related_names |= {volume for volume in volumes if container_of(volume) in containers}
        if related_names == names:
            return names, mounting_specs
        names = related_names


def awaited_demand(machine: Scheduler, node_of: Callable[[str, str], str], now: float) -> dict[str, Resources]:
    """Return, by node, the requests of the services that can only start there, and that have no placed instance.

    These are stopped system containers, and services whose volumes a restore or drain has just moved. The nodes'
    reports do not show this demand.
    """
    demand: dict[str, Resources] = {}
    for view in machine.services("", now):
        spec = view.service.spec_of(view.service.version)
        if spec is not None and spec.files.personal_volumes and not any(instance.node for instance in view.instances):
            node = node_of(view.service.owner, next(iter(spec.files.personal_volumes)))
            demand[node] = demand.get(node, NOTHING) + spec.request * max(1, view.service.replicas)
    return demand


def candidates(
    machine: Scheduler,
    owner: str,
    name: str,
    stored: Mapping[str, str],
    providers: Sequence[str],
    now: float,
    awaited: Mapping[str, Resources],
) -> list[str]:
    """Return the nodes to which a volume can go, the best first.

    `stored` has the nodes of the owner's volumes, and `awaited` is the result of `awaited_demand`.

    If related volumes are on another node, only that node qualifies. Otherwise a node must accept tasks and meet the
    constraints of the volume's services. Snapshots on unreachable hosts are ignored, because a container runs without
    them. Raises Conflict if another related volume is on such a host.
    """
    services = (view.service for view in machine.services(owner, now))
    current_specs = (service.spec_of(service.version) for service in services)
    names, specs = related([spec for spec in current_specs if spec], stored, name)
    hosts = {node.name: node.report for node in machine.nodes() if is_reachable_host(node)}
    elsewhere = [volume_name for volume_name in names if stored.get(volume_name) not in (None, stored.get(name))]
    elsewhere.sort(key=lambda volume_name: (_is_snapshot(volume_name), stored[volume_name], volume_name))
    for related_volume in elsewhere:
        if stored[related_volume] in hosts:
            return [stored[related_volume]]
        if not _is_snapshot(related_volume):
            raise Conflict(
                f"Cannot place the volume {name}: it belongs on the node of the {describe_volume(related_volume)}, and "
                f"{stored[related_volume]} is unreachable. If that host is permanently gone, run "
                f"`fofoca volume rm --lost {related_volume}` first."
            )
    reports = [report for node, report in hosts.items() if node in providers and node != stored.get(name)]
    accepting = [report for report in reports if report is not None and report.accepting]
    least_loaded_first = sorted(accepting, key=lambda report: report.committed.memory_bytes)
    nodes = [report.node for report in least_loaded_first]
    for spec in specs:
        has_capacity = machine.nodes_for_stored_work(replace(spec, files=Files()))
        nodes = [node for node in nodes if node in has_capacity]
        nodes.sort(key=lambda node: not has_capacity[node])
    if not specs and "_" in name:
        # After `compose down`, only the names PROJECT_VOLUME show which volumes may be mounted together.
        prefix = name.partition("_")[0] + "_"
        siblings = Counter(node for volume, node in stored.items() if volume.startswith(prefix))
        nodes.sort(key=lambda node: -siblings[node])
    needed = sum((spec.request for spec in specs), NOTHING)
    free = {report.node: report.permitted - report.committed for report in accepting}
    return sorted(nodes, key=lambda node: not fits(needed + awaited.get(node, NOTHING), free[node]))


def candidates_for_job(
    machine: Scheduler, owner: str, spec: JobSpec, now: float, awaited: Mapping[str, Resources]
) -> list[str]:
    """Return the nodes for the new volumes of a job, the best first. `awaited` is the result of `awaited_demand`.

    The placement policy's choice stands unless stopped services need that capacity. If no node has capacity for all of
    them, the one that lacks the least memory comes first.
    """
    forecast = machine.forecast(owner, spec, now)
    permitted = machine.nodes_for_stored_work(machine.validate_for(owner, spec, time.time()))
    reports = (node.report for node in machine.nodes() if is_reachable_host(node))
    free = {report.node: report.permitted - report.committed for report in reports if report and report.accepting}

    def rank(node: str) -> tuple[int, int]:
        if node not in free or node not in permitted:
            return 3, 0
        needed = spec.request + awaited.get(node, NOTHING)
        spare_bytes = free[node].memory_bytes - needed.memory_bytes
        if fits(needed, free[node]):
            return 0, -1 if node in forecast.places else spare_bytes
        return 1 if permitted[node] else 2, -spare_bytes

    return sorted(dict.fromkeys((*forecast.places, *machine.feasible_nodes(owner, spec, now))), key=rank)


def votes(machine: Scheduler, owner: str, name: str, stored: Mapping[str, str]) -> dict[str, int]:
    """Return, by node, how many of this home's jobs, schedules and sites could run if a volume were there.

    Unlike services, they only express a preference, because one impossible job must not block an import or a drain.
    """
    specs = []
    for workload in machine.workloads():
        is_service = workload.kind in SERVICE_KINDS or workload.spec.service is not None
        mounts_volume = workload.owner == owner and name in workload.spec.files.personal_volumes
        if mounts_volume and workload.is_controlled_here and not is_service:
            specs.append(workload.spec)
    counts: Counter[str] = Counter()
    for spec in specs[:VOTERS_MAX]:
        constraints = tuple(constraint for constraint in spec.constraints if not pinned_volumes(constraint))
        feasible = machine.nodes_for_stored_work(replace(spec, constraints=constraints, files=Files()))
        other_nodes = {stored.get(volume) for volume in spec.files.personal_volumes} - {None, stored.get(name)}
        counts.update(node for node in feasible if other_nodes <= {node})
    return dict(counts)


def is_reachable_host(node: NodeStatus) -> bool:
    return node.state is Membership.ALIVE and not failover_host(node.report)


def _is_snapshot(volume: str) -> bool:
    container = container_of(volume)
    return bool(container) and volume != root_volume_name(container)
