"""Build the job specification of a service instance, including its placement rules and readiness check.

Instances are spread one per node while capacity allows. They are also spread evenly over the values of the `rack`
label, or of the service's own spread label, based on the instances that exist at submission. Instances of two versions
that write to the same files never share a node, which the node itself enforces.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from scheduler.home.jobs import Job
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.job_warning import WarningText, as_advice
from scheduler.model.service import IMPLICIT_RULES, Service
from scheduler.model.spec.health import Health, ImageHealth, OnUnhealthy
from scheduler.model.spec.life import Restart
from scheduler.model.spec.networking import Protocol
from scheduler.model.spec.service import ServiceMember
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Node
from scheduler.placement.requirements import requirements

RACK = "rack"
NODE = "node"
QUEUE_WAIT_S = 2.0
"""How long a queued instance delays the next one for the sake of a spread that is only preferred."""
PORT_CHECK_INTERVAL_S = 5.0
"""The check interval for a service that publishes a port and defines no health check."""
PROJECT_START_S = 120.0
"""The start period of a project's service.

Compose files rarely set one, because Docker does not stop unhealthy containers.
"""


def instance_spec(
    service: Service,
    version: int,
    constraints: Iterable[Constraint] = (),
    apart: Collection[int] = (),
    *,
    is_concurrent: bool = False,
) -> JobSpec:
    """Return the job specification for an instance of `version`, with `constraints` added to its own.

    `apart` lists the versions that must not run on the same node. `is_concurrent` means that other instances of the
    version can be queued at the same time, so that `constraints` cannot name their nodes. They then avoid each other by
    a label. Other instances do without it, because a node's report has space for few labels.
    """
    spec = service.spec_of(version)
    assert spec is not None
    published = spec.networking.publish
    placement = spec.placement
    service_label = f"service={service.born}"
    # Each instance is a separate job, so a limit of one per node needs a rule between jobs.
    is_alone = placement.per_node == 1 or spec.deploy.is_global
    apart = set(apart)
    if is_alone:
        apart.add(version)
    is_counted = spec.writes_lasting_files or is_alone or placement.per_node > 1 or is_concurrent
    siblings = (f"label:{service_label}/{version}",) if is_concurrent else ()
    labels = [*placement.labels, service_label]
    if is_counted:
        labels.append(f"{service_label}/{version}")
    placement = replace(
        placement,
        labels=tuple(labels),
        apart=(
            *placement.apart,
            *(f"label:{service_label}/{other_version}" for other_version in sorted(apart)[-IMPLICIT_RULES:]),
        ),
        prefer_apart=(*placement.prefer_apart, *siblings, f"label:{service_label}"),
        spread="",
        prefer_spread="",
    )
    life = spec.life
    ports = [port.port for port in published if port.protocol is Protocol.TCP]
    if not spec.files.root_volume:  # A system container must run before its owner can install a server in it.
        ports += [rule.port for rule in spec.deploy.ingress_rules]
    are_checks_off = life.image_health is not None and life.image_health.off
    port_check = life.health is None and bool(ports) and not are_checks_off
    if port_check:
        life = replace(life, health=_port_check(spec, ports[0]))
    if spec.deploy.no_restart:
        life = replace(life, restart=Restart.NEVER)
    elif spec.deploy.may_complete:
        life = replace(life, restart=Restart.ON_FAILURE)
    return replace(
        spec,
        name=service.name,
        constraints=(*spec.constraints, *constraints),
        networking=replace(spec.networking, publish=()),
        placement=placement,
        life=life,
        service=ServiceMember(service.name, version, service.born, published, port_check, service.memory_peak_bytes),
    )


def _port_check(spec: JobSpec, port: int) -> Health:
    """Return the implied check of a port. The timings that were given without a check apply to it."""
    check = Health(tcp=port, interval_s=PORT_CHECK_INTERVAL_S)
    if spec.project:
        check = replace(check, start_period_s=PROJECT_START_S, unhealthy=OnUnhealthy.REPORT)
    return (spec.life.image_health or ImageHealth()).apply_to(check)


def fits_in_place_of(spec: JobSpec, former: JobSpec | None) -> bool:
    """Return whether `spec` fits wherever an instance of `former` ran, with the same constraints and queueing
    options.
    """
    return (
        former is not None
        and all(amount <= former.request.get(dimension) for dimension, amount in spec.request.items())
        and (spec.constraints, spec.queueing, spec.gpu) == (former.constraints, former.queueing, former.gpu)
    )


def share_files(first: JobSpec, second: JobSpec | None) -> bool:
    """Return whether two specifications share files, in a volume or on the host, that at least one of them writes to.

    `second` is None for a version that is no longer stored.
    """
    if second is None:
        return first.files.has_writable_volume or first.is_sole_writer
    if first.is_sole_writer and first.uses_host_files and second.uses_host_files:
        return True
    return any(
        mine.name == theirs.name and overlap(mine.folder, theirs.folder) and not (mine.read_only and theirs.read_only)
        for mine in first.files.volumes
        for theirs in second.files.volumes
    )


def overlap(first: str, second: str) -> bool:
    """Return whether one of two directories in a volume contains the other."""
    first_parts, second_parts = (path.split("/") if path else [] for path in (first, second))
    return all(first_part == second_part for first_part, second_part in zip(first_parts, second_parts, strict=False))


def is_unplaced(instance: Job) -> bool:
    """Return whether an instance is waiting for its first node."""
    task = instance.task(0)
    return not (task.node or task.tries or instance.finished)


def must_wait_for(unplaced: Job, spec: JobSpec, view: ClusterView, now: float, *, is_replacement: bool) -> bool:
    """Return whether to delay the next instance, because `spread_over` needs the node of a queued instance.

    A preference never delays a replacement, because other jobs could take the capacity that was freed for it.
    """
    if spec.placement.spread:
        return True
    if is_replacement or now - unplaced.since_s > QUEUE_WAIT_S:
        return False
    return bool(view.best(unplaced.spec.request, requirements(unplaced.spec), unplaced.id, count=1))


def shared_node_warnings(service: Service, nodes: Sequence[str], view: ClusterView) -> tuple[WarningText, ...]:
    """Return a warning if all of a service's instances, which run on `nodes`, share one node of several."""
    if service.replicas < 2 or len(nodes) < service.replicas or len(set(nodes)) > 1 or view.alive_count < 2:
        return ()
    return (as_advice(f"all {len(nodes)} instances run on {nodes[0]}, so the service stops if that node fails"),)


def spread_over(spec: JobSpec, view: ClusterView, nodes: Iterable[str]) -> list[Constraint]:
    """Return constraints that spread a service's instances evenly, first over racks and then over nodes.

    `nodes` run the other instances of the same version. The spec can name a label to use instead of the rack. The
    constraints are only preferences, unless the spec requires the spread over that label.
    """
    occupied = [node for node in map(view.get, nodes) if node is not None]
    label = spec.placement.spread or spec.placement.prefer_spread or RACK
    over_label = _spread_evenly(spec, view, occupied, label, soft=not spec.placement.spread)
    return over_label + _spread_evenly(spec, view, occupied, NODE, soft=True)


def _spread_evenly(
    spec: JobSpec, view: ClusterView, occupied: Sequence[Node], label: str, *, soft: bool
) -> list[Constraint]:
    eligible = view.label_values(label, spec.request, spec.constraints)
    if len(eligible) < 2:
        return []
    counts = Counter(node.labels.get(label, "") for node in occupied)
    fewest = min(counts[value] for value in eligible)
    fullest = tuple(value for value in eligible if counts[value] > fewest)
    if not fullest:
        return []
    return [Constraint(label, Operator.NOT_IN, fullest, soft=soft)]
