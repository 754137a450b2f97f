"""Tests for what follows a task's exit: restart policies, backoff, and the stop and warning signals."""

from itertools import product
from pathlib import Path

import pytest

from scheduler.home.restart_policy import (
    RESTART_RULES,
    AttemptOutcome,
    NextStep,
    WorkloadKind,
    classify_exit,
    workload_kind,
)
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobKind, JobSpec, OnLost
from scheduler.model.resources import Resources
from scheduler.model.spec.life import Life, Restart, check
from scheduler.model.task import Result, TaskRecord
from scheduler.model.validate import validate

WARNED = Life(warn_signal="USR1", warn_s=60.0)


@pytest.mark.parametrize(
    ("restart", "after_success", "after_failure"),
    [(Restart.ALWAYS, True, True), (Restart.ON_FAILURE, False, True), (Restart.NEVER, False, False)],
)
def test_restart_policy_decides_after_success_and_failure(
    restart: Restart, after_success: bool, after_failure: bool
) -> None:
    life = Life(restart=restart)
    assert (life.should_restart(True), life.should_restart(False)) == (after_success, after_failure)


def test_backoff_doubles_up_to_maximum() -> None:
    life = Life(backoff_s=2.0, backoff_max_s=10.0)
    assert [life.restart_delay_s(tries, 1.0, 300.0) for tries in range(5)] == [2.0, 4.0, 8.0, 10.0, 10.0]
    assert [Life().restart_delay_s(tries, 1.0, 3.0) for tries in range(4)] == [1.0, 2.0, 3.0, 3.0]
    assert Life(backoff_s=600.0).restart_delay_s(0, 1.0, 300.0) == 600.0, "what the job says is never shortened"
    assert Life().restart_delay_s(10**6, 1.0, 300.0) == 300.0


@pytest.mark.parametrize(
    ("life", "field"),
    [
        (Life(backoff_s=-1.0), "life.backoff_s"),
        (Life(backoff_s=float("nan")), "life.backoff_s"),
        (Life(backoff_max_s=1e9), "life.backoff_max_s"),
        (Life(backoff_s=5.0, backoff_max_s=1.0), "life.backoff_max_s"),
        (Life(stop_signal="KILL"), "life.stop_signal"),
        (Life(stop_signal="SIGTERM"), "life.stop_signal"),
        (Life(warn_signal="STOP", warn_s=1.0), "life.warn_signal"),
        (Life(warn_signal="USR1"), "life.warn_s"),
        (Life(warn_s=60.0), "life.warn_s"),
        (Life(warn_signal="USR1", warn_s=float("inf")), "life.warn_s"),
        (Life(warn_alone=True), "life.warn_alone"),
    ],
)
def test_invalid_backoff_or_signal_is_rejected_with_field_name(life: Life, field: str) -> None:
    with pytest.raises(InvalidSpec) as refused:
        check(life)
    assert refused.value.field == field


@pytest.mark.parametrize("time_limit_s", [None, 30.0, 60.0])
def test_warning_signal_requires_longer_time_limit(time_limit_s: float | None) -> None:
    spec = JobSpec("x", ("true",), Resources(100, 1 << 20), time_limit_s=time_limit_s, life=WARNED)
    with pytest.raises(InvalidSpec, match=r"life\.warn_s"):
        validate(spec)
    validate(JobSpec("x", ("true",), Resources(100, 1 << 20), time_limit_s=61.0, life=WARNED))


RESULTS = [
    Result(exit_code=code, started_unix_s=started, stopped=stopped, unfit=unfit, unhealthy=unhealthy, error=error)
    for code, started, stopped, unfit, unhealthy, error in product(
        (0, 3, None), (0.0, 9.0), (False, True), (False, True), ("", "no answer"), (None, "no such image")
    )
]


def test_transition_table_covers_every_exit_and_workload() -> None:
    met = set()
    for result, leaving, on_lost, kind, restart in product(RESULTS, ("", "drained"), OnLost, JobKind, Restart):
        spec = JobSpec("x", ("true",), Resources(100, 1 << 20), kind=kind, life=Life(restart=restart))
        ended = classify_exit(TaskRecord(leaving=leaving), on_lost, result)
        work = workload_kind(spec, result)
        follows = RESTART_RULES[ended, work]
        met.add((ended, work))
        assert (follows is NextStep.SUCCEED) <= result.success, "only what succeeded has succeeded"
        assert (follows in (NextStep.FAIL, NextStep.RETRY_COMMAND)) <= (
            ended in (AttemptOutcome.FAILED, AttemptOutcome.UNHEALTHY)
        ), "nothing fails that never ran"
        assert follows is not NextStep.RESTART or kind is JobKind.SERVICE, "no batch task runs for ever"
        if leaving and not result.success:
            assert follows is NextStep.ON_LOST, "what had to leave runs elsewhere, whatever its end"
    assert met == {(ended, work) for ended, work in RESTART_RULES if work is not WorkloadKind.GANG}


def test_manual_contains_restart_transition_table() -> None:
    page = (Path(__file__).parents[3] / "docs/guides/workflows.md").read_text()
    for ended in AttemptOutcome:
        assert f"| {ended.capitalize()} | {' | '.join(RESTART_RULES[ended, work] for work in WorkloadKind)} |" in page
