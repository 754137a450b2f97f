"""Derive a job's node constraints from its spec, and describe the constraints that a node does not satisfy.

The home, the leader, the executing node and explanations all use these functions. Nodes advertise their features in
labels with comma-separated values, such as `limits` (kernel and runtime features), `disks` and `devices` (names that an
operator has defined). They advertise numeric maximums as `max.NAME`, which is absent if there is no maximum.
"""

from collections.abc import Iterator, Mapping
from functools import lru_cache
from operator import attrgetter

from scheduler.model.allocated import GPU, has_all_gpus
from scheduler.model.job import Constraint, JobSpec, Operator, format_constraint
from scheduler.model.options import OPTIONS
from scheduler.model.report import RANGES, Report
from scheduler.model.resources import EXCLUSIVE_CORES, Resources
from scheduler.model.site import SITE_VARIABLE
from scheduler.model.spec import files, health, networking, security, user
from scheduler.model.spec.files import HOMES, PERSONAL_VOLUMES_ROOT, UNAVAILABLE_LABEL
from scheduler.model.spec.limits import UNLIMITED, Limits, parse_cpu_list
from scheduler.model.volume_jobs import pinned_volumes
from scheduler.placement import affinity
from scheduler.placement.affinity import affinity_constraints
from scheduler.placement.components import component_constraints
from scheduler.placement.flexible import shape_constraints
from scheduler.placement.topology import topology_constraints

LIMITS = "limits"
DISKS = "disks"
DEVICES = "devices"
MAXIMUM = "max."
PULLS = "pulls"
REGISTRY = "registry"
IMAGES = "images"
ARGUMENTS = "arguments"
INIT = "init"
SERVICES = "services"
INSTANCES = "instances"
ACCOUNTING = "qos"
"""These labels and values are true of every node. Releases up to 0.4 required them."""
PROCESSES = "processes"
"""The label in which a node advertises the process options that it supports."""
PREFETCH = "prefetch"
"""A value of the IMAGES label. The node fetches a service's new image while it still runs an old instance."""
CPU_BINDING = "cpu-binding"
DEDICATED = "dedicated"
SHARED = "shared"
"""The label of nodes that bind batch scripts to cores, and its values. A node that offers more cores than its host has
reports SHARED.
"""
VERSION = "fofoca"
"""The label with a node's Fofoca version."""
RUNTIME = "runtime"
PLAIN_PROCESSES = "process"
"""The label with a node's runtime, and its value on nodes that do not use containers."""
MEASURED_LABELS = frozenset({"arch", "cgroup", "kernel", "node", RUNTIME, VERSION})
"""Labels that every node has."""
FAILOVER_LABEL = "stand-in"
"""The label of a failover agent that has taken over a lost home's jobs.

Its value is the node that the agent runs on.
"""
VOLUME_STATE = "volume:"
"""The prefix of the labels that describe the state of a host volume, as in `volume:NAME:error`."""
HOMES_DIFFER = "homes-unshared"
"""The label of a node whose `homes` is not the directory that the other nodes use."""
HOMES_DIFFERENCE = f"{VOLUME_STATE}{HOMES}:difference"
"""The label with the reason for HOMES_DIFFER."""
NO_CDI_SPEC = "gpus-without-cdi"
"""The label of a node whose GPUs work only with the host's software, because no CDI spec lists their libraries."""
CORE = "core"
MEMORY_NODE = "memory-node"
"""The names of the maximums for a node's highest core number and highest NUMA node number."""
DISK = "disk"
"""The name of the maximum for the size of the disk that a node's tasks write to."""
_UNLIMITED_VALUE = str(1 << 62)
FREEZE = "freeze"
"""The `limits` feature of freezing containers. Preemption needs it, but no spec does."""

GUARANTEED = "guaranteed"
"""The `limits` feature of excluding a task's resources from overcommit."""

TIME = "time"
"""The `limits` feature of changing a running task's time limit."""

ELEMENT_DEPENDENCIES = "element-deps"
"""The `limits` feature of reporting the status of one array element to the home node of a dependent job."""

