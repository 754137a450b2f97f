"""When a task counts as healthy: a grace, failures in a row, successes in a row."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler.executor.task_health import (
    STARTING_INTERVAL_S,
    TRANSITIONS,
    HealthChange,
    TaskHealth,
    check_of,
    restarts,
    takes_images_check,
)
from scheduler.model.condition import TEXT_MAX, HealthState, shorten_text
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.health import Health, HttpCheck, ImageHealth, OnUnhealthy, check
from scheduler.model.spec.life import Life
from scheduler.model.spec.service import ServiceMember
from scheduler.model.validate import validate

STARTING, HEALTHY, UNHEALTHY = HealthState.STARTING, HealthState.HEALTHY, HealthState.UNHEALTHY
CHECK = Health(tcp=80, interval_s=10.0, start_period_s=30.0, failures_max=3, successes_min=2)


def played(task: TaskHealth, outcomes: str, took_s: float = 0.5) -> list[HealthState]:
    """The states after each check, made when it was due: `+` went well, `-` did not."""
    states = []
    for outcome in outcomes:
        began_s = task.next_s
        task.on_result(began_s, began_s + took_s, "" if outcome == "+" else "refused")
        states.append(task.state)
    return states


def test_every_state_that_is_checked_has_a_row_and_no_row_leads_back_to_the_start() -> None:
    assert set(TRANSITIONS) == set(HealthState) - {HealthState.NONE}
    for state, row in TRANSITIONS.items():
        assert state not in row.values()
        assert STARTING not in row.values()


def test_failures_in_the_grace_do_not_count_and_are_followed_by_a_check_soon() -> None:
    task = TaskHealth(CHECK, 100.0)
    assert set(played(task, "-" * 20)) == {STARTING}
    assert task.next_s == 100.0 + 20 * STARTING_INTERVAL_S
    assert task.why == "refused", "what keeps it from being up is told"
    while task.next_s < 130.0:
        played(task, "-")
    assert played(task, "--") == [STARTING, STARTING]
    assert played(task, "-") == [UNHEALTHY]


def test_the_grace_is_over_once_it_was_healthy() -> None:
    task = TaskHealth(CHECK, 0.0)
    assert played(task, "++") == [STARTING, HEALTHY]
    assert played(task, "---") == [HEALTHY, HEALTHY, UNHEALTHY]


def test_only_consecutive_results_change_a_tasks_health() -> None:
    task = TaskHealth(CHECK, 0.0)
    assert played(task, "+-+-+-++") == [STARTING] * 7 + [HEALTHY]
    assert set(played(task, "--+--+--+")) == {HEALTHY}
    assert played(task, "---") == [HEALTHY, HEALTHY, UNHEALTHY]
    assert played(task, "+-++") == [UNHEALTHY, UNHEALTHY, UNHEALTHY, HEALTHY]


def test_only_changes_are_told() -> None:
    task = TaskHealth(Health(tcp=80, start_period_s=0.0), 0.0)
    told = [task.on_result(time, time, failure) for time, failure in enumerate(["", "", "x", "y", "z", "z", ""])]
    assert told == [True, False, False, False, True, False, True]


def test_checks_neither_overlap_nor_run_late() -> None:
    task = TaskHealth(CHECK, 0.0)
    played(task, "++")
    before_s = task.next_s
    played(task, "+", took_s=2.0)
    assert task.next_s == before_s + CHECK.interval_s
    before_s = task.next_s
    played(task, "+", took_s=25.0)
    assert task.next_s == before_s + 25.0


def test_what_failed_before_a_freeze_does_not_count_after_it() -> None:
    task = TaskHealth(CHECK, 0.0)
    played(task, "++--")
    task.resume(500.0)
    assert task.next_s == 500.0
    assert played(task, "--") == [HEALTHY, HEALTHY]


@given(st.text(alphabet="+-", max_size=60), st.integers(1, 5), st.integers(1, 5), st.floats(0, 100))
def test_health_is_what_the_last_long_enough_run_of_equal_results_says(
    outcomes: str, most: int, least: int, grace_s: float
) -> None:
    task = TaskHealth(Health(tcp=1, failures_max=most, successes_min=least, start_period_s=grace_s), 0.0)
    expected, counted = STARTING, ""
    for outcome in outcomes:
        in_grace = expected is STARTING and task.next_s < grace_s
        played(task, outcome)
        counted = counted.rstrip("+") if in_grace and outcome == "-" else counted + outcome
        if counted.endswith("-" * most):
            expected = UNHEALTHY
        elif counted.endswith("+" * least):
            expected = HEALTHY
        assert task.state is expected


def test_a_long_failure_keeps_its_end() -> None:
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
def test_a_wrong_check_is_named(health: Health, field: str) -> None:
    with pytest.raises(InvalidSpec) as refused:
        check(health)
    assert refused.value.field == field


def test_a_task_without_a_network_is_checked_from_inside_alone() -> None:
    spec = JobSpec("web", ("true",), Resources(100, 1 << 20), network="none", life=Life(health=Health(tcp=80)))
    with pytest.raises(InvalidSpec, match=r"life\.health.*without a network"):
        validate(spec)


def test_a_turn_that_changes_nothing_is_in_no_row() -> None:
    assert HealthChange.RECOVERED not in TRANSITIONS[HEALTHY]
    assert HealthChange.FAILED not in TRANSITIONS[UNHEALTHY]


OF_IMAGE = Health(("look",), interval_s=30.0, timeout_s=7.0, start_period_s=0.0, unhealthy=OnUnhealthy.REPORT)
MEMBER, BY_PORT = ServiceMember("web", 1, 1), ServiceMember("web", 1, 1, port_check=True)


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
def test_an_images_check_counts_for_services_without_their_own(
    life: Life, member: ServiceMember | None, counts: bool
) -> None:
    assert takes_images_check(job_with(life, member)) == counts


def test_an_images_check_keeps_what_the_job_does_not_change_and_ends_nothing_unasked() -> None:
    spec = job_with(Life(health=CHECK, image_health=ImageHealth(interval_s=2.0)), BY_PORT)
    assert check_of(spec, OF_IMAGE) == Health(("look",), 0, None, 2.0, 7.0, 2.0, unhealthy=OnUnhealthy.REPORT)
    assert check_of(spec, None) == CHECK
    assert (restarts(spec, of_image=True), restarts(spec, of_image=False)) == (False, True)
    assert restarts(job_with(Life(image_health=ImageHealth(unhealthy=OnUnhealthy.RESTART))), of_image=True)


@pytest.mark.parametrize(
    "life", [Life(image_health=ImageHealth(interval_s=0.0)), Life(health=CHECK, image_health=ImageHealth(off=True))]
)
def test_changes_of_an_images_check_have_the_same_bounds_and_stand_alone(life: Life) -> None:
    with pytest.raises(InvalidSpec, match=r"life\.health"):
        validate(job_with(life))
