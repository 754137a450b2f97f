"""The rules that the simulations and the endurance test share accept correct histories and report wrong ones."""

import pytest

from scheduler.model.job import OnLost, State
from sim.checks.guarantees import Attempt, attempt_errors, result_errors


@pytest.mark.parametrize(
    ("attempts", "rejected_with"),
    [
        ([Attempt(2, 5), Attempt(1, 0, 5)], {OnLost.FAIL}),
        ([Attempt(1, 0, 6), Attempt(2, 5)], {OnLost.FAIL, OnLost.SINGLE}),
        ([Attempt(2, 0, 4), Attempt(1, 5, 6)], {OnLost.FAIL, OnLost.SINGLE}),
        ([Attempt(1, 0, 4), Attempt(1, 5)], set(OnLost)),
    ],
    ids=["consecutive", "overlapping", "outdated", "repeated"],
)
def test_attempts_are_judged_by_on_lost(attempts: list[Attempt], rejected_with: set[OnLost]) -> None:
    assert {on_lost for on_lost in OnLost if any(attempt_errors(attempts, on_lost))} == rejected_with


@pytest.mark.parametrize(
    ("outcomes", "rejected"),
    [([], State.SUCCEEDED), ([State.FAILED], State.SUCCEEDED), ([State.SUCCEEDED], State.FAILED)],
)
def test_recorded_state_must_match_a_container(outcomes: list[State], rejected: State) -> None:
    assert [state for state in State if any(result_errors(state, outcomes))] == [rejected]
