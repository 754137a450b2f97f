"""Plan the jobs of a rerun. A job outside a workflow counts as a workflow with one step.

A workflow has no record of its own. Its jobs have the same `JobSpec.workflow` and the same home, and each is named
after its step. A rerun submits new jobs and never changes a finished one. When a step runs again, so do its dependents.
This module repeats stored jobs, and `edits.py` applies new definitions.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from graphlib import TopologicalSorter
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from scheduler.home.archived import lacks_secrets
from scheduler.home.checkpoints import resume_point
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.origins import with_origin
from scheduler.home.reruns import cancelled_dependents, complete_tasks
from scheduler.home.runs import current_runs, runs_of, whole_indices
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.formatting import did_you_mean
from scheduler.model.job import JobKind, JobSpec, State
from scheduler.model.ranges import Ranges, index_ranges, positions_in, ranges_contain
from scheduler.model.spec.queueing import Dependency
from scheduler.model.spec.transfers import Subset

REQUESTED = "requested"


class Step(NamedTuple):
    """A job to submit. `SubmitJob` describes the fields."""

    spec: JobSpec
    needs: tuple[int | tuple[int, JobSpec], ...] = ()
    rerun_of: int = 0
    whole: Ranges | None = None
    reasons: tuple[tuple[str, Ranges], ...] = ()
    """The tasks that run, grouped by the reason. A job that only records a removal has none."""


def step_name(spec: JobSpec) -> str:
    """Return the name that identifies a step in all runs. It is "" outside a workflow, where the name can change."""
    return spec.name if spec.workflow else ""


class History:
    """The runs of one step so far."""

    def __init__(self, jobs: JobTable, job: Job) -> None:
        self.runs = runs_of(jobs, job)
        self.whole = whole_indices(self.runs)
        self.current = current_runs(jobs, job)
        self.latest = max(self.current.values(), key=lambda run: run.id, default=self.runs[-1])
        """The newest run that counts. It has the step's definition, and the rows of all its tasks."""
        self.first_run = self.runs[-1].record.first_run
        complete = {run.id: complete_tasks(run) for run in self.runs}
        incomplete = {index: run for index, run in self.current.items() if index not in complete[run.id]}
        self.unfinished = {index for index, run in incomplete.items() if not run.finished and _may_succeed(run, index)}
        self.failures = {i: _failure(run, i) for i, run in incomplete.items() if i not in self.unfinished}
        """The state of each task that has finished without success."""

    def runs_with(self, indices: Iterable[int]) -> list[tuple[Job, list[int]]]:
        """Return the current runs of these tasks, each with its share of them."""
        shares = defaultdict[int, list[int]](list)
        for index in indices:
            if index in self.current:
                shares[self.current[index].id].append(index)
        return [(run, shares[run.id]) for run in self.runs if run.id in shares]


def _may_succeed(run: Job, index: int) -> bool:
    return run.spec.array is None or run.is_unfinished(index)


def _failure(run: Job, index: int) -> str:
    state = run.state if run.spec.array is None else run.task_state(index)
    return (state if state.final else State.CANCELLED).value


