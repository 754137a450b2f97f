"""Look up the archives that a home's jobs have produced, and those that they still need."""

from __future__ import annotations

from collections.abc import Iterator

from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.model.errors import OperationNotAllowed, UnknownJob
from scheduler.model.spec.transfers import Input


def artifacts_of(jobs: JobTable, owner: str, source: Input) -> list[tuple[str, str]]:
    """Return the (digest, subdirectory) of the artifacts of each succeeded task of an input job.

    Raises UnknownJob if `owner` has no such job, and OperationNotAllowed if it has not finished.
    """
    job, element = jobs.resolve(source.job) or (None, None)
    if job is None or job.record.owner != owner:
        raise UnknownJob("you have no job with this ID, or it is no longer in the job history")
    if not (job.finished if element is None else job.task(element).state.final):
        raise OperationNotAllowed("it has not finished. Add a dependency on it")
    if element is not None or (job.spec.array is None and job.spec.gang is None):
        return [(digest, source.directory) for index, digest in _produced(job) if element in (None, index)]
    return [(digest, f"{source.directory or job.spec.name}/{index}") for index, digest in _produced(job)]


def _produced(job: Job) -> Iterator[tuple[int, str]]:
    for index in sorted(job.succeeded()):
        if (result := job.task(index).result) is not None and result.artifacts:
            yield index, result.artifacts


def needed_archives(jobs: JobTable) -> dict[str, list[str]]:
    """Return the digests that must not expire, by owner: the uploads and local inputs of unfinished jobs."""
    needed: dict[str, dict[str, None]] = {}
    for job in jobs.values():
        files = job.spec.files
        if (files.uploads or files.inputs) and not job.finished:
            sources = (jobs[each.job] for each in files.inputs if each.job in jobs)
            inputs = (digest for source in sources for _, digest in _produced(source))
            needed.setdefault(job.record.owner, {}).update(dict.fromkeys((*files.uploads, *inputs)))
    return {owner: list(digests) for owner, digests in needed.items()}
