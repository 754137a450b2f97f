"""Every agent's part in the power states: it closes its own host, and confirms that the host is empty or ready."""

from collections import Counter

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.executor.executor import Executor
from scheduler.model.messages import WakeHosts
from scheduler.model.power import (
    EXCLUDED_REASON,
    HostPower,
    PlanPower,
    PowerChange,
    PowerRecordsChanged,
    PowerRequest,
    PowerState,
)
from scheduler.placement.requirements import failover_host
from scheduler.power.controller import PowerController
from scheduler.power.spare import SPARE_REASON, SpareCapacity
from scheduler.power.standby import Standby
from scheduler.queue.leader import QueueLeader
from scheduler.queue.wakes import WakePlan
from scheduler.services.controller import ServiceController
from scheduler.services.global_mode import is_global
from scheduler.settings.shared import Component, Shared

REQUEST_S = 20.0
"""How long a home's request for hosts is valid without a repetition."""


class PowerRole(Component):
    """Handles the power events of one agent, and runs the controller while the agent is the queue leader."""

    def __init__(self, shared: Shared, executor: Executor, leader: QueueLeader, services: ServiceController) -> None:
        super().__init__(shared)
        self._executor = executor
        self._leader = leader
        self._services = services
        self.standby = Standby(shared)
        self._controller = PowerController(shared, self.standby, leader.waitlist, leader.plan)

    def on_records(self, fx: Effects, event: PowerRecordsChanged) -> None:
        self.standby.on_records(fx.now, event.records)
        own = event.records.get(self._me) or HostPower(self._me)
        is_closed = own.state is not PowerState.AWAKE
        # An automatic sleep is cancelled if a service has just arrived, so it evicts none.
        evicts = own.state is PowerState.DRAINING and own.request in (PowerRequest.SLEEP, PowerRequest.REBOOT)
        self._executor.drain_state.close_for_power(fx, is_closed=is_closed, evicts=evicts)

    def on_wake_hosts(self, fx: Effects, _home: str, item: WakeHosts) -> None:
        self._controller.requested |= {name: fx.now + REQUEST_S for name in item.names if name in self.standby.records}

    def on_plan(self, fx: Effects, event: PlanPower) -> list[PowerChange]:
        if not (self._settings.power.enabled or self.standby.records):
            return []
        self.standby.refresh(fx.now, event.needed, self._global_instances())
        own_change = self._own_change(event)
        changes = [own_change] if own_change is not None else []
        if not (self._leader.knows_queue and event.can_switch):
            self._controller.clear()
            return changes
        return changes + self._controller.plan(fx.now, event.needed)

    def reasons_to_stay_awake(self, now: float) -> dict[str, str]:
        """Return why hosts do not sleep automatically, apart from the reasons for `PlanPower.needed`."""
        no_jobs = WakePlan(self._view, self._leader.plan, now, now)
        spare = SpareCapacity(self._settings.power.spare, self._view.nodes(), no_jobs)
        reasons = dict(self._controller.reserved_hosts(now))
        for node in sorted(self._view.nodes(), key=lambda node: -node.keep_rank):
            if self.standby.is_kept_as_leader(node):
                reasons[node.name] = "it is the queue leader"
            elif self.standby.is_excluded(node):
                reasons[node.name] = EXCLUDED_REASON
            elif node.usable and not node.is_empty:
                reasons[node.name] = "it has tasks"
            elif node.usable and node.is_idle and node.name not in reasons and not spare.give_up(node):
                reasons[node.name] = SPARE_REASON
        return reasons

    def _global_instances(self) -> Counter[str]:
        return Counter(
            node
            for service in self._services.definitions.all()
            if is_global(service.spec_of(service.version))
            for node, _ in self._services.table.of_service(service.key)
        )

    def _own_change(self, event: PlanPower) -> PowerChange | None:
        record = self.standby.records.get(self._me)
        reporter = self._executor.reporter
        if record is None or reporter.measured is None or failover_host(reporter.report()):
            return None
        report = reporter.report()
        if record.state is PowerState.DRAINING:
            # A result that its home node has not acknowledged would be unavailable while the host sleeps.
            if report.containers or any(self._executor.occupants(finished=True)) or not event.is_released:
                return None
            report = replace(report, accepting=not self._executor.drain_state.is_cordoned, draining=False)
            return PowerChange(record, record.to(PowerState.DRAINED, event.unix_s, report=report))
        has_returned = record.state in (PowerState.ASLEEP, PowerState.STARTING, PowerState.FAILED)
        if not has_returned or reporter.disabled_reason:
            return None
        may_go_off = record.report is not None and record.report.boot_epoch == self._boot_epoch
        is_retry_due = record.is_still_running and event.unix_s >= record.since_unix_s + self._settings.power.retry_s
        if not may_go_off or is_retry_due or record.request is PowerRequest.WAKE:
            return PowerChange(record, record.to_awake(self._boot_epoch, event.unix_s))
        return None if record.is_still_running else PowerChange(record, record.to_still_running(event.unix_s))
