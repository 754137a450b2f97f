"""Decide from which checkpoint each task resumes, and which checkpoints are deleted.

A task's record has the checkpoint from which it would resume, and one spare. In a gang, a rank's new checkpoint is the
spare until the checkpoints of all ranks show the same instant. They are then adopted together, in one commit.
"""

import math
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import put_task
from scheduler.home.jobs import Job
from scheduler.home.notices import notify_no_checkpoint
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
    digests = {index: resume_point(job, index) or resume_point(job, job.spec.element_of(index)) for index in indices}
    return tuple((index, digest) for index, digest in digests.items() if digest)


def resume_point(job: Job, index: int) -> str:
    """Return the digest of a task's own newest checkpoint, which may come from an earlier run, or ""."""
    return "" if job.task(index).state is State.SUCCEEDED else _own(job, index) or job.spec.files.checkpoint_of(index)


def _own(job: Job, index: int) -> str:
    record = job.task(index)
    if record.checkpoint is not None:
        return record.checkpoint.digest
    # Up to release 0.10, a task without an interval had no checkpoint in its record.
    for attempt in () if job.spec.files.checkpoint_interval_s else reversed(record.attempts):
        result = attempt.result
        if result is not None and result.checkpoint is None and result.artifacts and not result.unwritten:
            return result.artifacts
    return ""


def needed_checkpoints(job: Job) -> tuple[str, ...]:
    """Return the digests of the checkpoints from which a job's tasks may still resume."""
    if not job.spec.files.resumes:
        return ()
    unfinished = [index for index, record in job.unpacked.items() if not record.state.final]
    digests = [_own(job, index) for index in unfinished]
    digests += (checkpoint.digest for index in unfinished for checkpoint in _recorded(job.task(index)))
    return tuple(filter(None, digests))


def separate_checkpoint(record: TaskRecord) -> Checkpoint | None:
    """Return a task's checkpoint, unless it is the archive of its final artifacts."""
    is_result = record.checkpoint and record.result and record.checkpoint.digest == record.result.artifacts
    return None if is_result else record.checkpoint


def checkpoint_problem(job: Job, index: int) -> str:
    """Return the reason why a running task has no newer checkpoint, or ""."""
    report = job.conditions.get(index, NO_CONDITION).checkpoint or CheckpointReport()
    if not (report.problem or report.is_minor) and report.latest not in (None, job.task(index).checkpoint):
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
        _adopt(fx, job, _reported_checkpoints(job, _writers(job, id_.index)))


def _reported_checkpoints(job: Job, members: Sequence[int]) -> dict[int, Checkpoint | None]:
    """Return the running members' newest checkpoints if they belong to the same save, or else {}."""
    reports = {index: job.conditions.get(index, NO_CONDITION).checkpoint or CheckpointReport() for index in members}
    for index, report in reports.items():
        record = job.task(index)
        own = [checkpoint for checkpoint in _recorded(record) if checkpoint.attempt == record.attempt]
        if report.latest != max(own, key=_order, default=None):  # A delayed report describes an earlier state.
            return {}
    checkpoints = _drop_logs(job, reports)
    return checkpoints if len(reports) == 1 or _is_one_save(job, list(reports.values())) else {}


def _drop_logs(job: Job, reports: dict[int, CheckpointReport]) -> dict[int, Checkpoint | None]:
    """Return the checkpoints to adopt, with None for each rank whose only write was no part of the saves of rank 0.

    The report of such a rank is replaced with one that has no checkpoint.
    """
    (leader, first), *others = reports.items()
    checkpoints = {index: report.latest for index, report in reports.items() if report.latest is not None}
    quiet = quiet_s(job.spec.files.checkpoint_interval_s)
    has_resumed = job.spec.files.checkpoint_of(leader) or _has_earlier(job, leader, _recorded(job.task(leader)))
    dropped: dict[int, None] = {}
    for index, report in others:
        own = job.task(index).checkpoint
        if not report.is_minor or job.spec.files.checkpoint_of(index) or _has_earlier(job, index, [own] if own else []):
            continue
        # A rank that is only one save behind may be about to follow.
        is_behind = first.number > 2 or (first.number == 2 and report.until_unix_s >= first.since_unix_s + quiet / 2)
        is_before = first.number < 2 and first.since_unix_s >= report.since_unix_s + quiet
        if report.latest and (has_resumed or (first.latest and (is_behind or is_before))):
            reports[index], dropped[index] = replace(report, latest=None), None
    return {**checkpoints, **dropped}