class Plan:
    """Collects the jobs of a rerun in dependency order. `earlier` has the steps so far, including removed ones."""

    def __init__(self, jobs: JobTable, job: Job, *, resumes: bool) -> None:
        if job.spec.kind is not JobKind.BATCH or job.spec.service is not None:
            raise OperationNotAllowed(f"Cannot rerun job {job.id}, because it is not a batch job.")
        members = sorted(jobs.of_workflow(job.spec.workflow), key=lambda run: run.id) if job.spec.workflow else [job]
        self.earlier = {name: History(jobs, run) for name, run in {step_name(run.spec): run for run in members}.items()}
        self.steps: list[Step] = []
        self._names = {run.id: name for name, history in self.earlier.items() for run in history.runs}
        self._positions: dict[str, int] = {}
        self._resumes = resumes

    def needs_of(self, run: Job) -> list[str]:
        """Return the names of the steps that a run needed."""
        history = self.earlier.get(self._names.get(run.id, ""))
        if history is None or not run.spec.workflow:
            return []
        # Up to release 0.10, a rerun omitted the dependencies that were satisfied.
        after = (history.runs[0] if run.record.whole is UNSET else run).spec.queueing.after
        return list(dict.fromkeys(self._names[dependency.job] for dependency in after if dependency.job in self._names))

    def unlinked(self, spec: JobSpec) -> JobSpec:
        """Return a spec without its dependencies on the steps, and without their artifacts."""
        after = tuple(dependency for dependency in spec.queueing.after if dependency.job not in self._names)
        inputs = tuple(job_input for job_input in spec.files.inputs if job_input.job not in self._names)
        return replace(spec, queueing=replace(spec.queueing, after=after), files=replace(spec.files, inputs=inputs))

    def reason_from(self, needs: Sequence[str]) -> str:
        """Return the reason why a step with these needs must run again in full, or ""."""
        return next((f"it needs {name}" for name in needs if name in self._positions), "")

    def add(
        self, spec: JobSpec, needs: Sequence[str], whole: Ranges, reasons: Mapping[int, str], resumed: Iterable[int]
    ) -> None:
        """Add a job with the tasks in `reasons`. Those in `resumed` continue from their checkpoints."""
        history = self.earlier.get(step_name(spec))
        if history is not None and self._resumes:
            spec = _with_checkpoints(spec, history.runs_with(resumed))
        links = tuple(self._link(name) for name in needs)
        groups = defaultdict[str, list[int]](list)
        for index in sorted(reasons):
            groups[reasons[index]].append(index)
        grouped = tuple((reason, tuple(index_ranges(indices))) for reason, indices in groups.items())
        self._positions[step_name(spec)] = len(self.steps)
        self.steps.append(Step(spec, links, history.first_run if history else 0, whole, grouped))

    def _link(self, name: str) -> int | tuple[int, JobSpec]:
        position = self._positions.get(name)
        if position is not None and self.steps[position].reasons:
            return position
        return self.earlier[name].latest.id, self.earlier[name].latest.spec


def require_steps(starts: Iterable[str], names: Collection[str]) -> None:
    """Raise OperationNotAllowed unless the steps from which a rerun is to start exist."""
    for name in sorted(set(starts).difference(names)):
        raise OperationNotAllowed(f"Cannot rerun from {name!r}: there is no such step.{did_you_mean(name, names)}")


def plan_rerun(
    plan: Plan, jobs: JobTable, job: Job, *, failed_only: bool, same_ids: bool, tasks: Ranges, starts: Collection[str]
) -> None:
    """Add the jobs that repeat `job`, or the workflow that it belongs to.

    With `failed_only`, tasks that succeeded or still can are not repeated, except in the steps of `starts`. `tasks`
    selects the elements to repeat from an array outside a workflow, whether or not they succeeded. Both also repeat the
    jobs that were cancelled because `job` failed. With `same_ids`, the reruns continue their jobs (see `origins.py`).
    Raises OperationNotAllowed if a task to repeat has not finished.
    """
    needs = {name: plan.needs_of(history.latest) for name, history in plan.earlier.items() if history.current}
    require_steps(starts, [plan.earlier[name].latest.name for name in needs])
    continues = same_ids and (failed_only or not job.spec.workflow)
    for name in TopologicalSorter(needs).static_order():
        history = plan.earlier[name]
        is_start = history.latest.name in starts
        if failed_only and not tasks and not is_start:
            reasons = history.failures
        else:
            reasons = dict.fromkeys(_selected(job, history, tasks), REQUESTED)
        resumed: Collection[int] = () if is_start else sorted(history.failures.keys() & reasons.keys())
        if reason := plan.reason_from(needs[name]):
            reasons, resumed = dict.fromkeys(history.current, reason), ()
        if reasons:
            spec = plan.unlinked(_repetition(history, sorted(reasons)))
            spec = with_origin(jobs, _slurm_job(job, history), spec, continues=continues)
            plan.add(spec, needs[name], history.whole, reasons, resumed)
    if plan.steps and (failed_only or tasks) and not job.spec.workflow:
        for dependent in cancelled_dependents(jobs, job):
            history = History(jobs, dependent)
            spec = with_origin(jobs, dependent, _repetition(history, sorted(history.failures)), continues=same_ids)
            cancelled = (State.CANCELLED.value, tuple(index_ranges(spec.indices())))
            plan.steps.append(Step(spec, (), history.first_run, history.whole, (cancelled,)))