ULIMITS = "ulimits"
"""The `limits` feature of applying the inherited resource limits and the binding options of scripts and steps."""

MISSING_LIMITS = {
    **{option.needs[1]: option.missing_reason for option in OPTIONS if option.needs and option.missing_reason},
    "disk": "no support for block I/O limits on its disk",
    FREEZE: "no cgroup freezer",
}
"""The description of a node that lacks each `limits` feature."""

MISSING_GRANTS = {
    "volumes": "no volume",
    "volumes-writable": "no writable volume",
    "files": "no support for the file option",
    "seccomp": "no seccomp profile",
    "capabilities": "no operator permission for the capability",
    "security": "no support for the security option",
    "network": "no support for the network option",
    "networks": "no network named",
    "classes": "no traffic class",
    "checks": "no support for health checks of type",
    PROCESSES: "no support for the process option",
    user.HOST: "jobs may not use the host's",
}
"""The description of a node that lacks an entry in each label. The requested name is appended."""


def is_capability_label(label: str) -> bool:
    """Return whether a label advertises a node's features, as opposed to being set by an operator for placement."""
    feature_labels = (
        LIMITS,
        DISKS,
        DEVICES,
        RANGES,
        CPU_BINDING,
        PULLS,
        IMAGES,
        SERVICES,
        NO_CDI_SPEC,
        *MISSING_GRANTS,
    )
    return label in feature_labels or label.startswith((MAXIMUM, VOLUME_STATE))


def is_volume_state_label(label: str) -> bool:
    return label in (UNAVAILABLE_LABEL, HOMES_DIFFER) or label.startswith(VOLUME_STATE)


def volume_error_label(name: str) -> str:
    """Return the label that has the reason why a node cannot provide a host volume."""
    return f"{VOLUME_STATE}{name}:error"


def needs_shared_homes(spec: JobSpec) -> bool:
    """Return whether a spec is that of a site or its periodic command, and has a home directory."""
    has_home = any(volume.name == HOMES for volume in spec.files.volumes)
    return has_home and any(name == SITE_VARIABLE for name, _ in spec.env)


def failover_host(report: Report | None) -> str:
    """Return the node that runs the failover agent which sent a report, or "" for a report from a node's own agent."""
    if report is None:
        return ""
    return dict(report.labels).get(FAILOVER_LABEL, "")


def operator_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels that an operator has set on a node, without the measured labels and feature labels."""
    return {name: labels[name] for name in labels if name not in MEASURED_LABELS and not is_capability_label(name)}


def requirements(spec: JobSpec) -> tuple[Constraint, ...]:
    """Return a spec's explicit constraints, and the constraints that its options imply."""
    implied = affinity_constraints(spec)
    if spec.gang is not None:
        implied += topology_constraints(spec.gang) + component_constraints(spec) + shape_constraints(spec)
    if spec.has_image:
        implied = (_HAS_CONTAINERS, *implied)
        if _uses_gpus(spec):
            implied = (*implied, _HAS_CDI_SPEC)
    shares_network = spec.network == networking.SHARED
    host_needs = tuple(user.needs(spec.user, spec.script, spec.image, spec.network))
    published = spec.service.publish if spec.service is not None else ()
    needs_features = shares_network or host_needs or published
    if not needs_features and (spec.limits, spec.files, spec.security, spec.networking, spec.life) == _PLAIN:
        return spec.constraints + implied
    requested = dict.fromkeys(need for field, default, need in _BY_OPTION if field(spec) != default)
    needed_grants = (
        *files.needs(spec.files),
        *security.needs(spec.security),
        *networking.needs(spec.networking, published),
        *host_needs,
    )
    if shares_network:
        needed_grants += (("network", networking.SHARED),)
    if spec.life.health is not None:
        needed_grants += tuple(health.needs(spec.life.health))
    maxima = {"mtu": spec.networking.mtu, DISK: spec.files.free_bytes}
    maximum_constraints = (
        Constraint(f"{MAXIMUM}{name}", Operator.WITHIN, (str(requested),))
        for name, requested in maxima.items()
        if requested
    )
    feature_constraints = (_has(label, name) for label, name in (*requested, *needed_grants))
    if spec.script is not None and not spec.image and spec.user is None:
        feature_constraints = (
            _ANY_SCRIPTS if constraint == _SCRIPTS else constraint for constraint in feature_constraints
        )
    return (
        *spec.constraints,
        *_limit_constraints(spec.limits),
        *feature_constraints,
        *maximum_constraints,
        *((_SHARES_HOMES,) if needs_shared_homes(spec) else ()),
        *implied,
    )


