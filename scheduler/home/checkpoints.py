"""Decide from which checkpoint each task resumes, and which checkpoints are deleted.

A task's record has the checkpoint from which it would resume, and one spare. In a gang, a rank's new checkpoint is the
spare until the checkpoints of all ranks show the same instant. They are then adopted together, in one commit.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import put_task
from scheduler.home.jobs import Job
from scheduler.model.actions import RemoveArchives
from scheduler.model.checkpoint import Checkpoint, CheckpointReport, quiet_s
from scheduler.model.condition import NO_CONDITION
from scheduler.model.job import State
from scheduler.model.task import AllocationId, Result, TaskRecord

SAVED_EXIT_CODES = (0, 75)


def checkpoints_of(job: Job, indices: Iterable[int]) -> tuple[tuple[int, str], ...]:
    """Return the (index, digest) from which each task resumes. A rank without a checkpoint gets that of rank 0."""
    if not job.spec.files.resumes:
        return ()
    digests = {index: _own(job, index) or _own(job, job.spec.element_of(index)) for index in indices}
    return tuple((index, digest) for index, digest in digests.items() if digest)


def _own(job: Job, index: int) -> str:
    record = job.task(index)
    if not job.spec.files.checkpoint_interval_s:
        for attempt in reversed(record.previous):
            if attempt.result is not None and attempt.result.artifacts and not attempt.result.unwritten:
                return attempt.result.artifacts
    return record.checkpoint.digest if record.checkpoint is not None else ""


def needed_checkpoints(job: Job) -> tuple[str, ...]:
    """Return the digests of the checkpoints from which a job's tasks may still resume."""
    if not job.spec.files.resumes:
        return ()
    unfinished = [index for index, record in job.unpacked.items() if not record.state.final]
    digests = [_own(job, index) for index in unfinished]
    digests += (checkpoint.digest for index in unfinished for checkpoint in _recorded(job.task(index)))
    return tuple(filter(None, digests))


def checkpoint_problem(job: Job, index: int) -> str:
    """Return the reason why a running task has no newer checkpoint, or ""."""
    report = job.conditions.get(index, NO_CONDITION).checkpoint or CheckpointReport()
    if not report.problem and report.latest not in (None, job.task(index).checkpoint):
        return "the other ranks have not stored their files of the same save"
    return report.problem


def on_report(fx: Effects, job: Job, node: str, id_: AllocationId, report: CheckpointReport) -> None:
    """Record an attempt's new checkpoint. Delete it if the attempt is outdated, or if a newer one overtook it."""
    if job.is_missing(id_, node):  # The node repeats the report if the attempt continues.
        return
    is_current = job.is_current(id_, node)
    record = job.task(id_.index)
    latest = report.latest
    if latest is not None and latest not in _recorded(record):
        if is_current and all(_order(old) < _order(latest) for old in _recorded(record)):
            _record(fx, job, id_.index, record.checkpoint, spare=latest)
        _remove_unrecorded(fx, job, id_.index, (*report.earlier, latest.digest))
    if is_current and job.spec.rank_of(id_.index) == 0:  # A check for each rank's report would take quadratic time.
        _adopt(fx, job, _simultaneous_checkpoints(job, _writers(job, id_.index)))


def _simultaneous_checkpoints(job: Job, members: Sequence[int]) -> dict[int, Checkpoint]:
    """Return the members' newest checkpoints if their artifacts were in these states at the same time, or else {}."""
    reports = {index: job.conditions.get(index, NO_CONDITION).checkpoint or CheckpointReport() for index in members}
    since_unix_s = max(report.since_unix_s for report in reports.values())
    until_unix_s = min(report.until_unix_s for report in reports.values())
    if until_unix_s - since_unix_s < quiet_s(job.spec.files.checkpoint_interval_s) / 2:
        return {}
    latest = {index: report.latest for index, report in reports.items() if report.latest is not None}
    for index, report in reports.items():
        record = job.task(index)
        own = [checkpoint for checkpoint in _recorded(record) if checkpoint.attempt == record.attempt]
        if report.latest != max(own, key=_order, default=None):  # A delayed report describes an earlier state.
            return {}
    return latest


