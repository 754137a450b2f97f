"""The lifecycle of a task at its home, as a transition table from (phase, step) to phase.

Users see only `State`. Internally, `pending` has three phases: waiting for placement, requested from a node, and
admitted but not started. A step that is not in the table raises IllegalTransition and changes nothing.
"""

import enum

import msgspec

from scheduler.model.attempt_terms import AttemptTerms
from scheduler.model.errors import IllegalTransition
from scheduler.model.job import State
from scheduler.model.task import (
    ATTEMPT_HISTORY_MAX,
    CONTINUED_ATTEMPTS_MAX,
    AttemptOutput,
    PreviousAttempt,
    Result,
    TaskRecord,
)


class Phase(enum.StrEnum):
    """The internal phase of a task, which is more detailed than its user-visible `State`."""

    WAITING = "waiting"
    REQUESTED = "requested"
    ADMITTED = "admitted"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    LOST = "lost"


class Transition(enum.StrEnum):
    REQUEST = "request"  # A new attempt is recorded and requested.
    ADMIT = "admit"  # The node admitted the attempt.
    REFUSE = "refuse"  # The node refused the attempt.
    START = "start"  # The container is running.
    SUCCEED = "succeed"
    FAIL = "fail"
    RETRY = "retry"  # The attempt is over, and another one follows.
    LOSE = "lose"  # The attempt was lost, and none follows.
    CANCEL = "cancel"


_FINISHING_STEPS = {
    Transition.SUCCEED: Phase.SUCCEEDED,
    Transition.FAIL: Phase.FAILED,
    Transition.RETRY: Phase.WAITING,
    Transition.LOSE: Phase.LOST,
    Transition.CANCEL: Phase.CANCELLED,
}

TRANSITIONS: dict[Phase, dict[Transition, Phase]] = {
    Phase.WAITING: {Transition.REQUEST: Phase.REQUESTED, Transition.CANCEL: Phase.CANCELLED},
    # Messages can be reordered, so a start or an exit can arrive before the admission.
    Phase.REQUESTED: {
        Transition.ADMIT: Phase.ADMITTED,
        Transition.REFUSE: Phase.WAITING,
        Transition.START: Phase.RUNNING,
        **_FINISHING_STEPS,
    },
    Phase.ADMITTED: {Transition.START: Phase.RUNNING, **_FINISHING_STEPS},
    Phase.RUNNING: dict(_FINISHING_STEPS),
    Phase.SUCCEEDED: {},
    Phase.FAILED: {},
    Phase.CANCELLED: {},
    Phase.LOST: {},
}

LIVE = frozenset({Phase.REQUESTED, Phase.ADMITTED, Phase.RUNNING})
FINAL = frozenset(phase for phase, steps in TRANSITIONS.items() if not steps)

_TRIES = frozenset({Transition.SUCCEED, Transition.FAIL, Transition.RETRY, Transition.LOSE})
_PENDING = frozenset({Phase.WAITING, Phase.REQUESTED, Phase.ADMITTED})
_STATE_OF_PHASE = {phase: State.PENDING if phase in _PENDING else State(phase.value) for phase in Phase}
_PHASE_OF_STATE = {state: phase for phase, state in _STATE_OF_PHASE.items() if phase not in _PENDING}


def state_of(phase: Phase) -> State:
    return _STATE_OF_PHASE[phase]


def phase_of(record: TaskRecord) -> Phase:
    if record.state is not State.PENDING:
        return _PHASE_OF_STATE[record.state]
    if not record.node:
        return Phase.WAITING
    return Phase.ADMITTED if record.admitted else Phase.REQUESTED


def advance(
    record: TaskRecord,
    step: Transition,
    *,
    node: str = "",
    boot_epoch: int = 0,
    terms: AttemptTerms | None = None,
    reason: str = "",
    result: Result | None = None,
    follows_first_rank: bool = False,
    may_have_run: bool = False,
    is_continued: bool = False,
) -> TaskRecord:
    """Return a task's record after a step. Raises IllegalTransition if the step is not allowed.

    `node`, `boot_epoch` and `terms` apply to REQUEST, and `result` applies to the steps that finish an attempt.
    `follows_first_rank` is true for the members of a gang other than rank 0. `may_have_run` is true for a lost
    attempt that was requested before the home restarted, because the ledger does not record starts. With
    `is_continued`, the record retains the location of each attempt's output.
    """
    phase = TRANSITIONS[phase_of(record)].get(step)
    if phase is None:
        raise IllegalTransition(f"The step '{step}' is not allowed for a task that is {phase_of(record)}.")
    finished = phase not in LIVE
    counts_as_try = finished and step in _TRIES and not record.leaving
    is_recorded = phase is Phase.WAITING and (may_have_run or _has_run(record, result, follows_first_rank))
    return msgspec.structs.replace(
        record,
        state=_STATE_OF_PHASE[phase],
        attempt=record.attempt + 1 if step is Transition.REQUEST else record.attempt,
        node=_node_after(record, step, phase, node),
        boot_epoch=boot_epoch if step is Transition.REQUEST else record.boot_epoch,
        terms=terms if step is Transition.REQUEST else record.terms,
        admitted=phase in (Phase.ADMITTED, Phase.RUNNING),
        reason=reason,
        result=result if phase in FINAL else None,
        tries=record.tries + 1 if counts_as_try else record.tries,
        leaving="" if finished else record.leaving,
        again=record.again and not finished,
        previous=_extend_history(record, reason, result) if is_recorded else record.previous,
        continued=_extend_continued(record) if is_recorded and is_continued else record.continued,
        preempted_unix_s=0.0 if phase is Phase.WAITING else record.preempted_unix_s,
        tries_before_loss=None,
    )


