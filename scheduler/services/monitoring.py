"""Monitor a service's version after all its instances have become ready, and handle the failure of an update.

A version is *proved* once one of its instances has run for the monitoring period, and none has failed in that time.
The period is not stored, so it starts again with a new controller.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.rollout import STUCK_S, RolloutInstance
from scheduler.model.notice import NoticeKind
from scheduler.model.service import Service
from scheduler.model.spec.deploy import FailureAction
from scheduler.services.definitions import Definitions
from scheduler.services.events import emit_service_event
from scheduler.services.shared_volumes import rolled_back
from scheduler.settings.shared import Component, Shared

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


class UpdateMonitor(Component):
    """The trials of the services that this node controls."""

    def __init__(self, shared: Shared, definitions: Definitions[Service]) -> None:
        super().__init__(shared)
        self._definitions = definitions
        self._trials: dict[str, VersionTrial] = {}

    def forget(self, key: str) -> None:
        self._trials.pop(key, None)

    def advance(self, fx: Effects, service: Service, instances: Sequence[RolloutInstance], final_failure: str) -> bool:
        """Monitor the latest healthy version, even if it is being replaced. Return whether the definition changed.

        `final_failure` is the new failure of an instance of that version whose job has finished, or "".
        """
        spec = service.spec_of(service.proven)
        if spec is None or not service.has_trial or not service.replicas:
            self.forget(service.key)
            return False
        instances = [instance for instance in instances if instance.version == service.proven and not instance.leaving]
        trial = self._trials.get(service.key)
        if trial is None or trial.version != service.proven or final_failure:
            trial = self._trials[service.key] = VersionTrial(service.proven, instances, fx.now)
        period_s = MONITOR_S if spec.deploy.monitor_s is None else spec.deploy.monitor_s
        failure = trial.observe(instances, fx.now, period_s) or final_failure
        if failure and service.version == service.proven and not service.update_failure:
            self.fail_update(fx, service.with_failed_trial(), failure)
            return True
        proved_s = trial.proved_s(period_s)
        changed = service
        if failure:
            changed = service.with_failed_trial()
        elif proved_s is not None and fx.now >= proved_s:
            changed = service.with_passed_trial()
        elif proved_s is not None:
            self._timers.set(("service_trial", service.key), proved_s)
        if changed != service:
            self._definitions.write(fx, service.key, changed, status_only=True)
        return changed != service

    def fail_update(self, fx: Effects, service: Service, reason: str) -> None:
        """Roll the desired version back, or only record its failure if it must keep running."""
        kind = NoticeKind.SERVICE_FAILED
        text = f"deployment of version {service.version} failed: {reason}"
        if service.may_roll_back:
            changed = replace(rolled_back(service), failed=service.version, why=reason)
            text += f"; rolling back to version {changed.version}" if changed.version else ""
        else:
            changed = replace(service, update_failure=reason)
            if not service.awaits_proof:
                kind = NoticeKind.SERVICE_STEP
                text = f"version {service.version} is not proved yet: {reason}"
        self._definitions.write(fx, service.key, changed, status_only=True)
        emit_service_event(fx, service, kind, text)


def is_paused(service: Service) -> bool:
    """Return whether a failed rollout must not continue. With `no_restart`, it would repeat the failed instances."""
    has_failed = bool(service.update_failure) and service.version != service.proven
    return has_failed and (service.deploy.failure_action is FailureAction.PAUSE or service.deploy.no_restart)
