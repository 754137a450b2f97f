"""Look up the archives that a home's jobs have produced."""

from collections import Counter
from collections.abc import Iterator

from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.reruns import successes
from scheduler.home.runs import runs_of
from scheduler.model.errors import OperationNotAllowed, UnknownJob
from scheduler.model.job import JobSpec
from scheduler.model.spec.transfers import MERGED_INPUT, Input, inputs_not_passed_on

CALL_INPUTS = ".fofoca/needs/"
"""The directory in which a Python call receives the results of other calls."""


def with_ancestors(jobs: JobTable, source: Input) -> list[Input]:
    """Return an input after those that it builds on. A job outside a workflow names only the step that it waits for."""
    job, _ = jobs.find(source.job) or (None, None)
    if job is None or source.directory != MERGED_INPUT:
        return [source]
    return [*inputs_not_passed_on(job.spec.files.inputs), source]


def artifacts_of(jobs: JobTable, owner: str, source: Input) -> list[tuple[str, str]]:
    """Return the (digest, subdirectory) of the artifacts of each succeeded task of an input job.

    Raises UnknownJob if `owner` has no such job, and OperationNotAllowed if it has not finished.
    """
    job, element = jobs.find(source.job) or (None, None)
    if job is None or job.record.owner != owner:
        raise UnknownJob("you have no job with this ID, or it is no longer in the job history")
    runs = [run for run in runs_of(jobs, job) if element is None or element in run.indices]
    has_finished = all(run.finished for run in runs) if element is None else runs[-1].task_state(element).final
    if not has_finished:
        raise OperationNotAllowed("it has not finished. Add a dependency on it")
    archives = []
    for spec, index, digest in _produced(jobs, job, element):
        below = ""
        if spec.array is not None and element is None:
            below += f"/{spec.element_of(index)}"
        if spec.gang is not None and not (spec.has_leader and (spec.has_layouts or spec.workflow)):
            below += f"/{spec.rank_of(index)}"
        parent = source.directory or spec.name
        archives.append((digest, parent + below if below else source.directory))
    return archives


def node_with_inputs(jobs: JobTable, job: Job) -> str:
    """Return the node that produced most inputs of a Python call, or "". Only this home's jobs are counted."""
    counts = Counter[str]()
    for job_input in job.spec.files.inputs:
        source, element = jobs.find(job_input.job) or (None, None)
        if source is None or not job_input.directory.startswith(CALL_INPUTS):
            continue
        if element is not None or source.spec.array is None:
            counts[source.task(element or 0).node] += 1
    return max(counts, key=counts.__getitem__, default="")


def _produced(jobs: JobTable, job: Job, element: int | None) -> Iterator[tuple[JobSpec, int, str]]:
    for index, run in sorted(successes(jobs, job).items()):
        if element not in (None, index):
            continue
        for member in run.element_tasks(index):
            result = run.task(member).result
            if result is not None and result.artifacts:
                yield run.spec, member, result.artifacts


def archives_of_input(jobs: JobTable, identifier: str) -> list[str]:
    """Return the artifacts so far, as OWNER/DIGEST, of the input OWNER/JOB. The list is empty if the job is unknown."""
    owner, _, job_id = identifier.rpartition("/")
    job, element = jobs.find(int(job_id)) or (None, None)
    if job is None or job.record.owner != owner:
        return []
    return [f"{owner}/{digest}" for *_, digest in _produced(jobs, job, element)]
