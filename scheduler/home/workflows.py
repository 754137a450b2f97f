"""Link the jobs of a workflow, and decide which jobs a rerun submits.

A workflow has no record of its own. Its jobs have the same `JobSpec.workflow` and the same home, and each is named
after its step. A rerun submits new jobs and never changes a finished one. The newest job with a name is that step's
current job.
"""

from collections.abc import Mapping
from graphlib import TopologicalSorter
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.home.archived import lacks_secrets
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.origins import with_origin
from scheduler.home.reruns import cancelled_dependents, covering_runs, has_failures
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.job import JobKind, JobSpec, State
from scheduler.model.ranges import Ranges, index_ranges, positions_in, ranges_contain
from scheduler.model.spec.transfers import Subset


class Step(NamedTuple):
    """A job to submit. `SubmitJob` describes the fields."""

    spec: JobSpec
    needs: tuple[int, ...] = ()
    rerun_of: int = 0


def plan_rerun(
    jobs: JobTable, job: Job, *, failed_only: bool, new_workflow: str, same_ids: bool, tasks: Ranges = ()
) -> list[Step]:
    """Return the jobs that repeat `job`, or the workflow that it belongs to, in dependency order.

    With `failed_only`, tasks that succeeded are not repeated. Otherwise a workflow is repeated as `new_workflow`.
    `tasks` selects the elements to repeat from an array outside a workflow, whether or not they succeeded.
    Both also repeat the jobs that were cancelled because `job` failed.
    With `same_ids`, the reruns continue their jobs (see `origins.py`), unless they form a new workflow.
    Raises OperationNotAllowed if there is nothing to repeat, or if a job to repeat has not finished.
    """
    if job.spec.kind is not JobKind.BATCH or job.spec.service is not None:
        raise OperationNotAllowed(f"Cannot rerun job {job.id}, because it is not a batch job.")
    if tasks:
        spec = with_origin(jobs, job, _selected_tasks(jobs, job, tasks), continues=same_ids)
        steps = [Step(spec, rerun_of=_rerun_of(job))]
    else:
        continues = same_ids and (failed_only or not job.spec.workflow)
        steps = _plan_steps(jobs, job, failed_only, new_workflow, continues)
    if (failed_only or tasks) and not job.spec.workflow:
        for dependent in cancelled_dependents(jobs, job):
            spec = _without_covered_tasks(jobs, dependent.spec, dependent)  # Some tasks may not have needed `job`.
            spec = _repetition(jobs, dependent, spec, stale=set(), failed_only=True)
            spec = with_origin(jobs, dependent, spec, continues=same_ids)
            steps.append(Step(spec, rerun_of=_rerun_of(dependent)))
    return steps


def _rerun_of(job: Job) -> int:
    return 0 if job.state is State.SUCCEEDED else job.record.first_run


def _plan_steps(jobs: JobTable, job: Job, failed_only: bool, new_workflow: str, continues: bool) -> list[Step]:
    workflow = job.spec.workflow
    owner = job.record.owner
    if workflow:
        members = [member for member in jobs.values() if member.spec.workflow == workflow]
    else:
        members = [job]
    members = sorted((member for member in members if member.record.owner == owner), key=lambda member: member.id)
    names = {member.id: member.spec.name for member in members}
    ids_by_name: dict[str, list[int]] = {}
    for member in members:
        ids_by_name.setdefault(member.spec.name, []).append(member.id)
    current = {member.spec.name: member for member in members}
    # An earlier partial rerun has lost dependencies and array indices, so a full rerun repeats the original jobs.
    if failed_only:
        templates = current
    else:
        templates = {member.spec.name: member for member in reversed(members)}
    needs = {
        name: [names[dependency.job] for dependency in step.spec.queueing.after if dependency.job in names]
        for name, step in templates.items()
    }
    positions: dict[str, int] = {}
    steps: list[Step] = []
    for name in TopologicalSorter(needs).static_order():
        step = current[name]
        repeated = [dependency for dependency in needs[name] if dependency in positions]
        if failed_only and not repeated and not has_failures(jobs, step):
            continue
        if not step.finished:
            raise OperationNotAllowed(f"Cannot rerun job {step.id} ({name}), because it has not finished.")
        stale = {id_ for dependency in repeated for id_ in ids_by_name[dependency]}
        spec = templates[name].spec
        if failed_only and not repeated:
            spec = _without_covered_tasks(jobs, spec, step)
        spec = _repetition(jobs, templates[name], spec, stale=stale, failed_only=failed_only)
        spec = with_origin(jobs, templates[name], spec, continues=continues)
        positions[name] = len(steps)
        if workflow and not failed_only:
            spec = replace(spec, workflow=new_workflow)
        rerun_of = _rerun_of(step) if spec.workflow == workflow else 0
        steps.append(Step(spec, tuple(positions[dependency] for dependency in repeated), rerun_of))
    if not steps:
        raise OperationNotAllowed(_nothing_failed(job, current))
    return steps