def on_exit(fx: Effects, job: Job, index: int) -> None:
    """Adopt the artifacts that a retried task stored at its exit, if they are complete. A gang's count only jointly."""
    if not job.spec.files.resumes:
        return
    if not job.spec.files.checkpoint_interval_s:
        # A rank must not lose its checkpoint when the attempt that wrote it leaves the history. Another rank's failed
        # starts are enough for that.
        result = _latest_result(job.task(index))
        results = {index: result} if result is not None and job.spec.gang is not None else {}
    else:
        _discard_doubtful(fx, job, index, _latest_result(job.task(index)))
        results = _complete_results(job, _writers(job, index))
    written = {
        member: Checkpoint(result.artifacts, job.task(member).attempt, result.ended_unix_s, is_result=True)
        for member, result in results.items()
        if result.artifacts and not result.unwritten
    }
    _adopt(fx, job, written)


def _discard_doubtful(fx: Effects, job: Job, index: int, result: Result | None) -> None:
    """Return a task or its gang to the checkpoints before a save that this result puts in doubt."""
    if result is None or not result.doubtful_since_unix_s:
        return
    for member in _writers(job, index):
        recorded = _recorded(job.task(member))
        trusted = [each for each in recorded if each.stored_unix_s < result.doubtful_since_unix_s]
        if trusted != recorded:
            _record(fx, job, member, next(iter(trusted), None), spare=None)


def _complete_results(job: Job, members: Sequence[int]) -> dict[int, Result]:
    """Return the members' results if none of them was interrupted while the task or gang was saving, or else {}."""
    results = {}
    for index in members:
        result = _latest_result(job.task(index))
        if result is None or not (result.artifacts or result.unwritten):
            return {}
        results[index] = result
    if all(result.settled for result in results.values()):
        return results
    savers = (result for index, result in results.items() if job.task(index).checkpoint or not result.unwritten)
    return results if all(_has_saved(result) for result in savers) else {}


def _latest_result(record: TaskRecord) -> Result | None:
    """Return the result of the latest attempt of a task that waits for a retry. A newer attempt fences it."""
    is_latest = record.previous and record.previous[-1].attempt == record.attempt
    return record.previous[-1].result if is_latest and not record.state.final else None


def _has_saved(result: Result) -> bool:
    """Return whether a command has reported a complete save. Any other exit code can come from a failed one."""
    is_interrupted = result.signal or result.oom_killed or result.has_open_file
    return result.exit_code in SAVED_EXIT_CODES and not is_interrupted


def on_final(fx: Effects, job: Job, index: int) -> None:
    """Delete a finished task's checkpoints. Unless it has succeeded, its newest one stays until it expires."""
    _discard_doubtful(fx, job, index, job.task(index).result)
    record = job.task(index)
    if _recorded(record):
        is_needed = record.state is not State.SUCCEEDED and job.spec.files.checkpoint_interval_s > 0
        _record(fx, job, index, record.checkpoint if is_needed else None, spare=None)


def _adopt(fx: Effects, job: Job, checkpoints: Mapping[int, Checkpoint]) -> None:
    for index, checkpoint in checkpoints.items():
        former = job.task(index).checkpoint
        if checkpoint != former:
            _record(fx, job, index, checkpoint, spare=former)


def _record(fx: Effects, job: Job, index: int, checkpoint: Checkpoint | None, spare: Checkpoint | None) -> None:
    former = job.task(index)
    job.put(index, replace(former, checkpoint=checkpoint, spare_checkpoint=spare))
    put_task(fx, job.id, index, job.task(index))
    fx.job_changed(job.id)
    _remove_unrecorded(fx, job, index, [old.digest for old in _recorded(former) if not old.is_result])


def _remove_unrecorded(fx: Effects, job: Job, index: int, digests: Iterable[str]) -> None:
    recorded = {checkpoint.digest for checkpoint in _recorded(job.task(index))}
    if unneeded := tuple(digest for digest in digests if digest not in recorded):
        fx.act(RemoveArchives(job.owner, unneeded))


def _writers(job: Job, index: int) -> range:
    """Return the members of a task's gang that store artifacts. A batch script runs only in the first one."""
    return job.members(index)[:1] if job.spec.has_leader else job.members(index)


def _recorded(record: TaskRecord) -> list[Checkpoint]:
    return [checkpoint for checkpoint in (record.checkpoint, record.spare_checkpoint) if checkpoint is not None]


def _order(checkpoint: Checkpoint) -> tuple[int, float]:
    return checkpoint.attempt, checkpoint.stored_unix_s
