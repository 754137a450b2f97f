"""Tests for a task's health state: the start period, consecutive failures and consecutive successes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler.executor.task_health import (
    STARTING_INTERVAL_S,
    TRANSITIONS,
    HealthChange,
    TaskHealth,
    effective_check,
    restarts_when_unhealthy,
    uses_image_check,
)
from scheduler.model.condition import TEXT_MAX, HealthState, shorten_text
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.health import Health, HttpCheck, ImageHealth, OnUnhealthy, check
from scheduler.model.spec.life import Life
from scheduler.model.spec.service import ServiceMember
from scheduler.model.validate import validate

STARTING = HealthState.STARTING
HEALTHY = HealthState.HEALTHY
UNHEALTHY = HealthState.UNHEALTHY
CHECK = Health(tcp=80, interval_s=10.0, start_period_s=30.0, failures_max=3, successes_min=2)


def run_checks(task: TaskHealth, outcomes: str, took_s: float = 0.5) -> list[HealthState]:
    """Run each check when it is due, and return the state after each.

    In `outcomes`, `+` is a success and `-` is a failure.
    """
    states = []
    for outcome in outcomes:
        began_s = task.next_s
        task.on_result(began_s, began_s + took_s, "" if outcome == "+" else "refused")
        states.append(task.state)
    return states


def test_transition_table_covers_checked_states_and_never_returns_to_starting() -> None:
    assert set(TRANSITIONS) == set(HealthState) - {HealthState.NONE}
    for state, row in TRANSITIONS.items():
        assert state not in row.values()
        assert STARTING not in row.values()


def test_failures_in_start_period_do_not_count_and_are_rechecked_soon() -> None:
    task = TaskHealth(CHECK, 100.0)
    assert set(run_checks(task, "-" * 20)) == {STARTING}
    assert task.next_s == 100.0 + 20 * STARTING_INTERVAL_S
    assert task.reason == "refused", "what keeps it from being up is told"
    while task.next_s < 130.0:
        run_checks(task, "-")
    assert run_checks(task, "--") == [STARTING, STARTING]
    assert run_checks(task, "-") == [UNHEALTHY]


def test_start_period_is_over_once_task_is_healthy() -> None:
    task = TaskHealth(CHECK, 0.0)
    assert run_checks(task, "++") == [STARTING, HEALTHY]
    assert run_checks(task, "---") == [HEALTHY, HEALTHY, UNHEALTHY]


def test_only_consecutive_results_change_health() -> None:
    task = TaskHealth(CHECK, 0.0)
    assert run_checks(task, "+-+-+-++") == [STARTING] * 7 + [HEALTHY]
    assert set(run_checks(task, "--+--+--+")) == {HEALTHY}
    assert run_checks(task, "---") == [HEALTHY, HEALTHY, UNHEALTHY]
    assert run_checks(task, "+-++") == [UNHEALTHY, UNHEALTHY, UNHEALTHY, HEALTHY]


def test_only_changes_are_reported() -> None:
    task = TaskHealth(Health(tcp=80, start_period_s=0.0), 0.0)
    changed = [task.on_result(time, time, failure) for time, failure in enumerate(["", "", "x", "y", "z", "z", ""])]
    assert changed == [True, False, False, False, True, False, True]


def test_checks_neither_overlap_nor_drift() -> None:
    task = TaskHealth(CHECK, 0.0)
    run_checks(task, "++")
    before_s = task.next_s
    run_checks(task, "+", took_s=2.0)
    assert task.next_s == before_s + CHECK.interval_s
    before_s = task.next_s
    run_checks(task, "+", took_s=25.0)
    assert task.next_s == before_s + 25.0


def test_failure_count_resets_after_freeze() -> None:
    task = TaskHealth(CHECK, 0.0)
    run_checks(task, "++--")
    task.resume(500.0)
    assert task.next_s == 500.0
    assert run_checks(task, "--") == [HEALTHY, HEALTHY]


@given(st.text(alphabet="+-", max_size=60), st.integers(1, 5), st.integers(1, 5), st.floats(0, 100))
def test_health_follows_last_sufficient_streak_of_results(outcomes: str, most: int, least: int, grace_s: float) -> None:
    task = TaskHealth(Health(tcp=1, failures_max=most, successes_min=least, start_period_s=grace_s), 0.0)
    expected = STARTING
    counted = ""
    for outcome in outcomes:
        in_grace = expected is STARTING and task.next_s < grace_s
        run_checks(task, outcome)
        counted = counted.rstrip("+") if in_grace and outcome == "-" else counted + outcome
        if counted.endswith("-" * most):
            expected = UNHEALTHY
        elif counted.endswith("+" * least):
            expected = HEALTHY
        assert task.state is expected


def test_long_failure_text_is_truncated_at_the_start() -> None:
    assert shorten_text("x" * TEXT_MAX) == "x" * TEXT_MAX
    text = shorten_text("x" * 5000 + "no route to host")
    assert (len(text), text[:4], text[-16:]) == (TEXT_MAX, "...x", "no route to host")


@pytest.mark.parametrize(
    ("health", "field"),
    [
        (Health(), "life.health"),
        (Health(tcp=80, command=("true",)), "life.health"),
        (Health(tcp=70_000), "life.health.tcp"),
        (Health(command=("",)), "life.health.command"),
        (Health(command=("a\0b",)), "life.health.command"),
        (Health(tcp=1, interval_s=0.0), "life.health.interval_s"),
        (Health(tcp=1, timeout_s=float("inf")), "life.health.timeout_s"),
        (Health(tcp=1, start_period_s=-1.0), "life.health.start_period_s"),
        (Health(tcp=1, failures_max=0), "life.health.failures_max"),
        (Health(tcp=1, successes_min=9999), "life.health.successes_min"),
        (Health(http=HttpCheck(port=0)), "life.health.http.port"),
        (Health(http=HttpCheck(port=80, path="x")), "life.health.http.path"),
        (Health(http=HttpCheck(port=80, path="/\r\nX: y")), "life.health.http.path"),
        (Health(http=HttpCheck(port=80, host="a\r\nb")), "life.health.http.host"),
        (Health(http=HttpCheck(port=80, status_min=99)), "life.health.http.status_min"),
        (Health(http=HttpCheck(port=80, status_min=300, status_max=200)), "life.health.http.status_max"),
    ],
)
def test_invalid_health_check_is_rejected_with_field_name(health: Health, field: str) -> None:
    with pytest.raises(InvalidSpec) as refused:
        check(health)
    assert refused.value.field == field


def test_port_check_requires_network() -> None:
    spec = JobSpec("web", ("true",), Resources(100, 1 << 20), network="none", life=Life(health=Health(tcp=80)))
    with pytest.raises(InvalidSpec, match=r"life\.health.*without a network"):
        validate(spec)


def test_transition_table_has_no_self_transitions() -> None:
    assert HealthChange.RECOVERED not in TRANSITIONS[HEALTHY]
    assert HealthChange.FAILED not in TRANSITIONS[UNHEALTHY]


IMAGE_CHECK = Health(("look",), interval_s=30.0, timeout_s=7.0, start_period_s=0.0, unhealthy=OnUnhealthy.REPORT)
MEMBER = ServiceMember("web", 1, 1)
BY_PORT = ServiceMember("web", 1, 1, port_check=True)


def job_with(life: Life, member: ServiceMember | None = None) -> JobSpec:
    return JobSpec("web", ("serve",), Resources(100, 1 << 24), life=life, service=member)


@pytest.mark.parametrize(
    ("life", "member", "counts"),
    [
        (Life(), MEMBER, True),
        (Life(health=CHECK), BY_PORT, True),
        (Life(image_health=ImageHealth(interval_s=1.0)), None, True),
        (Life(), None, False),
        (Life(health=CHECK), MEMBER, False),
        (Life(image_health=ImageHealth(off=True)), MEMBER, False),
    ],
)
def test_image_check_applies_to_services_without_their_own_check(
    life: Life, member: ServiceMember | None, counts: bool
) -> None:
    assert uses_image_check(job_with(life, member)) == counts


def test_image_check_merges_overrides_and_restarts_only_on_request() -> None:
    spec = job_with(Life(health=CHECK, image_health=ImageHealth(interval_s=2.0)), BY_PORT)
    assert effective_check(spec, IMAGE_CHECK) == Health(("look",), 0, None, 2.0, 7.0, 2.0, unhealthy=OnUnhealthy.REPORT)
    assert effective_check(spec, None) == CHECK
    assert (restarts_when_unhealthy(spec, of_image=True), restarts_when_unhealthy(spec, of_image=False)) == (
        False,
        True,
    )
    assert restarts_when_unhealthy(
        job_with(Life(image_health=ImageHealth(unhealthy=OnUnhealthy.RESTART))), of_image=True
    )


@pytest.mark.parametrize(
    "life", [Life(image_health=ImageHealth(interval_s=0.0)), Life(health=CHECK, image_health=ImageHealth(off=True))]
)
def test_image_check_overrides_are_validated(life: Life) -> None:
    with pytest.raises(InvalidSpec, match=r"life\.health"):
        validate(job_with(life))
