"""Tests for the task transition table: it covers every phase, final states never change, and unlisted transitions
raise.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler.home.lifecycle import FINAL, LIVE, TRANSITIONS, Phase, Transition, advance, phase_of
from scheduler.model.errors import IllegalTransition
from scheduler.model.job import State
from scheduler.model.task import Result, TaskRecord

RECORDS = {
    Phase.WAITING: TaskRecord(attempt=2, tries=1),
    Phase.REQUESTED: TaskRecord(attempt=2, node="n1"),
    Phase.ADMITTED: TaskRecord(attempt=2, node="n1", admitted=True),
    Phase.RUNNING: TaskRecord(State.RUNNING, attempt=2, node="n1", admitted=True),
    Phase.SUCCEEDED: TaskRecord(State.SUCCEEDED, attempt=2, node="n1", result=Result(exit_code=0)),
    Phase.FAILED: TaskRecord(State.FAILED, attempt=2, node="n1"),
    Phase.CANCELLED: TaskRecord(State.CANCELLED, attempt=2),
    Phase.LOST: TaskRecord(State.LOST, attempt=2, node="n1"),
}


@pytest.mark.parametrize("phase", Phase)
@pytest.mark.parametrize("step", Transition)
def test_every_task_transition_follows_the_table_or_raises(phase, step):
    record = RECORDS[phase]
    assert phase_of(record) is phase
    if step in TRANSITIONS[phase]:
        assert phase_of(advance(record, step, node="n2")) is TRANSITIONS[phase][step]
    else:
        with pytest.raises(IllegalTransition):
            advance(record, step, node="n2")


def test_table_covers_all_phases_and_matches_final_states():
    assert set(TRANSITIONS) == set(Phase)
    assert {phase.value for phase in FINAL} == {state.value for state in State if state.final}
    assert not LIVE & FINAL


@given(st.lists(st.sampled_from(list(Transition)), max_size=30))
def test_attempt_counters_never_decrease_and_final_state_never_changes(steps):
    record = TaskRecord()
    for step in steps:
        before = record
        try:
            record = advance(record, step, node="n1")
        except IllegalTransition:
            assert step not in TRANSITIONS[phase_of(before)]
            continue
        assert not before.state.final
        assert record.attempt == before.attempt + (step is Transition.REQUEST)
        assert before.tries <= record.tries <= record.attempt
        assert (phase_of(record) in LIVE) <= bool(record.node)


def test_lost_attempt_counts_toward_attempt_limit_but_refused_attempt_does_not():
    requested = advance(TaskRecord(), Transition.REQUEST, node="n1")
    assert advance(requested, Transition.REFUSE).tries == 0
    assert advance(advance(requested, Transition.ADMIT), Transition.RETRY).tries == 1


def test_attempt_requires_node():
    with pytest.raises(IllegalTransition):
        advance(TaskRecord(), Transition.REQUEST)
