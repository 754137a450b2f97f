"""Decide the changes of the hosts' power states. The queue leader runs this state machine.

Each plan starts from the stored records, so a new leader continues every transition of its predecessor. It only
restarts the timers, which delays a transition but never shortens it.
"""

from collections.abc import Collection, Iterator
from math import inf
from typing import Any

from msgspec.structs import replace

from scheduler.model.formatting import format_duration
from scheduler.model.power import HostPower, PowerChange, PowerRequest, PowerState, Program
from scheduler.model.settings import Reservation
from scheduler.placement.node import Membership, Node
from scheduler.power.spare import SPARE_REASON, SpareCapacity
from scheduler.power.standby import Standby
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.waitlist import Waitlist
from scheduler.queue.wakes import WakePlan
from scheduler.settings.shared import Component, Shared

DRAIN_TIMEOUT_S = 120.0
"""How long an idle host may take to confirm that it is empty and holds nothing that the cluster needs."""
KILL_MARGIN_S = 2.0
"""The time that an agent gets to kill a program after its deadline."""
RETRY_FACTOR_MAX = 8
PLAN_INTERVAL_S = 1.0
RATE_WINDOW_S = 60.0
ABSENCE_S = 20.0
"""How long a rolling reboot waits for an unreachable agent, which may be restarting, before it skips the host."""
JOB_REASON = "a waiting job needs it"
"""All users can read a host's reason, so it has no job ID."""


