"""Monitor a service's version after all its instances have become ready, until the version is proved.

A version is *proved* once one of its instances has run for the monitoring period, and none has failed in that time.
The period is not stored, so it starts again with a new controller.
"""

from __future__ import annotations

from collections.abc import Sequence

from scheduler.core.rollout import STUCK_S, RolloutInstance

MONITOR_S = 30.0
"""The monitoring period of a service that sets none."""


class VersionTrial:
    """The monitoring of one version. `instances` are those of that version, and their earlier failures do not count."""

    def __init__(self, version: int, instances: Sequence[RolloutInstance], now: float) -> None:
        self.version = version
        self._started_s = now
        self._failures = {instance.job: instance.failures for instance in instances}
        self._ready_since_s: dict[int, float] = {}

    def observe(self, instances: Sequence[RolloutInstance], now: float, period_s: float) -> str:
        """Record the state of the instances. Return the reason for a new failure, or ""."""
        failed = [
            instance
            for instance in instances
            if instance.failures > self._failures.get(instance.job, 0) and not instance.was_lost
        ]
        self._failures = {instance.job: instance.failures for instance in instances}
        if failed:
            self._ready_since_s = {}
            return failed[0].why or "an instance failed"
        earlier = self._ready_since_s
        self._ready_since_s = {
            instance.job: earlier.get(instance.job, now)
            for instance in instances
            if instance.ready or (instance.job in earlier and instance.serves and not instance.unhealthy)
        }
        if now >= self._started_s + period_s + STUCK_S:
            self._started_s = now
            return f"no instance stayed healthy for {period_s:g} seconds"
        return ""

    def proved_s(self, period_s: float) -> float | None:
        """Return the time at which the version is proved unless an instance fails, or None if none is ready."""
        if not self._ready_since_s:
            return None
        return min(self._ready_since_s.values()) + period_s