def _repetition(jobs: JobTable, step: Job, spec: JobSpec, *, stale: set[int], failed_only: bool) -> JobSpec:
    """Return a job's spec without satisfied dependencies and without references to the `stale` jobs.

    `spec` is the spec of `step` with only the tasks to repeat.
    A stale array remains an input if only its failed tasks are repeated, because it has the other tasks' artifacts.
    """
    met = step.record.satisfied_dependencies(spec.indices())
    if lacks_secrets(spec):
        raise OperationNotAllowed(
            f"Cannot rerun job {step.id}: it has been archived, and the archive does not store its secrets and "
            "configs. Submit it again."
        )
    waiting = () if met and spec.queueing.after_any else enumerate(spec.queueing.after)
    after = tuple(dependency for position, dependency in waiting if position not in met and dependency.job not in stale)
    inputs = tuple(
        job_input
        for job_input in spec.files.inputs
        if job_input.job not in stale or (failed_only and jobs[job_input.job].spec.array is not None)
    )
    if spec.files.resume_reruns:  # Other inputs would make the checkpoints outdated.
        spec = _with_checkpoints(jobs, step, spec, failed_only=failed_only and not stale)
    queueing = replace(spec.queueing, after=after, hold=False)
    return replace(spec, attached=False, queueing=queueing, files=replace(spec.files, inputs=inputs))


def _without_covered_tasks(jobs: JobTable, spec: JobSpec, step: Job) -> JobSpec:
    covered = set(covering_runs(jobs, step))
    if len(covered) == len(step.indices):  # A job can be rerun again after its reruns have succeeded.
        covered = set(step.succeeded())
    if spec.array is None or not covered:
        return spec
    return _with_indices(spec, [index for index in step.indices if index not in covered])


def _selected_tasks(jobs: JobTable, job: Job, tasks: Ranges) -> JobSpec:
    indices = [index for index in job.indices if ranges_contain(tasks, index)]
    if job.spec.array is None or job.spec.workflow or not indices:
        raise OperationNotAllowed(
            f"Cannot rerun these tasks of job {job.id}. Select existing tasks of an array outside a workflow."
        )
    if not all(job.is_cancelled(index) or job.task(index).state.final for index in indices):
        raise OperationNotAllowed(f"Cannot rerun these tasks of job {job.id}, because some have not finished.")
    return _repetition(jobs, job, _with_indices(job.spec, indices), stale=set(), failed_only=False)


def _with_indices(spec: JobSpec, indices: list[int]) -> JobSpec:
    assert spec.array is not None
    listed = tuple(index_ranges(indices))
    first, _ = listed[0]
    _, last = listed[-1]
    array = replace(spec.array, first=first, last=last, step=1, listed=listed)
    # The files of the other tasks may have been evicted.
    subsets = tuple(each for each in spec.files.subsets if positions_in(indices, ((each.first, each.last),)))
    return replace(spec, array=array, files=replace(spec.files, subsets=subsets))


def _with_checkpoints(jobs: JobTable, step: Job, spec: JobSpec, *, failed_only: bool) -> JobSpec:
    """Return a rerun's spec in which each failed task receives the artifacts of its latest run that stored any."""
    digests = {each.first: each.uploads for each in spec.files.subsets if each.is_checkpoint and failed_only}
    for run in (step, *jobs.reruns_of(step)) if failed_only else ():
        for index in spec.indices():
            task = run.task(index)
            for result in (*(attempt.result for attempt in task.previous), task.result):
                if result is not None and result.artifacts:
                    digests[index] = (result.artifacts,)
    subsets = [each for each in spec.files.subsets if not each.is_checkpoint]
    subsets += (Subset(first=index, last=index, uploads=digests[index], is_checkpoint=True) for index in digests)
    return replace(spec, files=replace(spec.files, subsets=tuple(subsets)))


def _nothing_failed(job: Job, current: Mapping[str, Job]) -> str:
    if job.spec.workflow:
        newest = current[job.spec.name]
        if newest.id != job.id:
            return (
                f"Nothing to rerun: job {job.id} was already rerun as job {newest.id}, and no step of the workflow "
                "has failed since then."
            )
        suffix = "" if all(member.finished for member in current.values()) else " so far"
        return f"Nothing to rerun: no step in the workflow of job {job.id} has failed{suffix}."
    if not job.finished:
        return f"Cannot rerun job {job.id}, because it has not finished."
    return f"Nothing to rerun: job {job.id} succeeded. Omit --failed to run it again."