class PowerController(Component):
    """The leader's decisions. `next_s` is the earliest time at which the latest plan could change by itself."""

    def __init__(self, shared: Shared, standby: Standby, waitlist: Waitlist, plan: BackfillPlan) -> None:
        super().__init__(shared)
        self._standby = standby
        self._waitlist = waitlist
        self._plan = plan
        self._idle_since_s: dict[str, float] = {}
        self._seen: dict[str, tuple[HostPower, float]] = {}
        """The first sighting of each host's current state."""
        self._absent_since_s: dict[str, float] = {}
        self._started: dict[str, int] = {}
        """The serial of the latest start for which this node has run the program, by host."""
        self._recent_starts: dict[tuple[str, int], float] = {}
        """The time of each start that counts against `start_rate`, by host and serial."""
        self.requested: dict[str, float] = {}
        """The hosts to which services are about to move, each with the expiry of the request."""
        self._has_planned = False
        """Whether this node has counted the starts since it became the leader."""
        self._now = 0.0
        self.next_s = inf
        shared.view.on_use = self._restart_idle_time

    def clear(self) -> None:
        self._idle_since_s.clear()
        self._seen.clear()
        self._absent_since_s.clear()
        self._started.clear()
        self._has_planned = False

    def _restart_idle_time(self, name: str) -> None:
        """Record the use of a host at once, because a task can start and exit between two plans."""
        self._idle_since_s.pop(name, None)

    def plan(self, now: float, needed: Collection[str]) -> list[PowerChange]:
        """Return the changes to attempt. The hosts in `needed` must be awake."""
        self._now = now
        self.next_s = inf
        records = self._standby.records
        setting = self._settings.power
        idle = [node for node in self._view.nodes() if node.is_idle and node.usable]
        self._idle_since_s = {node.name: self._idle_since_s.get(node.name, now) for node in idle}
        sleepy = [node for node in idle if self._has_been_idle(node)]
        jobs = WakePlan(self._view, self._plan, now, now + self._standby.typical_boot_s + PLAN_INTERVAL_S)
        if setting.enabled and (sleepy or any(node.is_standby for node in self._view.nodes())):
            jobs.place_queue(self._waitlist, is_in_order=self._config.queue_policy == "fcfs")
            for reservation in self._plan.reservations.values():
                self._has_passed(reservation.due_s - self._standby.typical_boot_s)
                self._has_passed(reservation.due_s)
        spare = SpareCapacity(setting.spare if setting.enabled else {}, self._view.nodes(), jobs)
        wanted = dict(self.reserved_hosts(now)) | dict.fromkeys(needed, "the cluster needs it")
        self.requested = {name: until_s for name, until_s in self.requested.items() if until_s > now}
        wanted |= dict.fromkeys(self.requested, "a service moves to it")
        wanted |= dict.fromkeys(jobs.taken, JOB_REASON) | dict.fromkeys(spare.to_wake, SPARE_REASON)
        self._count_starts()
        in_turn = sorted(records, key=lambda name: name not in needed)  # Jobs must not use up the start rate first.
        changes = [self._advance(records[name], wanted.get(name, "")) for name in in_turn]
        for node in sorted(sleepy, key=lambda node: -node.keep_rank):
            if node.name not in wanted and not self._is_held_soon(node) and spare.give_up(node):
                reason = f"idle for {format_duration(setting.idle_s)}"
                changes.append(self._change(node.name, PowerState.DRAINING, reason=reason, by=""))
        return [change for change in changes if change is not None]

    def _has_passed(self, time_s: float) -> bool:
        """Return whether a time has come. Otherwise it counts for `next_s`."""
        if time_s > self._now:
            self.next_s = min(self.next_s, time_s)
        return time_s <= self._now

    def _count_starts(self) -> None:
        """Update the starts of the last minute. A new leader finds those of its predecessor in the records."""
        starts = self._recent_starts
        for record in self._standby.records.values() if self._settings.power.start_rate else ():
            if record.state is PowerState.STARTING:
                starts.setdefault((record.name, record.serial), self._wall.to_monotonic(record.since_unix_s))
            elif record.state is PowerState.AWAKE and record.boot_s and not self._has_planned:
                # It may have started in the last minute, although its boot is over.
                starts.setdefault((record.name, record.serial - 1), self._wall.to_monotonic(record.since_unix_s))
        self._has_planned = True
        self._recent_starts = {key: at_s for key, at_s in starts.items() if not self._has_passed(at_s + RATE_WINDOW_S)}

    def _has_been_idle(self, node: Node) -> bool:
        idle_s = self._settings.power.idle_s
        record = self._standby.records.get(node.name)
        if record is not None and record.request is not PowerRequest.NONE:
            return False
        if record is not None and record.failures:
            idle_s = max(idle_s, self._retry_s(record))
        return self._has_passed(self._idle_since_s[node.name] + idle_s)

    def _is_held_soon(self, node: Node) -> bool:
        """Return whether a waiting job is expected to start on a host before the host could be off and on again."""
        cycle_s = self._settings.power.stop_timeout_s + self._standby.boot_s(node.name)
        return any(self._now <= hold.shadow_s < self._now + cycle_s for hold in self._plan.holds.get(node.name, ()))

    def reserved_hosts(self, now: float) -> Iterator[tuple[str, str]]:
        """Yield the hosts of the reservations that are active or about to begin, each with the reason.

        A reservation for root alone is a maintenance window, during which hosts may be off.
        """
        self._now = now
        setting = self._settings.power
        for name, reservation in self._settings.of_kind(Reservation) if setting.enabled else ():
            is_maintenance = reservation.users == ("root",) and not reservation.accounts
            if not is_maintenance and not self._has_passed(self._wall.to_monotonic(reservation.end_unix_s)):
                start_s = self._wall.to_monotonic(reservation.start_unix_s)
                for host in reservation.nodes:
                    if self._has_passed(start_s - setting.stop_timeout_s - self._standby.boot_s(host)):
                        yield host, f"reservation {name} needs it"

    def _retry_s(self, record: HostPower) -> float:
        factor: int = min(RETRY_FACTOR_MAX, 2 ** max(0, record.failures - 1))
        return self._settings.power.retry_s * factor

    # --- Transitions

    def _advance(self, record: HostPower, wanted_for: str) -> PowerChange | None:
        """Return the next change of a host. `wanted_for` is the reason why it should be awake, or ""."""
        if self._misses_reboot(record):
            error = "it was not rebooted, because its agent is unreachable"
            return self._change(record.name, PowerState.AWAKE, request=PowerRequest.NONE, error=error, failures=0)
        if record.state is PowerState.AWAKE:
            return self._from_awake(record)
        first, since_s = self._seen.get(record.name, (None, 0.0))
        if first is None or (first.serial, first.since_unix_s) != (record.serial, record.since_unix_s):
            since_s = self._now
            self._seen[record.name] = record, since_s
        match record.state:
            case PowerState.DRAINING | PowerState.DRAINED:
                return self._from_closed(record, since_s, wanted_for)
            case PowerState.STOPPING:
                return self._from_stopping(record, since_s)
            case PowerState.ASLEEP:
                return self._from_asleep(record, wanted_for)
            case PowerState.STARTING:
                return self._from_starting(record)
            case PowerState.FAILED:
                return self._from_failed(record)

    def _misses_reboot(self, record: HostPower) -> bool:
        """Return whether a reboot waits for the confirmation of an agent that has been unreachable for too long."""
        is_waiting = record.state is PowerState.DRAINING and record.request is PowerRequest.REBOOT
        if not is_waiting or self._view.has_host(record.name):
            self._absent_since_s.pop(record.name, None)
            return False
        return self._has_passed(self._absent_since_s.setdefault(record.name, self._now) + ABSENCE_S)

    def _from_awake(self, record: HostPower) -> PowerChange | None:
        if record.request is PowerRequest.WAKE:
            if not self._view.has_host(record.name):  # It has failed, or was switched off by hand.
                return self._start(record, record.reason)
            self._restart_idle_time(record.name)
            return PowerChange(record, replace(record, request=PowerRequest.NONE, error="", failures=0))
        if record.request is PowerRequest.SLEEP or (record.request is PowerRequest.REBOOT and self._has_turn(record)):
            return self._change(record.name, PowerState.DRAINING, error="")
        if record.failures and self._has_gone_off_late(record):
            change = self._start(record, "it went off late")
            # Without its old report, a host that is only cut off opens again. It may have tasks.
            return change and replace(change, new=replace(change.new, report=None))
        return None

    def _has_gone_off_late(self, record: HostPower) -> bool:
        node = self._view.get(record.name)
        if not self._settings.power.enabled or node is None or node.report is None or record.is_cordoned:
            return False
        return node.membership in (Membership.FAILED, Membership.LEFT) and node.report.accepting

    def _has_turn(self, record: HostPower) -> bool:
        """Return whether a host may begin its reboot. Every leader selects the same hosts of a rollout."""
        unfinished = sorted(
            (other.state is PowerState.AWAKE, other.name)
            for other in self._standby.records.values()
            if other.request is PowerRequest.REBOOT and other.rollout == record.rollout
        )
        return (True, record.name) in unfinished[: record.at_once]

    def _from_closed(self, record: HostPower, since_s: float, wanted_for: str) -> PowerChange | None:
        if record.request is PowerRequest.WAKE:
            return self._change(record.name, PowerState.AWAKE, request=PowerRequest.NONE)
        if record.request is PowerRequest.NONE:
            node = self._view.get(record.name)
            is_late = record.state is PowerState.DRAINING and self._has_passed(since_s + DRAIN_TIMEOUT_S)
            if wanted_for or is_late or node is None or not node.is_idle:
                return self._change(record.name, PowerState.AWAKE, reason=wanted_for)
        if record.state is PowerState.DRAINING:
            return None
        timeout_s = self._settings.power.stop_timeout_s
        stopping = self._change(record.name, PowerState.STOPPING, stop_timeout_s=timeout_s, error="", output="")
        return replace(stopping, program=Program.OFF, deadline_s=self._now + timeout_s)

    def _from_stopping(self, record: HostPower, since_s: float) -> PowerChange | None:
        # Clocks can differ, so the wait for the program's deadline starts when this node first saw the record.
        if not self._has_passed(since_s + record.stop_timeout_s + KILL_MARGIN_S):
            return None
        # Gossip can lag, so only the host's own agent may conclude that it still runs.
        request = PowerRequest.NONE if record.request is PowerRequest.SLEEP else record.request
        return self._change(record.name, PowerState.ASLEEP, request=request, error="")

    def _from_asleep(self, record: HostPower, wanted_for: str) -> PowerChange | None:
        if record.request is PowerRequest.SLEEP:
            return PowerChange(record, replace(record, request=PowerRequest.NONE))
        if record.is_still_running:  # Its own agent opens it, unless the host goes off after all.
            has_gone_off = not self._view.has_host(record.name)
            return self._change(record.name, PowerState.ASLEEP, error="", failures=0) if has_gone_off else None
        if record.request is not PowerRequest.NONE:
            return self._start(record, record.reason)
        node = self._view.get(record.name)
        if not record.by and node is not None and node.idle_containers is None:
            wanted_for = wanted_for or "it may no longer sleep"
        return self._start(replace(record, by=""), wanted_for) if wanted_for and not record.is_cordoned else None

    def _from_starting(self, record: HostPower) -> PowerChange | None:
        timeout_s = self._settings.power.boot_timeout_s
        deadline_s = self._wall.to_monotonic(record.since_unix_s + timeout_s)
        if self._has_passed(deadline_s):
            error = f"its agent was not ready within {format_duration(timeout_s)}"
            return PowerChange(record, record.to_failed(error, self._wall.unix_s(self._now)))
        if self._started.get(record.name) == record.serial or (record.is_cordoned and not record.request):
            return None
        # The previous leader may have failed before it ran the program. Switching a host on twice is harmless.
        self._started[record.name] = record.serial
        return PowerChange(record, record, Program.ON, deadline_s)

    def _from_failed(self, record: HostPower) -> PowerChange | None:
        if record.request is PowerRequest.SLEEP:
            return self._change(record.name, PowerState.ASLEEP, request=PowerRequest.NONE, error="", failures=0)
        retry_s = self._wall.to_monotonic(record.since_unix_s + self._retry_s(record))
        may_retry = record.request is PowerRequest.REBOOT or not record.is_cordoned
        if record.request is PowerRequest.WAKE or (may_retry and self._has_passed(retry_s)):
            return self._start(record, record.reason)
        return None

    def _start(self, record: HostPower, reason: str) -> PowerChange | None:
        """Return the change that switches a host on, or None if the start rate does not allow that yet."""
        if rate := self._settings.power.start_rate:
            key = record.name, record.serial + 1
            if key not in self._recent_starts and len(self._recent_starts) >= rate:
                return None
            self._recent_starts[key] = self._now
        failures = record.failures if record.state is PowerState.FAILED else 0
        starting = self._change(record.name, PowerState.STARTING, reason=reason, by=record.by, failures=failures)
        self._started[record.name] = starting.new.serial
        return replace(starting, program=Program.ON, deadline_s=self._now + self._settings.power.boot_timeout_s)

    def _change(self, name: str, state: PowerState, **fields: Any) -> PowerChange:
        old = self._standby.records.get(name)
        return PowerChange(old, (old or HostPower(name)).to(state, self._wall.unix_s(self._now), **fields))
