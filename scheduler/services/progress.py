"""The controller's record of a rollout, and the facts about a service that decide its next step."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from scheduler.core.rollout import (
    FAILURES_MAX,
    RolloutInstance,
    are_on_distinct_nodes,
)
from scheduler.home.jobs import Job
from scheduler.model.service import Service
from scheduler.model.system_container import POWEROFF_EXIT_CODE
from scheduler.services.instance_spec import (
    share_files,
)


@dataclass(slots=True)
class ServiceProgress:
    """This node's record of a service's rollout."""

    version: int = 0
    ready_peak: int = 0
    """The highest number of instances that could serve at once since `version` became the desired one."""
    reached: int = 0
    """The highest number of ready instances of `version`. `reached_s` is when it was reached."""
    reached_s: float = 0.0
    placed_peak: int = 0
    """The highest number of instances that were placed at once, capped at the desired number."""
    vacated_nodes: list[str] = field(default_factory=list)
    """Nodes whose instance was stopped so that a new instance can take over its files."""
    jobs: dict[int, None] = field(default_factory=dict)
    """The instances whose home is this node."""
    failures: dict[int, int] = field(default_factory=dict)
    """The failures of finished jobs, by version."""
    finished: dict[int, str] = field(default_factory=dict)
    """The jobs that stay stopped and still count as replicas, each with its failure or ""."""
    failure_reason: str = ""
    pause_until_s: float = 0.0
    activity: str = ""
    """The current activity, as shown to users."""
    reported_activity: str = ""
    revision: int = 0
    """A counter that increases whenever the status changes."""


def record_exit(service: Service | None, progress: ServiceProgress, job: int, version: int, failure: str) -> None:
    """Record the final exit of an instance. A failure during a deployment counts against that deployment."""
    deployed = None
    if service is not None and version == service.version == service.proven and not service.may_roll_back:
        deployed = service.spec_of(version)
    if not failure:
        progress.finished[job] = ""
    elif deployed is not None and deployed.deploy.no_restart:
        progress.finished[job] = f"instance {job} failed and will not be restarted: {failure}"
    else:
        progress.failures[version] = progress.failures.get(version, 0) + FAILURES_MAX
        progress.failure_reason = failure


def replicas_now(service: Service, *, in_place: bool) -> int:
    """Return the number of instances to aim for in the next step of a rollout.

    A user volume is on one node. Further instances can start there only after the old one has released the volume.
    """
    spec = service.spec_of(service.version)
    if spec is None:
        return 0
    if in_place and spec.files.personal_volumes:
        return min(service.replicas, 1)
    return service.replicas


def has_powered_off(job: Job) -> bool:
    """Return whether a system container has exited because of `poweroff`."""
    result = job.last_failure.result if job.last_failure is not None else None
    return result is not None and result.exit_code == POWEROFF_EXIT_CODE and bool(job.spec.files.root_volume)


def stops_first(service: Service, instances: Sequence[RolloutInstance]) -> bool:
    """Return whether a rollout involves a version that must never run beside its replacement, as in a rollback."""
    specs = [service.spec_of(version) for version in {service.version, *(instance.version for instance in instances)}]
    return len(specs) > 1 and any(spec is not None and spec.deploy.stop_first for spec in specs)


def conflicting_versions(service: Service, instances: Sequence[RolloutInstance]) -> set[int]:
    """Return the versions that must not share a node with the desired version, because they write to the same files."""
    spec = service.spec_of(service.version)
    # Instances that share a node already share their files. That no longer applies once only one instance is wanted.
    if spec is None or (service.replicas > 1 and not are_on_distinct_nodes(instances)):
        return set()
    other_versions = {instance.version for instance in instances if instance.version != service.version}
    return {version for version in other_versions if share_files(spec, service.spec_of(version))}