def _uses_gpus(spec: JobSpec) -> bool:
    gang = spec.gang
    if gang is not None and (gang.gpus or any(GPU in component.extra for component in gang.components)):
        return True
    return bool(spec.request.get(GPU)) or spec.has_gpu_part or has_all_gpus(spec)


def with_exclusive_cores(request: Resources, limits: Limits) -> Resources:
    """Return the request with the exclusive cores of `limits` added as an extra resource."""
    if not (request.extra or limits.exclusive_cores):
        return request
    extra = {name: count for name, count in request.extra if name != EXCLUSIVE_CORES}
    if limits.exclusive_cores:
        extra[EXCLUSIVE_CORES] = limits.exclusive_cores
    return Resources(request.cpu_milli, request.memory_bytes, tuple(sorted(extra.items())))


_HAS_CONTAINERS = Constraint(RUNTIME, Operator.NOT_IN, (PLAIN_PROCESSES,))
_HAS_CDI_SPEC = Constraint(NO_CDI_SPEC, Operator.ABSENT, ())
_SHARES_HOMES = Constraint(HOMES_DIFFER, Operator.ABSENT, ())
_SCRIPTS = Constraint(user.HOST, Operator.HAS, (user.SCRIPTS,))
_ANY_SCRIPTS = Constraint(
    user.HOST, Operator.HAS, (user.SCRIPTS,), others=(Constraint(user.HOST, Operator.HAS, (user.PLAIN_SCRIPTS,)),)
)
"""The requirement of a script that needs neither an image nor a host account."""
_DEFAULT_SPEC = JobSpec(name="", argv=(), request=Resources())
_PLAIN = (Limits(), files.Files(), security.Security(), networking.Networking(), _DEFAULT_SPEC.life)
_BY_OPTION = tuple(
    (attrgetter(option.field), attrgetter(option.field)(_DEFAULT_SPEC), option.needs)
    for option in OPTIONS
    if option.needs
)
"""The (getter, default, required feature) of each field that needs node support when it is not at its default."""


def _limit_constraints(limits: Limits) -> Iterator[Constraint]:
    if any(not disk.disk for disk in limits.disks):
        yield _has(LIMITS, DISK)
    yield from (_has(LIMITS, f"hugetlb-{pages.page}") for pages in limits.huge_pages)
    yield from (_has(DISKS, disk.disk) for disk in limits.disks if disk.disk)
    yield from (_has(DEVICES, name) for name in limits.devices)
    yield from _maxima(limits)


def _maxima(limits: Limits) -> Iterator[Constraint]:
    if limits.swap_bytes:
        yield Constraint(f"{MAXIMUM}swap", Operator.WITHIN, (str(limits.swap_bytes),))
    for name, listed in ((CORE, limits.cores), (MEMORY_NODE, limits.memory_nodes)):
        if listed:
            highest_number = max(parse_cpu_list(listed), default=0)
            yield Constraint(f"{MAXIMUM}{name}", Operator.WITHIN, (str(highest_number),))
    for rlimit in limits.rlimits:
        ceiling = _UNLIMITED_VALUE if rlimit.ceiling == UNLIMITED else str(rlimit.ceiling)
        yield Constraint(f"{MAXIMUM}{rlimit_maximum(rlimit.name)}", Operator.WITHIN, (ceiling,))


