"""The data types of services: the definition, its versions and its instances.

An instance is a job with one task (see `JobSpec.service`). The definition is replicated to every node and does not list
the instances. Each node reports the instances that it runs.
"""

import enum
import re
from typing import Annotated

import msgspec
from msgspec.structs import replace

from scheduler.model.condition import HealthState
from scheduler.model.job import JobKind, JobSpec, State
from scheduler.model.job_warning import WarningText
from scheduler.model.spec.deploy import Deploy
from scheduler.model.spec.life import Restart
from scheduler.model.spec.networking import HOST_NETWORK, PORTS_MAX
from scheduler.model.spec.part import require
from scheduler.model.spec.placement import RULES_MAX
from scheduler.model.task import AllocationId

REPLICAS_MAX = 1_000
VERSION_HISTORY_MAX = 3
INSTANCES_MAX = 1_000
"""The maximum number of instances of one service on one node."""
IMPLICIT_RULES = 2
"""The number of labels, and of placement rules of each kind, that Fofoca adds to those of a service."""
_NAME = re.compile(r"[a-z]([a-z0-9-]{0,61}[a-z0-9])?")
_RESERVED_NAME = re.compile(r"job-?[0-9].*|task-[0-9].*|rank-[0-9].*")
"""Names that would collide with the DNS names of tasks."""