def reinstated(record: TaskRecord) -> TaskRecord:
    """Undo the loss of a missing attempt. It is REQUESTED again, so that its node's report advances it as usual."""
    if record.tries_before_loss is None:
        raise IllegalTransition("Cannot reinstate an attempt that is not missing.")
    node = record.previous[-1].node
    return msgspec.structs.replace(
        record,
        node=node,
        reason=f"continues on {node}, which is reachable again",
        tries=record.tries_before_loss,
        previous=record.previous[:-1],
        tries_before_loss=None,
    )


def _has_run(record: TaskRecord, result: Result | None, follows_first_rank: bool) -> bool:
    """Return whether the current attempt belongs in the attempt history.

    Attempts that never ran are omitted, to leave room for others. The exception is a gang member whose node had a
    fault while rank 0 records the attempt. Without that member, the attempt would list only the healthy nodes.
    """
    if result is None:
        return phase_of(record) is not Phase.REQUESTED
    return not result.unfit or result.started_unix_s > 0 or follows_first_rank


def _extend_history(record: TaskRecord, reason: str, result: Result | None) -> tuple[PreviousAttempt, ...]:
    attempt = PreviousAttempt(
        record.attempt,
        record.node,
        reason,
        result,
        record.preempted_unix_s or msgspec.UNSET,
        layout=record.layout or msgspec.UNSET,
        terms=record.terms or msgspec.UNSET,
        grant=record.grant or msgspec.UNSET,
    )
    return (*record.previous, attempt)[-ATTEMPT_HISTORY_MAX:]


def _extend_continued(record: TaskRecord) -> tuple[AttemptOutput, ...]:
    """Return the record's `continued` with the attempt that the next entry of its history displaces."""
    if len(record.previous) < ATTEMPT_HISTORY_MAX:
        return record.continued
    dropped = record.previous[0]
    result = dropped.result or Result()
    output = AttemptOutput(dropped.attempt, dropped.node, result.written, result.ended_unix_s)
    return (*record.continued, output)[-CONTINUED_ATTEMPTS_MAX:]


def with_late_result(record: TaskRecord, attempt: int, node: str, result: Result) -> TaskRecord:
    """Return the record with the result of an attempt that was cancelled or replaced before it exited.

    The result is informational and does not change the task's state. If the record has no entry for the attempt, it is
    returned unchanged.
    """
    if record.result is None and (record.attempt, record.node) == (attempt, node):
        if record.state is State.LOST:  # Its outcome is discarded, but its time is charged.
            times = {name: getattr(result, name) for name in ("started_unix_s", "ended_unix_s", "stood", "whole_node")}
            return msgspec.structs.replace(record, result=Result(error=record.reason, weights=result.weights, **times))
        if record.state is State.CANCELLED:
            return msgspec.structs.replace(record, result=result)
        if record.state is State.SUCCEEDED:  # It only held a node for a batch script, so its own exit means nothing.
            result = msgspec.structs.replace(result, exit_code=0, signal=None, timed_out=False, error=None)
            return msgspec.structs.replace(record, result=result)
    for position, previous in enumerate(record.previous):
        if previous.result is None and (previous.attempt, previous.node) == (attempt, node):
            history = list(record.previous)
            history[position] = msgspec.structs.replace(previous, result=result)
            return msgspec.structs.replace(record, previous=tuple(history))
    return record


def _node_after(record: TaskRecord, step: Transition, phase: Phase, node: str) -> str:
    if step is Transition.REQUEST:
        if not node:
            raise IllegalTransition("Cannot start an attempt without the name of a node.")
        return node
    return "" if phase is Phase.WAITING else record.node
