"""Create the user-visible events for a home's jobs and tasks.

Some steps are not recorded in the ledger, so a restarted home repeats them. Repeated steps create no event (see
`Job.resumed`).
"""

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, Transition, phase_of
from scheduler.model.condition import NO_CONDITION, NODE_PRESSURE, SUSPENDED, Condition, FrozenFor, HealthState
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.ranges import Ranges
from scheduler.model.reasons import for_job
from scheduler.model.task import Result, TaskRecord


def notify_job(fx: Effects, job: Job, kind: NoticeKind, text: str, *, by: str = "", tasks: Ranges = ()) -> None:
    state = job.state.value if kind is NoticeKind.JOB_CANCELLED and job.finished else ""
    fx.notify(
        Notice(
            kind, text, job=job.id, tasks=tasks, state=state, owner=job.record.owner, service=_service_of(job), by=by
        )
    )


def notify_submitted(fx: Effects, job: Job) -> None:
    count = len(job.indices)
    tasks = f", {count:,} tasks" if count > 1 else ""
    submitter = job.record.owner if job.spec.service is None else f"a service of {job.record.owner}"
    notify_job(fx, job, NoticeKind.JOB_SUBMITTED, f"submitted by {submitter}: {job.spec.name}{tasks}")


def notify_step(
    fx: Effects, job: Job, index: int, old: TaskRecord, new: TaskRecord, step: Transition, result: Result | None
) -> None:
    """Publish the event for a task's lifecycle step, if users need one. `old` and `new` are its records."""
    if step is Transition.REQUEST or step is Transition.REFUSE:
        return
    if step is Transition.ADMIT or step is Transition.START:
        if index not in job.resumed:
            if phase_of(old) is Phase.REQUESTED:
                fx.notify(placed_notice(job, new, index))
            if step is Transition.START:
                fx.notify(started_notice(job, new, index))
        return
    where = f" on {old.node}" if old.node else ""
    if step is not Transition.RETRY:
        reason = new.reason or (result.describe() if result is not None else "")
        reason = "" if reason == new.state.value else reason
        text = format_notice_text(f"{new.state.value}{where}", reason)
        fx.notify(
            _task_notice(job, index, record=new, kind=NoticeKind.TASK_ENDED, text=text, node=old.node, result=result)
        )
    elif old.leaving:
        action = "evicted from" if result is not None and result.evicted else "moving off"
        text = format_notice_text(f"{action} {old.node}", new.reason)
        _notify_task(fx, job, index, NoticeKind.TASK_MOVED, text, old.node)
    elif result is None:
        notify_lost(fx, job, index, new.reason, old.node)
    else:
        _notify_task(
            fx,
            job,
            index,
            kind=NoticeKind.TASK_RESTARTED,
            text=format_notice_text(f"attempt ended{where}", new.reason),
            node=old.node,
            result=result,
        )


def placed_notice(job: Job, record: TaskRecord, index: int = 0) -> Notice:
    text = format_notice_text(record.reason or f"placed on {record.node}")
    return _task_notice(job, index, record, NoticeKind.TASK_PLACED, text)


def started_notice(job: Job, record: TaskRecord, index: int = 0) -> Notice:
    return _task_notice(job, index, record, NoticeKind.TASK_STARTED, f"started on {record.node}")


def notify_lost(fx: Effects, job: Job, index: int, reason: str, node: str = "") -> None:
    """Publish that a task's latest attempt was lost and will be retried. `node` defaults to the task's node."""
    _notify_task(fx, job, index, NoticeKind.TASK_LOST, format_notice_text("lost", reason), node)


def notify_no_checkpoint(fx: Effects, job: Job, index: int, warning: str) -> None:
    text = format_notice_text("no checkpoint", warning)
    fx.notify(_task_notice(job, index, job.task(index), NoticeKind.TASK_NO_CHECKPOINT, text))


def notify_condition(fx: Effects, job: Job, index: int, old: Condition, new: Condition, *, unix_s: float) -> None:
    """Publish the events for a change in a task's health, or for a freeze or thaw. `unix_s` is its time, or 0."""

    def notify(kind: NoticeKind, text: str) -> None:
        notice = _task_notice(job, index, record=job.tasks[index], kind=kind, text=text)
        fx.notify(replace(notice, unix_s=unix_s))

    is_first = index in job.resumed and old == NO_CONDITION
    idleness = new.idleness
    is_due = idleness is not None and idleness.notice > (old.idleness.notice if old.idleness else 0)
    # A home that has restarted may have missed the notice, without which it must not cancel.
    if idleness is not None and is_due and (idleness.cancel_s or not is_first):
        notify(NoticeKind.TASK_GPU_IDLE, idleness.describe())
    if is_first:
        return
    if new.health is not old.health:
        if new.health is HealthState.UNHEALTHY:
            notify(NoticeKind.TASK_UNHEALTHY, format_notice_text("unhealthy", new.why))
        elif new.health is HealthState.HEALTHY:
            notify(NoticeKind.TASK_HEALTHY, "healthy")
    if new.checkpoint and new.checkpoint.warning not in ("", old.checkpoint and old.checkpoint.warning):
        notify_no_checkpoint(fx, job, index, new.checkpoint.warning)
    if new.frozen and not old.frozen:
        notify(NoticeKind.TASK_FROZEN, format_notice_text("frozen", _freeze_cause(new.frozen_for)))
    elif old.frozen and not new.frozen:
        notify(NoticeKind.TASK_THAWED, "resumed")


def _freeze_cause(frozen_for: FrozenFor | None) -> str:
    if frozen_for is None:
        return ""
    if frozen_for.job == NODE_PRESSURE:
        return "its node ran out of overcommitted resources; it resumes when enough are free"
    if frozen_for.job == SUSPENDED:
        return "suspended by an operator"
    return f"preempted {for_job(frozen_for.job)}, which has a higher tier"


def _notify_task(
    fx: Effects, job: Job, index: int, kind: NoticeKind, text: str, node: str = "", result: Result | None = None
) -> None:
    fx.notify(_task_notice(job, index, record=job.tasks[index], kind=kind, text=text, node=node, result=result))


def _task_notice(
    job: Job, index: int, record: TaskRecord, kind: NoticeKind, text: str, node: str = "", result: Result | None = None
) -> Notice:
    unix_s = 0.0
    if result is not None:
        unix_s = result.ended_unix_s
    elif kind in (NoticeKind.TASK_PLACED, NoticeKind.TASK_STARTED) and job.tasks.get(index) is record:
        unix_s = job.started_unix_s.get(index, 0.0)
    return Notice(
        kind,
        text,
        node=node or record.node,
        job=job.id,
        tasks=((index, index),),
        attempt=record.attempt,
        exit_code=None if result is None else result.exit_code,
        state=job.state.value if kind is NoticeKind.TASK_ENDED and job.finished else "",
        owner=job.record.owner,
        service=_service_of(job),
        unix_s=unix_s,
    )


def _service_of(job: Job) -> str:
    return job.spec.service.name if job.spec.service is not None else ""


def cancellation_text(reason: str, by: str) -> str:
    """Return the text of a cancellation event, which names the user or else the reason."""
    if by:
        return f"cancelled by {by}"
    return format_notice_text("cancelled", reason.removeprefix("cancelled").strip())
