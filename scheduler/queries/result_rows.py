"""Describe each current task of a job, a sweep or a workflow with its parameters, its usage and its reported result."""

from collections.abc import Iterable

import msgspec

from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.home.runs import current_runs, runs_of, whole_indices
from scheduler.model.job import State
from scheduler.model.ranges import sequence_of


class ResultRow(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """One task. A gang has one row, with its first rank's result and run time, and the highest peak of its members.

    `result` is the text of a flat JSON object, in which numbers can also be NaN, Infinity and -Infinity. `result_error`
    is the reason why a reported result is invalid. Unknown values are omitted.
    """

    step: str | None = None
    index: int
    parameters: dict[str, str] | None = None
    state: State
    run_s: float | None = None
    memory_peak_bytes: int | None = None
    result: str | None = None
    result_error: str | None = None


def has_expired_runs(jobs: JobTable, steps: Iterable[Job]) -> bool:
    """Return whether a task may be missing, because the job history no longer has its run."""
    for runs in (runs_of(jobs, step) for step in steps):
        if runs[0].record.first_run == runs[0].id:
            continue
        if all(run.record.whole is msgspec.UNSET for run in runs):  # Only the first run had all indices.
            return True
        if len(current_runs(jobs, runs[0])) < len(sequence_of(whole_indices(runs))):
            return True
    return False


def without_other_ranks(runs: dict[int, Job]) -> dict[int, Job]:
    """Return the tasks that have a row. Only a gang outside an array can have an index for each member."""
    first = runs.get(0)
    return {0: first} if first is not None and first.spec.array is None else runs


def result_row(run: Job, index: int, step: str | None) -> ResultRow:
    record = run.task(index)
    if run.spec.array is None:
        state = run.state
    elif phase_of(record) is Phase.WAITING and run.is_cancelled(index):
        state = State.CANCELLED
    else:
        state = record.state if run.gangs is None else run.task_state(index)
    parameters = run.spec.rows.of_task(index) if run.spec.rows is not None else None
    # A task that waits for a retry can still have the outcome of its previous attempt.
    outcome = record.result if state.final else None
    if outcome is None:
        return ResultRow(step=step, index=index, parameters=parameters, state=state)
    others = (run.task(member).result for member in run.members(index)[1:])
    peak_bytes = max(member.memory_peak_bytes for member in (outcome, *others) if member is not None)
    is_valid = outcome.reported.startswith("{")
    return ResultRow(
        step=step,
        index=index,
        parameters=parameters,
        state=state,
        run_s=round(outcome.run_s, 3) if outcome.exit_code is not None and outcome.started_unix_s else None,
        memory_peak_bytes=peak_bytes or None,
        result=outcome.reported if is_valid else None,
        result_error=None if is_valid else outcome.reported or None,
    )