class ServiceVersion(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """One version of a service."""

    number: int
    spec: JobSpec
    """The spec that the instances run. Its published ports are opened on every node."""
    well: bool = False
    """Whether the version has been healthy, unless it has since failed during its monitoring."""
    ran_alone: bool = False
    """Whether the service had at most one instance when another version replaced this one."""
    on_trial: bool = False
    """Whether the version has been healthy, but has not passed its monitoring period."""


class Service(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The replicated definition of a service."""

    owner: str
    name: str
    born: int
    """The creation time in milliseconds. It distinguishes the service from an earlier one with the same name."""
    keeper: str
    """The controller node, which starts and stops the instances."""
    versions: tuple[ServiceVersion, ...]
    version: int
    """The desired version, or 0 if the first version failed."""
    proven: int = 0
    """The latest version whose instances were all healthy. It is not proved while it is `on_trial`."""
    replicas: int = 1
    at_once: int = 1
    failed: int = 0
    """The latest version whose rollout failed."""
    why: str = ""
    """The reason why that rollout failed."""
    address_step: int = 0
    """How many candidate addresses the service skipped because older services had them."""
    fallback_replicas: int | None = None
    """The most instances that run if the current rollout fails. Others of `fallback` are forbidden or have finished."""
    stopped_replicas: int = 0
    """The number of instances before a user stopped the service, or 0 if it is not stopped."""
    final_failure: str = ""
    """The failure of an instance that `no_restart` left stopped. The next change by a user clears it."""
    finished_jobs: tuple[int, ...] = ()
    """The latest instances that have been subtracted from `replicas`, so that no controller subtracts them again."""
    request_keys: tuple[str, ...] = ()
    """The idempotency keys of the latest restarts and rollbacks, so that no controller repeats them."""
    memory_peak_bytes: int = 0
    """The most memory that an instance used before an eviction, or 0. New instances are placed by it."""
    proved_earlier: int = 0
    """The last proved version while `proven` is on trial, or 0."""
    update_failure: str = ""
    """Why the desired version has failed, if it was not rolled back and has not been proved since."""

    @property
    def key(self) -> str:
        return service_key(self.owner, self.name)

    def spec_of(self, number: int) -> JobSpec | None:
        """Return the spec of a version, or None if the version is no longer stored."""
        for version in self.versions:
            if version.number == number:
                return version.spec
        return None

    @property
    def deploy(self) -> Deploy:
        """The service options of the desired version."""
        spec = self.spec_of(self.version)
        return spec.deploy if spec is not None else Deploy()

    @property
    def awaits_proof(self) -> bool:
        """Whether a deployment of the desired version lasts until that version is proved."""
        return self.deploy.awaits_proof

    @property
    def has_trial(self) -> bool:
        """Whether the version `proven` has not passed its monitoring period yet."""
        return any(version.on_trial for version in self.versions if version.number == self.proven)

    @property
    def last_proved(self) -> int:
        """The latest version that has passed its monitoring period, or 0."""
        return self.proved_earlier if self.has_trial else self.proven

    @property
    def most_trusted(self) -> int:
        """The last proved version other than the desired one. Without one, it is the latest healthy version, or 0."""
        healthy = sorted((version.number for version in self.versions if version.well), reverse=True)
        latest = self.proven if self.proven in healthy else 0
        candidates = (self.last_proved, latest, *healthy, self.proven)
        return next((number for number in candidates if number not in (0, self.version)), 0)

    @property
    def fallback(self) -> int:
        """The target of an automatic rollback, or 0."""
        # A restart repeats a spec under a new number, and its instances need not be replaced.
        is_repeated = self.proven != self.version and self.spec_of(self.proven) == self.spec_of(self.most_trusted)
        return self.proven if is_repeated else self.most_trusted

    @property
    def may_roll_back(self) -> bool:
        """Whether a failure of the desired version would now cause an automatic rollback."""
        if self.version != self.proven:
            return self.deploy.rolls_back
        return self.has_trial and self.awaits_proof and self.deploy.rolls_back and bool(self.fallback)

    @property
    def previous(self) -> int:
        """The target of a user's rollback: the latest earlier version that was healthy and has another spec, or 0."""
        spec = self.spec_of(self.version)
        candidates = (
            version
            for version in self.versions
            if version.well and version.number < self.version and version.spec != spec
        )
        return max((version.number for version in candidates), default=0)

    def with_proven_version(self, number: int) -> Service:
        """Return the service with a version marked as healthy, which makes that version a rollback target.

        The failure of an earlier version is then no longer reported.
        """
        is_proved = any(version.well and not version.on_trial for version in self.versions if version.number == number)
        service = self._with_outcome(number, well=True, on_trial=not is_proved)
        service = replace(service, proven=number, proved_earlier=0 if is_proved else self.last_proved)
        if is_proved:
            service = replace(service, fallback_replicas=None)
        if number > self.failed:
            return replace(service, failed=0, why="")
        return service

    def with_passed_trial(self) -> Service:
        """Return the service after `proven` has passed its monitoring period."""
        service = replace(self._with_outcome(self.proven, well=True, on_trial=False), proved_earlier=0)
        if self.version != self.proven:
            return service
        return replace(service, fallback_replicas=None, update_failure="")

    def with_failed_trial(self) -> Service:
        """Return the service after an instance of `proven` has failed during its monitoring period."""
        return self._with_outcome(self.proven, well=False, on_trial=True)

    def _with_outcome(self, number: int, *, well: bool, on_trial: bool) -> Service:
        versions = (
            replace(version, well=well, on_trial=on_trial) if version.number == number else version
            for version in self.versions
        )
        return replace(self, versions=tuple(versions))


class ServiceEntry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A service's entry in the replicated map (see scheduler/core/versioned_map.py)."""

    name: str
    version: int
    author: int
    value: Service | None
    forget_unix_s: float = 0.0


class InstanceState(enum.StrEnum):
    """The readiness of a service instance to receive requests."""

    STARTING = "starting"
    READY = "ready"
    LEAVING = "leaving"


class ServedPort(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The route from a service's published port to one instance.

    Other nodes reach the instance at `address` and `target_port`.
    """

    protocol: str
    port: int
    """The port that is published on every node."""
    address: str
    target_port: int
    container_port: int
    local: bool = False
    """Whether only the instance's own node forwards connections to it."""
    loopback: bool = False


class Instance(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A service instance as reported by its node."""

    id: AllocationId
    home: str
    born: int
    version: int
    state: InstanceState
    addresses: tuple[str, ...] = ()
    ports: tuple[ServedPort, ...] = ()
    open: bool = False
    """Whether other users' tasks may connect to the instance."""
    why: str = ""
    checked: bool = False
    """Whether the instance is ready because it passed a health check, rather than just because it is running."""
    reported: HealthState = HealthState.NONE
    """The result of a report-only health check, or HEALTHY for a healthy instance that is paused.

    Without any check, it is STARTING until the command has run for a short time.
    """

    @property
    def is_healthy(self) -> bool:
        """Whether the instance is ready and has completed its startup."""
        return self.state is InstanceState.READY and self.reported is not HealthState.STARTING

    @property
    def is_reserve(self) -> bool:
        """Whether the instance is paused or fails a report-only check. It receives connections if none is ready."""
        return self.state is InstanceState.STARTING and self.reported in (HealthState.HEALTHY, HealthState.UNHEALTHY)


class FinalExit(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The exit of an instance that must stay stopped, as reported by its node."""

    id: AllocationId
    born: int
    version: int
    failure: str = ""
    """Why the instance failed, or "" if it succeeded or was powered off."""


class InstanceView(msgspec.Struct, frozen=True, gc=False):
    """A service instance as it is shown to users."""

    job: int
    index: int
    node: str
    state: State
    version: int
    ready: bool = False
    addresses: tuple[str, ...] = ()
    why: str = ""
    action: str = ""
    """In a dry run, the planned action for the instance."""
    unhealthy: bool = False
    """Whether the instance failed its health checks but keeps running."""
    paused: bool = False


class ServiceState(enum.StrEnum):
    """The overall state of a service. FAILED means that its first version never became healthy."""

    HEALTHY = "healthy"
    UPDATING = "updating"
    DEGRADED = "degraded"
    FAILED = "failed"


class ServiceView(msgspec.Struct, frozen=True, gc=False):
    """A service as it is shown to users."""

    service: Service
    state: ServiceState
    instances: tuple[InstanceView, ...]
    leaving: int = 0
    doing: str = ""
    """The controller's current step, and the condition that it is waiting for."""
    revision: int = 0
    starts: int = 0
    """In a dry run, the number of additional instances that would start."""
    changes: tuple[str, ...] = ()
    """In a dry run, the fields that would change."""
    warnings: tuple[WarningText, ...] = ()
    """Warnings about possibly unintended parts of the deployed spec."""
    would_fail: str = ""
    """In a dry run, the reason why the deployment would fail, or "" if none is known."""
    unconfirmed: int = 0
    """The number of instances on failed nodes that still get the requests, because no other instance has started."""


Instances = Annotated[tuple[Instance, ...], msgspec.Meta(max_length=INSTANCES_MAX)]


def service_key(owner: str, name: str) -> str:
    return f"{owner}/{name}"


def is_service_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None and _RESERVED_NAME.fullmatch(name) is None


def check_service(name: str, spec: JobSpec, replicas: int, at_once: int) -> None:
    """Raise InvalidSpec for the first value that a service cannot have. The spec is also validated like any job's."""
    valid = is_service_name(name)
    require(
        valid,
        "name",
        name,
        "Use 1 to 63 lowercase letters, digits or hyphens. Start with a letter and do not end with a hyphen. "
        "Task names such as job1, task-1 and rank-1 are reserved.",
    )
    require(0 <= replicas <= REPLICAS_MAX, "replicas", replicas, f"Use a number from 0 to {REPLICAS_MAX}.")
    require(1 <= at_once <= REPLICAS_MAX, "at_once", at_once, f"Use a number from 1 to {REPLICAS_MAX}.")
    require(spec.kind is JobKind.SERVICE, "kind", spec.kind.value, "Use 'service', or omit the kind.")
    require(spec.array is None, "array", "given", "A service cannot be an array. Set the number of replicas instead.")
    require(
        spec.gang is None,
        "gang",
        "given",
        "A service cannot be a gang, because its instances start independently. Set the number of replicas instead.",
    )
    has_no_script = spec.script is None or not (spec.script.text or spec.script.has_files)
    require(
        has_no_script,
        "script",
        "given",
        "A service cannot have a batch script or input and output files. "
        "Use a command, or an image with a default command.",
    )
    check_no_time_limit(spec)
    require(
        spec.on_lost.may_resume,
        "on_lost",
        spec.on_lost.value,
        "A service is always requeued. Use 'auto' or 'requeue'.",
    )
    require(
        spec.life.restart is Restart.ALWAYS,
        "life.restart",
        spec.life.restart.value,
        "For a service, use --may-complete or --no-restart instead.",
    )
    for field in ("labels", "apart", "prefer_apart"):
        maximum = RULES_MAX - IMPLICIT_RULES
        count = len(getattr(spec.placement, field))
        require(
            count <= maximum,
            f"placement.{field}",
            count,
            f"A service can have at most {maximum} entries, because Fofoca adds some of its own.",
        )
    publish = spec.networking.publish
    require(
        not publish or spec.network != HOST_NETWORK,
        "network",
        spec.network,
        "A service on the host network cannot use --publish. Use the bridge network.",
    )
    is_reachable = not spec.deploy.ingress or spec.network not in (HOST_NETWORK, "none")
    require(is_reachable, "network", spec.network, "A service with --ingress needs the bridge network.")
    ports = [(port.protocol, port.host_port) for port in publish]
    valid = len(set(ports)) == len(ports) <= PORTS_MAX
    require(
        valid, "networking.publish", len(ports), f"Publish at most {PORTS_MAX} ports, and use each host port only once."
    )


def check_no_time_limit(spec: JobSpec) -> None:
    require(spec.time_limit_s is None, "time_limit_s", spec.time_limit_s, "A service cannot have a time limit.")