def _has_earlier(job: Job, index: int, checkpoints: Iterable[Checkpoint]) -> bool:
    return any(checkpoint.attempt < job.task(index).attempt for checkpoint in checkpoints)


def _is_one_save(job: Job, reports: Sequence[CheckpointReport]) -> bool:
    """Return whether the ranks' files were in the reported states together, and no rank was about to follow."""
    since_unix_s = max(report.since_unix_s for report in reports)
    quiet_unix_s = since_unix_s + quiet_s(job.spec.files.checkpoint_interval_s) / 2
    if all(report.until_unix_s >= quiet_unix_s for report in reports):
        return True
    # Frequent saves leave no such pause, but all ranks that write have then written equally often.
    numbers = {report.number for report in reports if report.latest is not None}
    is_lasting = (report.until_unix_s >= (since_unix_s if report.latest else quiet_unix_s) for report in reports)
    is_counted = len(numbers) == 1 and (0 not in numbers or sum(bool(report.latest) for report in reports) == 1)
    return is_counted and all(is_lasting)


def on_exit(fx: Effects, job: Job, index: int) -> None:
    """Adopt the last complete save of an attempt that has exited. Those of a gang count only jointly."""
    if not job.spec.files.resumes:
        return
    result = _latest_result(job.task(index))
    _discard_doubtful(fx, job, index, result)
    if result is not None and result.checkpoint is not None and result.checkpoint.warning:
        notify_no_checkpoint(fx, job, index, result.checkpoint.warning)
    for member, checkpoint in _exit_checkpoints(job, _writers(job, index)).items():
        _adopt(fx, job, {member: checkpoint})
        if job.task(member).state.final:
            on_final(fx, job, member)


def _discard_doubtful(fx: Effects, job: Job, index: int, result: Result | None) -> None:
    """Return a task or its gang to the checkpoints before a save that this result puts in doubt."""
    if result is None or not result.doubtful_since_unix_s:
        return
    for member in _writers(job, index):
        recorded = _recorded(job.task(member))
        trusted = [each for each in recorded if each.stored_unix_s < result.doubtful_since_unix_s]
        if trusted != recorded:
            _record(fx, job, member, next(iter(trusted), None), spare=None)


def _exit_checkpoints(job: Job, members: Sequence[int]) -> dict[int, Checkpoint | None]:
    """Return the members' last checkpoints if all have exited, and these belong to the same save, or else {}."""
    reports, results = {}, {}
    for index in members:
        if (result := _latest_result(job.task(index))) is None:
            return {}
        reports[index] = result.checkpoint or _report_of_older_node(job, index, result)
        if reports[index].latest is None and not result.unwritten:
            return {}
        results[index] = result
    checkpoints = _drop_logs(job, reports)
    savers = [result for index, result in results.items() if checkpoints.get(index, job.task(index).checkpoint)]
    if len(savers) > 1 and not (all(map(_has_saved, savers)) or _is_one_save(job, list(reports.values()))):
        return {}
    return checkpoints


def _report_of_older_node(job: Job, index: int, result: Result) -> CheckpointReport:
    """Describe an exit on a node of release 0.10, which watched the artifacts only if the job had an interval."""
    is_settled = result.settled or not job.spec.files.checkpoint_interval_s
    is_saved = result.artifacts and not result.unwritten and (is_settled or _has_saved(result))
    latest = Checkpoint(result.artifacts, job.task(index).attempt, result.ended_unix_s, is_result=True)
    return CheckpointReport(latest if is_saved else None, until_unix_s=math.inf if is_settled else 0.0)


def _latest_result(record: TaskRecord) -> Result | None:
    """Return the result of a task's latest attempt. A newer attempt fences it."""
    if record.result is not None and record.state.final:
        return record.result
    return record.previous[-1].result if record.previous and record.previous[-1].attempt == record.attempt else None


def _has_saved(result: Result) -> bool:
    """Return whether a command has reported a complete save. Any other exit code can come from a failed one."""
    is_interrupted = result.signal or result.oom_killed or result.has_open_file
    return result.exit_code in SAVED_EXIT_CODES and not is_interrupted


def on_final(fx: Effects, job: Job, index: int) -> None:
    """Delete a finished task's checkpoints. Unless it has succeeded, its newest one stays until it expires."""
    _discard_doubtful(fx, job, index, job.task(index).result)
    record = job.task(index)
    if _recorded(record):
        _record(fx, job, index, None if record.state is State.SUCCEEDED else record.checkpoint, spare=None)


def _adopt(fx: Effects, job: Job, checkpoints: Mapping[int, Checkpoint | None]) -> None:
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