def rlimit_maximum(name: str) -> str:
    """Return the name of the maximum for a resource limit. `core` is taken by the highest core number."""
    return "core-file" if name == CORE else name


@lru_cache(maxsize=1024)  # Every pending job holds several of these.
def _has(label: str, value: str) -> Constraint:
    return Constraint(label, Operator.HAS, (value,))


def _describe_missing_grant(label: str, value: str) -> str:
    text = f"{MISSING_GRANTS[label]} {value}"
    if label in ("volumes", "volumes-writable") and value == HOMES:
        text += f" (an administrator defines it with `fofoca settings set host-volume/{HOMES} path=DIR options=rw`)"
    elif label == "volumes-writable" and value != PERSONAL_VOLUMES_ROOT:
        text += " (to create it, submit again after `fofoca settings set volumes/all size_max=100G`)"
    return text


def describe_unmet(constraint: Constraint, labels: Mapping[str, str]) -> str:
    """Like `describe_missing`, but prefer the reason that the node with these labels reports."""
    advice = "see `fofoca events --kind volume`"
    if constraint == _SHARES_HOMES:
        return f"the volume {HOMES} is not shared: {labels.get(HOMES_DIFFERENCE, advice)}"
    if constraint.operator is Operator.HAS and constraint.label in ("volumes", "volumes-writable"):
        (name,) = constraint.values
        if name in labels.get(UNAVAILABLE_LABEL, "").split(","):
            return f"the volume {name} is unavailable: {labels.get(volume_error_label(name), advice)}"
        if name in labels.get("volumes", "").split(","):
            return f"no writable volume {name} (it is a read-only host volume, so add :ro)"
    return describe_missing(constraint)


def describe_missing(constraint: Constraint) -> str:
    """Describe why a node does not satisfy a constraint."""
    if constraint.label == affinity.RUNNING_TAGS:
        return affinity.describe_affinity(constraint)
    if constraint.others:
        alternatives = constraint.alternatives[:1] if constraint == _ANY_SCRIPTS else constraint.alternatives
        return " or ".join(map(describe_missing, alternatives))
    value = ",".join(constraint.values)
    match constraint.operator:
        case Operator.HAS if constraint.label == LIMITS:
            return MISSING_LIMITS.get(value) or f"no {value.replace('hugetlb-', 'hugetlb controller with pages of ')}"
        case Operator.HAS if constraint.label in MISSING_GRANTS:
            return _describe_missing_grant(constraint.label, value)
        case Operator.HAS:
            return f"no {constraint.label.removesuffix('s')} named {value}"
        case Operator.EXISTS:
            return f"no label {constraint.label}"
        case Operator.ABSENT if constraint != _HAS_CDI_SPEC:
            return f"the label {constraint.label} is present"
        case Operator.EVEN:
            return f"spreading over {constraint.label} requires the next task on {value}"
        case Operator.WITHIN if constraint.label in (MAXIMUM + CORE, MAXIMUM + MEMORY_NODE):
            return f"no {constraint.label.removeprefix(MAXIMUM).replace('-', ' ')} {value}"
        case Operator.WITHIN if constraint.label == MAXIMUM + DISK:
            return f"disk smaller than {int(value) / (1 << 30):.3g} GiB"
        case Operator.WITHIN:
            requested = "unlimited" if value == _UNLIMITED_VALUE else value
            return f"the maximum {constraint.label.removeprefix(MAXIMUM)} is below the request ({requested})"
    return _describe_condition(constraint)


def _describe_condition(constraint: Constraint) -> str:
    if constraint == _HAS_CONTAINERS:
        return "no containers, which an image needs"
    if constraint == _HAS_CDI_SPEC:
        return "no CDI spec, which an image needs for GPUs (omit the image, or run `fofoca node check` on the node)"
    if volumes := pinned_volumes(constraint):
        names = ", ".join(f'"{name}"' for name in volumes)
        subject = f"volumes {names} are" if len(volumes) > 1 else f"volume {names} is"
        return f"the {subject} on {constraint.values[0]}"
    return f"the constraint {format_constraint(constraint)} is not satisfied"
