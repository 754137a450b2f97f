"""The types of services: a name, versions of a job's spec, the number of instances, the keeper, and the instances.

An instance is a job of one task (`JobSpec.service`). The definition is the same on every node and says nothing of them:
those are known from the nodes that run them.
"""

from __future__ import annotations

import enum
import re
from typing import Annotated

import msgspec
from msgspec.structs import replace

from scheduler.model.condition import HealthState
from scheduler.model.job import JobKind, JobSpec, OnLost, State
from scheduler.model.spec.life import Restart
from scheduler.model.spec.networking import HOST_NETWORK, PORTS_MAX
from scheduler.model.spec.part import require
from scheduler.model.spec.placement import RULES_MAX
from scheduler.model.task import AllocationId

REPLICAS_MAX = 1_000
VERSION_HISTORY_MAX = 3
INSTANCES_MAX = 1_000
"""The most instances of one service on one node."""
IMPLICIT_RULES = 2
"""So many labels, and rules of a kind, are added to what a service says of its placement."""
_NAME = re.compile(r"[a-z]([a-z0-9-]{0,61}[a-z0-9])?")
_RESERVED_NAME = re.compile(r"job-?[0-9].*|task-[0-9].*|rank-[0-9].*")
"""First words of tasks' own names."""


class ServiceVersion(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """One version: what its instances run. In `spec` published ports are those of every node. `well`: it was once."""

    number: int
    spec: JobSpec
    well: bool = False


class Service(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A service. `version` is the one that should run (0: none, the first one failed); `proven` the last that was
    healthy with all its instances; `failed` the last that was given up, and `why`.

    `born`: when it was made, in milliseconds: one that is made anew under an old name is another.
    """

    owner: str
    name: str
    born: int
    keeper: str
    versions: tuple[ServiceVersion, ...]
    version: int
    proven: int = 0
    replicas: int = 1
    at_once: int = 1
    failed: int = 0
    why: str = ""
    address_step: int = 0
    """How many candidate addresses the service skipped because older services had them. Releases without this field
    ignore it."""

    @property
    def key(self) -> str:
        return service_key(self.owner, self.name)

    def spec_of(self, number: int) -> JobSpec | None:
        """Return what a version runs; None for one that is not kept."""
        return next((each.spec for each in self.versions if each.number == number), None)

    @property
    def previous(self) -> int:
        """The version before the present one that ran something else, was well and is still kept; 0 without one."""
        spec = self.spec_of(self.version)
        others = (each for each in self.versions if each.well and each.number < self.version and each.spec != spec)
        return max((each.number for each in others), default=0)

    def with_proven_version(self, number: int) -> Service:
        """Return the service with a version that was well, to be gone back to."""
        versions = tuple(replace(each, well=each.well or each.number == number) for each in self.versions)
        return replace(self, versions=versions, proven=number)


class ServiceEntry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A service as all nodes keep it, by its key; see scheduler/core/versioned_map.py."""

    name: str
    version: int
    author: int
    value: Service | None
    forget_unix_s: float = 0.0


class InstanceState(enum.StrEnum):
    """Whether a container of a service can take requests."""

    STARTING = "starting"
    READY = "ready"
    LEAVING = "leaving"


class ServedPort(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Where a published port of a service leads: `port` is that of every node, `own` that of the container.

    Other nodes reach it at `address` and the port `at`, but lead nobody there if it is `local`.
    """

    protocol: str
    port: int
    address: str
    target_port: int
    container_port: int
    local: bool = False


class Instance(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A container of a service as its node tells of it. `open`: tasks of other users may reach it, too.

    `checked`: it is ready by a check of its health, and not just because it runs. `reported`: how it is by a check
    that ends nothing; without any check STARTING, until its node has seen its command last for a moment.
    """

    id: AllocationId
    home: str
    born: int
    version: int
    state: InstanceState
    addresses: tuple[str, ...] = ()
    ports: tuple[ServedPort, ...] = ()
    open: bool = False
    why: str = ""
    checked: bool = False
    reported: HealthState = HealthState.NONE

    @property
    def is_healthy(self) -> bool:
        """Whether it takes requests, and its node has no doubt of it."""
        return self.state is InstanceState.READY and self.reported is not HealthState.STARTING


class InstanceView(msgspec.Struct, frozen=True, gc=False):
    """An instance as users see it: a task, and whether it serves. `action`: what a plan has for it.

    `unhealthy`: it has failed its checks, and runs on.
    """

    job: int
    index: int
    node: str
    state: State
    version: int
    ready: bool = False
    addresses: tuple[str, ...] = ()
    why: str = ""
    action: str = ""
    unhealthy: bool = False


class ServiceState(enum.StrEnum):
    """How a service is; FAILED: its first version was never well."""

    HEALTHY = "healthy"
    UPDATING = "updating"
    DEGRADED = "degraded"
    FAILED = "failed"


class ServiceView(msgspec.Struct, frozen=True, gc=False):
    """A service as users see it. `doing`: what its keeper does now, and what it waits for.

    `starts`: of a plan, how many instances it would start besides; `changes`: the fields that it would change.
    `warnings`: of what was just deployed, what its owner may not have meant.
    """

    service: Service
    state: ServiceState
    instances: tuple[InstanceView, ...]
    leaving: int = 0
    doing: str = ""
    revision: int = 0
    starts: int = 0
    changes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


Instances = Annotated[tuple[Instance, ...], msgspec.Meta(max_length=INSTANCES_MAX)]


def service_key(owner: str, name: str) -> str:
    return f"{owner}/{name}"


def is_service_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None and _RESERVED_NAME.fullmatch(name) is None


def check_service(name: str, spec: JobSpec, replicas: int, at_once: int) -> None:
    """Raise InvalidSpec for the first thing that no service can have; the spec itself is checked like any job's."""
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
    plain = spec.script is None or not (spec.script.text or spec.script.has_files)
    require(
        plain,
        "script",
        "given",
        "A service cannot have a batch script or input and output files. "
        "Use a command, or an image with a default command.",
    )
    require(spec.time_limit_s is None, "time_limit_s", spec.time_limit_s, "A service cannot have a time limit.")
    require(
        spec.on_lost is OnLost.REQUEUE,
        "on_lost",
        spec.on_lost.value,
        "A service is always requeued. Use 'requeue', or omit the option.",
    )
    require(
        spec.life.restart is Restart.ALWAYS,
        "life.restart",
        spec.life.restart.value,
        "A service is always restarted. Use 'always', or omit the option.",
    )
    for field in ("labels", "apart", "prefer_apart"):
        maximum, count = RULES_MAX - IMPLICIT_RULES, len(getattr(spec.placement, field))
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
    ports = [(each.protocol, each.host_port) for each in publish]
    valid = len(set(ports)) == len(ports) <= PORTS_MAX
    require(
        valid, "networking.publish", len(ports), f"Publish at most {PORTS_MAX} ports, and use each host port only once."
    )
