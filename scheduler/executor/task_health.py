"""The state machine of a task's health checks: a check's outcome in, the task's health and next check out.

During its start a task has a grace: failures don't count, and checks come more often, to notice early that it is up.
Afterwards a number of failures in a row makes it unhealthy, and a number of successes healthy again, as with Docker's
HEALTHCHECK and Kubernetes' probes. The node ends an unhealthy task itself, so that it ends even when its home is away.
Makes no checks and has no clock.
"""

from __future__ import annotations

import enum

from msgspec.structs import replace

from scheduler.model.condition import Condition, HealthState, shorten_text
from scheduler.model.job import JobSpec
from scheduler.model.spec.health import Health, ImageHealth, OnUnhealthy

STARTING_INTERVAL_S = 1.0
"""Between checks in the grace, or less where the job says so."""


def uses_image_check(spec: JobSpec) -> bool:
    """Whether its image's own check counts, if there is one: for services without theirs, and where a job says so."""
    changes, member = spec.life.image_health, spec.service
    if changes is not None:
        return not changes.off
    return member is not None and (spec.life.health is None or member.port_check)


def effective_check(spec: JobSpec, of_image: Health | None) -> Health | None:
    """Return how a task is checked. `of_image`: its image's own check, where that counts.

    Docker looks for the first time after one interval, and the times in images and Compose files rely on that. Here
    the first look is at once, so that interval belongs to the grace.
    """
    check = spec.life.health if of_image is None else (spec.life.image_health or ImageHealth()).apply_to(of_image)
    as_docker = of_image is not None or (spec.service is not None and not restarts_when_unhealthy(spec, of_image=False))
    if check is None or not as_docker:
        return check
    return replace(check, start_period_s=max(check.start_period_s, check.interval_s))


def restarts_when_unhealthy(spec: JobSpec, *, of_image: bool) -> bool:
    """Whether a task is ended once it is unhealthy."""
    check = spec.life.image_health if of_image else spec.life.health
    return check is not None and check.unhealthy is OnUnhealthy.RESTART


def is_healthy(spec: JobSpec, condition: Condition) -> bool:
    """Whether a task that runs is healthy, or has no check. Its node tells of a check before it tells of the start."""
    return condition.health is HealthState.HEALTHY or not is_checked(spec, condition)


def is_checked(spec: JobSpec, condition: Condition) -> bool:
    return spec.life.health is not None or condition.uses_image_check


class HealthChange(enum.StrEnum):
    """What a row of checks has shown."""

    RECOVERED = "risen"
    FAILED = "fallen"


TRANSITIONS: dict[HealthState, dict[HealthChange, HealthState]] = {
    HealthState.STARTING: {HealthChange.RECOVERED: HealthState.HEALTHY, HealthChange.FAILED: HealthState.UNHEALTHY},
    HealthState.HEALTHY: {HealthChange.FAILED: HealthState.UNHEALTHY},
    HealthState.UNHEALTHY: {HealthChange.RECOVERED: HealthState.HEALTHY},
}
"""What is not listed changes nothing."""


class TaskHealth:
    """The health of one task from `now_s` on. `next_s`: when it is to be checked next."""

    def __init__(self, check: Health, now_s: float) -> None:
        self._check = check
        self._grace_until_s = now_s + check.start_period_s
        self._successes = self._failures = 0
        self.state = HealthState.STARTING
        self.reason = ""
        self.next_s = now_s

    def on_result(self, started_s: float, now_s: float, failure: str) -> bool:
        """Take the outcome of a check ("": it went well); return whether there is something to tell."""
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
        """It was frozen, and nobody looked: what failed before does not count."""
        self._failures = 0
        self.next_s = now_s

    def condition(self) -> Condition:
        return Condition(health=self.state, why=self.reason)

    def _failed(self, failure: str, *, counts: bool) -> None:
        self._successes = 0
        self._failures += counts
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
        after = TRANSITIONS[self.state].get(change)
        if after is not None:
            self.state, self.reason = after, reason
