"""Determine which workloads depend on an image, an archive, a job's artifacts, a volume or an encrypted secret.

`workloads` lists every job specification that a node stores. All code that deletes or replaces such data starts from
that list, so a new kind of workload must be added only there and in `reencryption.py`. Dependencies are derived on
demand, which needs no reference counts that a crash could leave wrong.
"""

import enum
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from scheduler.components import Components
from scheduler.home.checkpoints import needed_checkpoints
from scheduler.model.job import JobSpec

SERVICE = "service"
CONTAINER = "container"
SERVICE_KINDS = (SERVICE, CONTAINER)
"""The `kind` of a service without a root volume, and with one."""


class DataKind(enum.StrEnum):
    """A kind of data that workloads depend on. `identifiers` defines how each is identified."""

    IMAGE = "image"
    UPLOAD = "upload"
    INPUT = "input"
    VOLUME = "volume"


class Workload(NamedTuple):
    """A job specification that may run now or later."""

    kind: str
    name: str
    owner: str
    spec: JobSpec
    is_controlled_here: bool = True
    """False for a replica of another node's service or schedule, and for a task, which belongs to its job."""
    is_finished: bool = False
    checkpoints: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        """The workload's name in messages, such as "service ana/web"."""
        return f"{self.kind} {self.name}"


def workloads(
    parts: Components, *, finished: bool = False, is_relevant: Callable[[JobSpec], bool] | None = None
) -> Iterator[Workload]:
    """Yield this node's jobs, tasks and sites, and the cluster's schedules and stored versions of services.

    Finished jobs, which can be rerun, are included only if `finished` is true. `is_relevant` selects the jobs by
    their specs, which is several times faster for a long queue than filtering the result.
    """
    for service in parts.services.definitions.all():
        for version in service.versions:
            kind = CONTAINER if version.spec.files.root_volume else SERVICE
            yield Workload(
                kind, service.key, service.owner, version.spec, is_controlled_here=service.keeper == parts.node
            )
    for schedule in parts.schedules.definitions.all():
        yield Workload(
            "schedule", schedule.key, schedule.owner, schedule.spec, is_controlled_here=schedule.keeper == parts.node
        )
    for site in map(parts.sites.site, parts.sites.site_keys()):
        yield Workload("site", site.key, site.owner, site.spec)
    for job in parts.home.jobs.values():
        if is_relevant is not None and not is_relevant(job.spec):
            continue
        if finished or not job.finished:
            checkpoints = needed_checkpoints(job)
            yield Workload("job", str(job.id), job.owner, job.spec, is_finished=job.finished, checkpoints=checkpoints)
    for occupant in parts.executor.occupants():
        task = occupant.allocation
        yield Workload("job", str(task.id.job), task.owner, task.spec, is_controlled_here=False)


def identifiers(workload: Workload, kind: DataKind) -> list[str]:
    """Return the data of one kind that a workload needs.

    An image is identified by its digest, or by the registry's digest if it was pulled. An upload is OWNER/DIGEST, and
    an input is OWNER/JOB, which stands for the artifacts of that job. A user volume is OWNER/NAME.
    """
    spec = workload.spec
    if kind is DataKind.IMAGE:
        return [image.rpartition("@")[2] for image in spec.image_digest.split(";") if image]
    if kind is DataKind.VOLUME:
        is_instance = workload.kind == "job" and spec.service is not None  # its service is listed instead
        if is_instance:
            return []
        return [f"{workload.owner}/{volume}" for volume in spec.files.personal_volumes]
    if kind is DataKind.UPLOAD:
        names = (*spec.files.archives, *workload.checkpoints)
    else:
        own = (job_input for subset in spec.files.subsets for job_input in subset.inputs)
        names = tuple(str(job_input.job) for job_input in (*spec.files.inputs, *own))
    return [f"{workload.owner}/{name}" for name in names]


def dependents(among: Iterable[Workload], kind: DataKind) -> dict[str, list[str]]:
    """Return the labels of the workloads that need each piece of data of one kind, by its identifier."""
    labels: dict[str, dict[str, None]] = {}
    for workload in among:
        for identifier in identifiers(workload, kind):
            labels.setdefault(identifier, {})[workload.label] = None
    return {identifier: list(workload_labels) for identifier, workload_labels in labels.items()}