def _selected(job: Job, history: History, tasks: Ranges) -> list[int]:
    indices = [index for index in history.current if not tasks or ranges_contain(tasks, index)]
    if tasks and (job.spec.array is None or job.spec.workflow or not indices):
        raise OperationNotAllowed(
            f"Cannot rerun these tasks of job {job.id}. Select existing tasks of an array outside a workflow."
        )
    for run, _ in history.runs_with(history.unfinished.intersection(indices)):
        if tasks:
            raise OperationNotAllowed(f"Cannot rerun these tasks of job {job.id}, because some have not finished.")
        raise OperationNotAllowed(f"Cannot rerun job {run.id} ({run.name}), because it has not finished.")
    return indices


def _slurm_job(job: Job, history: History) -> Job:
    """Return the run whose Slurm IDs a rerun can have. The user's choice counts unless the array has changed since."""
    earlier = [run for run in history.runs if run.id <= job.id]
    return job if not job.spec.workflow and whole_indices(earlier) == history.whole else history.latest


def _repetition(history: History, indices: list[int]) -> JobSpec:
    """Return a step's spec for these tasks, with their own files and the dependencies that they still need."""
    spec = history.latest.spec
    if lacks_secrets(spec):
        raise OperationNotAllowed(
            f"Cannot rerun job {history.latest.id}: it has been archived, and the archive does not store its secrets "
            "and configs. Submit it again."
        )
    after: dict[Dependency, None] = {}
    subsets: dict[Subset, None] = {}
    for run, share in history.runs_with(indices):
        met = run.record.satisfied_dependencies(share)
        waiting = () if met and run.spec.queueing.after_any else enumerate(run.spec.queueing.after)
        after |= {dependency: None for position, dependency in waiting if position not in met}
        # The files of the other tasks may have been evicted.
        own = (each for each in run.spec.files.subsets if positions_in(share, ((each.first, each.last),)))
        subsets |= {subset: None for subset in own if not subset.is_checkpoint}
    queueing = replace(spec.queueing, after=tuple(after), hold=False)
    spec = replace(spec, attached=False, queueing=queueing, files=replace(spec.files, subsets=tuple(subsets)))
    return with_indices(spec, indices)


def with_indices(spec: JobSpec, indices: Sequence[int]) -> JobSpec:
    """Return a spec whose array, if it has one, consists of these ascending indices."""
    listed = tuple(index_ranges(indices))
    if spec.array is None or listed == tuple(index_ranges(spec.array.indices())):
        return spec
    return replace(spec, array=replace(spec.array, first=indices[0], last=indices[-1], step=1, listed=listed))


def _with_checkpoints(spec: JobSpec, runs: Iterable[tuple[Job, Iterable[int]]]) -> JobSpec:
    """Return a rerun's spec in which the tasks of these runs start from their checkpoints."""
    files = spec.files
    # The files of a batch of Python calls include those of its failed calls.
    if not (files.resume_reruns or (files.resumes and not spec.life.retry_exit_code)):
        return spec
    members = ((run, member) for run, share in runs for index in share for member in run.element_tasks(index))
    digests = {member: digest for run, member in members if (digest := resume_point(run, member))}
    subsets = (Subset(first=index, last=index, uploads=(digests[index],), is_checkpoint=True) for index in digests)
    return replace(spec, files=replace(spec.files, subsets=(*spec.files.subsets, *subsets)))
