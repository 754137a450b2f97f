"""The life of a task at its home, as one table: (phase, step) -> phase. Anything not listed raises.

A task's users see `State`; inside, `pending` has three phases: waiting for a place, asked for at a node, and admitted
there but not yet started. A step that the table does not list raises IllegalTransition and changes nothing.
"""

from __future__ import annotations

import enum

import msgspec

from scheduler.model.errors import IllegalTransition
from scheduler.model.job import State
from scheduler.model.task import ATTEMPTS_KEPT, PreviousAttempt, Result, TaskRecord


class Phase(enum.StrEnum):
    """Where a task is, finer than the states that users see."""

    WAITING = "waiting"
    ASKED = "requested"
    ADMITTED = "admitted"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    LOST = "lost"


class Step(enum.StrEnum):
    ASK = "request"  # a new attempt is written, then asked for
    ADMIT = "admit"  # the node took the attempt
    REFUSE = "refuse"  # the node refused it
    START = "start"  # its container runs
    SUCCEED = "succeed"
    FAIL = "fail"
    RETRY = "retry"  # the attempt is over without counting; another one will follow
    LOSE = "lose"  # the attempt is lost and no other follows
    CANCEL = "cancel"


_ENDS = {
    Step.SUCCEED: Phase.SUCCEEDED,
    Step.FAIL: Phase.FAILED,
    Step.RETRY: Phase.WAITING,
    Step.LOSE: Phase.LOST,
    Step.CANCEL: Phase.CANCELLED,
}

TRANSITIONS: dict[Phase, dict[Step, Phase]] = {
    Phase.WAITING: {Step.ASK: Phase.ASKED, Step.CANCEL: Phase.CANCELLED},
    # Messages may overtake each other: a start or an end can arrive before the admission.
    Phase.ASKED: {Step.ADMIT: Phase.ADMITTED, Step.REFUSE: Phase.WAITING, Step.START: Phase.RUNNING, **_ENDS},
    Phase.ADMITTED: {Step.START: Phase.RUNNING, **_ENDS},
    Phase.RUNNING: dict(_ENDS),
    Phase.SUCCEEDED: {},
    Phase.FAILED: {},
    Phase.CANCELLED: {},
    Phase.LOST: {},
}

LIVE = frozenset({Phase.ASKED, Phase.ADMITTED, Phase.RUNNING})
FINAL = frozenset(phase for phase, steps in TRANSITIONS.items() if not steps)

_TRIES = frozenset({Step.SUCCEED, Step.FAIL, Step.RETRY, Step.LOSE})
_PENDING = frozenset({Phase.WAITING, Phase.ASKED, Phase.ADMITTED})


def phase_of(record: TaskRecord) -> Phase:
    if record.state is not State.PENDING:
        return Phase(record.state.value)
    if not record.node:
        return Phase.WAITING
    return Phase.ADMITTED if record.admitted else Phase.ASKED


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
    over = phase not in LIVE
    return msgspec.structs.replace(
        record,
        state=State.PENDING if phase in _PENDING else State(phase.value),
        attempt=record.attempt + (step is Step.ASK),
        node=_node_after(record, step, phase, node),
        boot_epoch=boot_epoch if step is Step.ASK else record.boot_epoch,
        admitted=phase in (Phase.ADMITTED, Phase.RUNNING),
        reason=reason,
        result=result if phase in FINAL else None,
        tries=record.tries + (over and step in _TRIES and not record.leaving),
        leaving="" if over else record.leaving,
        again=record.again and not over,
        previous=_followed(record, reason, result) if step is Step.RETRY else record.previous,
    )


def _followed(record: TaskRecord, reason: str, result: Result | None) -> tuple[PreviousAttempt, ...]:
    """Return the previous attempts with this one; those that never ran would only take the others' places."""
    if phase_of(record) is Phase.ASKED if result is None else result.unfit and not result.started_unix_s:
        return record.previous
    over = PreviousAttempt(record.attempt, record.node, reason, result)
    return (*record.previous, over)[-ATTEMPTS_KEPT:]


def with_late_result(record: TaskRecord, attempt: int, node: str, result: Result) -> TaskRecord:
    """Return the record with the end of an attempt that was cancelled, or replaced, before it had ended.

    It decides nothing any more; the same record where it has no place for it.
    """
    if record.state is State.CANCELLED and record.result is None and (record.attempt, record.node) == (attempt, node):
        return msgspec.structs.replace(record, result=result)
    for place, each in enumerate(record.previous):
        if each.result is None and (each.attempt, each.node) == (attempt, node):
            ended = msgspec.structs.replace(each, result=result)
            return msgspec.structs.replace(
                record, previous=(*record.previous[:place], ended, *record.previous[place + 1 :])
            )
    return record


def _node_after(record: TaskRecord, step: Step, phase: Phase, node: str) -> str:
    if step is Step.ASK:
        if not node:
            raise IllegalTransition("An attempt must be requested from a node.")
        return node
    return "" if phase is Phase.WAITING else record.node
