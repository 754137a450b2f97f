"""The health state machine of a task. It takes check results and yields the health and the time of the next check.

During the start period, failures do not count and checks run more often, to detect readiness early. After that, a
number of consecutive failures makes the task unhealthy, and a number of consecutive successes makes it healthy again.
This matches Docker's HEALTHCHECK and Kubernetes probes.

The executing node stops an unhealthy task itself, so this works even while the home node is unreachable. This module
runs no checks and reads no clock.
"""

import enum

from msgspec.structs import replace

from scheduler.model.condition import Condition, HealthState, shorten_text
from scheduler.model.job import JobSpec
from scheduler.model.spec.health import Health, ImageHealth, OnUnhealthy

STARTING_INTERVAL_S = 1.0
"""Interval between checks during the start period, unless the job's own interval is shorter."""


def uses_image_check(spec: JobSpec) -> bool:
    """Return whether the image's health check applies, if the image has one.

    It applies to services without a check of their own, and to jobs that enable it.
    """
    overrides = spec.life.image_health
    member = spec.service
    if overrides is not None:
        return not overrides.off
    return member is not None and (spec.life.health is None or member.port_check)


def effective_check(spec: JobSpec, of_image: Health | None) -> Health | None:
    """Return a task's effective health check. `of_image` is the image's check, if that applies.

    Docker runs the first check after one interval, and the timings in images and Compose files rely on that. Fofoca
    runs it immediately, so the start period is extended to at least one interval.
    """
    if of_image is None:
        check = spec.life.health
    else:
        check = (spec.life.image_health or ImageHealth()).apply_to(of_image)
    has_docker_timing = of_image is not None or (
        spec.service is not None and not restarts_when_unhealthy(spec, of_image=False)
    )
    if check is None or not has_docker_timing:
        return check
    return replace(check, start_period_s=max(check.start_period_s, check.interval_s))


def restarts_when_unhealthy(spec: JobSpec, *, of_image: bool) -> bool:
    """Return whether a task is stopped when it becomes unhealthy."""
    check = spec.life.image_health if of_image else spec.life.health
    return check is not None and check.unhealthy is OnUnhealthy.RESTART


def is_healthy(spec: JobSpec, condition: Condition) -> bool:
    """Return whether a running task is healthy or has no check.

    A node reports the check before it reports the start.
    """
    return condition.health is HealthState.HEALTHY or not is_checked(spec, condition)


def is_checked(spec: JobSpec, condition: Condition) -> bool:
    return spec.life.health is not None or condition.uses_image_check


class HealthChange(enum.StrEnum):
    """The verdict from a series of consecutive check results."""

    RECOVERED = "risen"
    FAILED = "fallen"


TRANSITIONS: dict[HealthState, dict[HealthChange, HealthState]] = {
    HealthState.STARTING: {HealthChange.RECOVERED: HealthState.HEALTHY, HealthChange.FAILED: HealthState.UNHEALTHY},
    HealthState.HEALTHY: {HealthChange.FAILED: HealthState.UNHEALTHY},
    HealthState.UNHEALTHY: {HealthChange.RECOVERED: HealthState.HEALTHY},
}
"""Combinations that are not listed leave the state unchanged."""


class TaskHealth:
    """The health of one task, starting at `now_s`. `next_s` is the time of the next check."""

    def __init__(self, check: Health, now_s: float) -> None:
        self._check = check
        self._grace_until_s = now_s + check.start_period_s
        self._successes = self._failures = 0
        self.state = HealthState.STARTING
        self.reason = ""
        self.next_s = now_s

    def on_result(self, started_s: float, now_s: float, failure: str) -> bool:
        """Record a check result, where an empty `failure` means success. Return whether there is a change to report."""
        before = self.state, bool(self.reason)
        in_grace = self.state is HealthState.STARTING and started_s < self._grace_until_s
        if failure:
            self._failed(failure, counts=not in_grace)
        else:
            self._succeeded()
        interval_s = self._check.interval_s
        if in_grace and failure:
            interval_s = min(interval_s, STARTING_INTERVAL_S)
        self.next_s = max(now_s, started_s + interval_s)
        return before != (self.state, bool(self.reason))

    def resume(self, now_s: float) -> None:
        """Resume checks after a freeze. Earlier failures no longer count."""
        self._failures = 0
        self.next_s = now_s

    def condition(self) -> Condition:
        return Condition(health=self.state, why=self.reason)

    def _failed(self, failure: str, *, counts: bool) -> None:
        self._successes = 0
        if counts:
            self._failures += 1
        if self._failures >= self._check.failures_max:
            self._transition(HealthChange.FAILED, shorten_text(failure))
        elif self.state is HealthState.STARTING:
            self.reason = self.reason or shorten_text(failure)

    def _succeeded(self) -> None:
        self._failures = 0
        self._successes += 1
        if self._successes >= self._check.successes_min:
            self._transition(HealthChange.RECOVERED, "")

    def _transition(self, change: HealthChange, reason: str) -> None:
        next_state = TRANSITIONS[self.state].get(change)
        if next_state is not None:
            self.state = next_state
            self.reason = reason
