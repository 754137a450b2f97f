"""The life of a task at its home, as one table: (phase, step) -> phase. Anything not listed raises.

A task's users see `State`; inside, `pending` has three phases: waiting for a place, asked for at a node, and admitted
there but not yet started. A step that the table does not list raises IllegalTransition and changes nothing.
"""

from __future__ import annotations

import enum

import msgspec

from scheduler.model.errors import IllegalTransition
from scheduler.model.job import State
from scheduler.model.task import ATTEMPT_HISTORY_MAX, PreviousAttempt, Result, TaskRecord


class Phase(enum.StrEnum):
    """Where a task is, finer than the states that users see."""

    WAITING = "waiting"
    REQUESTED = "requested"
    ADMITTED = "admitted"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    LOST = "lost"


class Step(enum.StrEnum):
    REQUEST = "request"  # a new attempt is written, then asked for
    ADMIT = "admit"  # the node took the attempt
    REFUSE = "refuse"  # the node refused it
    START = "start"  # its container runs
    SUCCEED = "succeed"
    FAIL = "fail"
    RETRY = "retry"  # the attempt is over without counting; another one will follow
    LOSE = "lose"  # the attempt is lost and no other follows
    CANCEL = "cancel"


_FINISHING_STEPS = {
    Step.SUCCEED: Phase.SUCCEEDED,
    Step.FAIL: Phase.FAILED,
    Step.RETRY: Phase.WAITING,
    Step.LOSE: Phase.LOST,
    Step.CANCEL: Phase.CANCELLED,
}

TRANSITIONS: dict[Phase, dict[Step, Phase]] = {
    Phase.WAITING: {Step.REQUEST: Phase.REQUESTED, Step.CANCEL: Phase.CANCELLED},
    # Messages may overtake each other: a start or an end can arrive before the admission.
    Phase.REQUESTED: {
        Step.ADMIT: Phase.ADMITTED,
        Step.REFUSE: Phase.WAITING,
        Step.START: Phase.RUNNING,
        **_FINISHING_STEPS,
    },
    Phase.ADMITTED: {Step.START: Phase.RUNNING, **_FINISHING_STEPS},
    Phase.RUNNING: dict(_FINISHING_STEPS),
    Phase.SUCCEEDED: {},
    Phase.FAILED: {},
    Phase.CANCELLED: {},
    Phase.LOST: {},
}

LIVE = frozenset({Phase.REQUESTED, Phase.ADMITTED, Phase.RUNNING})
FINAL = frozenset(phase for phase, steps in TRANSITIONS.items() if not steps)

_TRIES = frozenset({Step.SUCCEED, Step.FAIL, Step.RETRY, Step.LOSE})
_PENDING = frozenset({Phase.WAITING, Phase.REQUESTED, Phase.ADMITTED})


def phase_of(record: TaskRecord) -> Phase:
    if record.state is not State.PENDING:
        return Phase(record.state.value)
    if not record.node:
        return Phase.WAITING
    return Phase.ADMITTED if record.admitted else Phase.REQUESTED


def advance(
    record: TaskRecord,
    step: Step,
    *,
    node: str = "",
    boot_epoch: int = 0,
    reason: str = "",
    result: Result | None = None,
) -> TaskRecord:
    """Return the record after a step; raises IllegalTransition when the table has no such step.

    `node` and `boot_epoch` belong to ASK, `result` to the end of an attempt.
    """
    phase = TRANSITIONS[phase_of(record)].get(step)
    if phase is None:
        raise IllegalTransition(f"The step '{step}' is not allowed for a task that is {phase_of(record)}.")
    finished = phase not in LIVE
    return msgspec.structs.replace(
        record,
        state=State.PENDING if phase in _PENDING else State(phase.value),
        attempt=record.attempt + (step is Step.REQUEST),
        node=_node_after(record, step, phase, node),
        boot_epoch=boot_epoch if step is Step.REQUEST else record.boot_epoch,
        admitted=phase in (Phase.ADMITTED, Phase.RUNNING),
        reason=reason,
        result=result if phase in FINAL else None,
        tries=record.tries + (finished and step in _TRIES and not record.leaving),
        leaving="" if finished else record.leaving,
        again=record.again and not finished,
        previous=_extend_history(record, reason, result) if step is Step.RETRY else record.previous,
    )


def _extend_history(record: TaskRecord, reason: str, result: Result | None) -> tuple[PreviousAttempt, ...]:
    """Return the previous attempts with this one; those that never ran would only take the others' places."""
    if phase_of(record) is Phase.REQUESTED if result is None else result.unfit and not result.started_unix_s:
        return record.previous
    attempt = PreviousAttempt(record.attempt, record.node, reason, result)
    return (*record.previous, attempt)[-ATTEMPT_HISTORY_MAX:]


def with_late_result(record: TaskRecord, attempt: int, node: str, result: Result) -> TaskRecord:
    """Return the record with the end of an attempt that was cancelled, or replaced, before it had ended.

    It decides nothing any more; the same record where it has no place for it.
    """
    if record.state is State.CANCELLED and record.result is None and (record.attempt, record.node) == (attempt, node):
        return msgspec.structs.replace(record, result=result)
    for position, each in enumerate(record.previous):
        if each.result is None and (each.attempt, each.node) == (attempt, node):
            ended = msgspec.structs.replace(each, result=result)
            return msgspec.structs.replace(
                record, previous=(*record.previous[:position], ended, *record.previous[position + 1 :])
            )
    return record


def _node_after(record: TaskRecord, step: Step, phase: Phase, node: str) -> str:
    if step is Step.REQUEST:
        if not node:
            raise IllegalTransition("An attempt must be requested from a node.")
        return node
    return "" if phase is Phase.WAITING else record.node
