"""Find the work that the drain or the removal of a host endangers."""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from scheduler.components import Components
from scheduler.home.jobs import Job
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.service import service_key
from scheduler.model.site import is_site_job
from scheduler.model.task import Allocation
from scheduler.queries.forecast import find_stranded


class DrainedServices(NamedTuple):
    """The services that a drain leaves without an instance, and the others with instances that stop and wait."""

    stopped: list[str]
    reduced: list[str]


def stopped_by_drain(parts: Components, now: float, hosts: Collection[str], *, moves_volumes: bool) -> DrainedServices:
    """Return the local services whose instances cannot all move if `hosts` are drained.

    A site is omitted, because it runs until another node can take it. With `moves_volumes`, so are the services with
    user volumes, which stop only until their volumes have moved.
    """
    live = (occupant.allocation for occupant in parts.executor.occupants() if occupant.live)
    tasks = [task for task in live if task.spec.kind is JobKind.SERVICE and not is_site_job(task.spec)]
    if moves_volumes:
        tasks = [task for task in tasks if not task.spec.files.personal_volumes]
    stranded = find_stranded(tasks, parts.view, parts.job_policy, now, hosts)
    movable = Counter(map(_key, tasks)) - Counter(map(_key, stranded))

    def stays(node: str) -> bool:
        known = parts.view.get(node)
        return node not in hosts and not (known and known.report and known.report.draining)

    def runs_elsewhere(key: str) -> bool:
        return any(instance.is_healthy and stays(node) for node, instance in parts.services.table.of_service(key))

    stopped = {key for key in set(map(_key, stranded)) if key not in movable and not runs_elsewhere(key)}
    waiting = {_key(task) for task in stranded if not task.spec.deploy.is_global}
    return DrainedServices(sorted(stopped), sorted(waiting - stopped))


def _key(task: Allocation) -> str:
    return service_key(task.owner, (task.spec.service or task.spec).name)


def writers_on(parts: Components, host: str) -> list[str]:
    """Return the labels of this home's jobs whose sole writers may still run on a host."""
    jobs = (job for job in parts.home.jobs.values() if job.spec.is_sole_writer and host in _nodes_in_use(job))
    return list(dict.fromkeys(writer_label(job.id, job.owner, job.spec) for job in jobs))


def writer_label(job: object, owner: str, spec: JobSpec) -> str:
    """Return the name of a job in messages. An instance has that of its service."""
    return f"job {job}" if spec.service is None else f"service {service_key(owner, spec.service.name)}"


def _nodes_in_use(job: Job) -> Iterable[str]:
    yield from (job.tasks[index].node for index in (*job.live, *(job.stopping or ())))
    yield from (job.tasks[index].previous[-1].node for index in job.missing or ())
    yield from (bound.node for bound in job.ranges.values())
