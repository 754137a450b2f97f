"""Build this node's versioned report and distribute it.

The reporter holds the measured capacity and usage, and whether the node accepts new tasks. `capacity.py` tracks the
committed resources.

A report is sent directly where it matters: to a home node with each response, and to the queue leader on every
admission and release. All other nodes receive it by gossip (see `report_gossip.py`).
"""

import heapq
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.report_interval import idle_interval_s
from scheduler.executor.capacity import NodeCapacity, Release
from scheduler.executor.clock_check import ClockCheck
from scheduler.executor.leader_updates import LeaderUpdates, OnTaskEnded
from scheduler.executor.report_gossip import ReportGossip
from scheduler.executor.report_size import split_labels
from scheduler.model.errors import InvalidSpec
from scheduler.model.events import ResourcesMeasured
from scheduler.model.gpu_usage import GpuLoad
from scheduler.model.messages import ReportUpdate, TasksFailHere
from scheduler.model.report import FAULT_CHARS_MAX, NO_REASON, ExpectedRelease, PreemptibleCapacity, Report, SiteLoad
from scheduler.model.resources import WHOLE, Resources, without_zeros
from scheduler.placement.affinity import RunningTags
from scheduler.settings.shared import Component, Shared

CLOCK_GRACE_FACTOR = 1.2
"""Clock skew counts after this many report intervals."""
RELEASES_MAX = 16
"""Maximum number of expected releases in a report, which must stay small enough for gossip."""
FAILING_REPORTED_S = 900.0
"""How long the report mentions that an array has avoided this node."""
SHORTAGE_REPORTED_S = 60.0
"""How long the report mentions that a task could not get a resource here."""


class CpuOwed(NamedTuple):
    """The CPU that a frozen task is waiting for, its remaining run time and its full request."""

    cpu_milli: int
    remaining_s: float
    amount: Resources


@dataclass(frozen=True, slots=True)
class ReporterHooks:
    """The functions of other components that the reporter calls. The defaults describe a node without tasks."""

    before_sending: Callable[[Effects], None] = lambda _fx: None
    """Called before a report is sent, for components that may still change the free capacity."""
    cpu_owed: Callable[[], list[CpuOwed]] = list
    """Returns the frozen tasks in thaw order. They reclaim their CPU as it becomes free."""
    orphans: Callable[[], tuple[tuple[str, int], ...]] = tuple
    """Returns the counts of orphaned tasks."""
    drain_blockers: Callable[[], str] = str
    """Returns a description of the tasks that block a drain."""
    site_load: Callable[[], SiteLoad | None] = lambda: None
    """Returns the demand of the node's sites."""
    on_local_task_ended: OnTaskEnded = lambda _fx, _node, _ended: None
    """Notifies a queue leader on this node that a task has exited."""


class NodeReporter(Component):
    """Builds and sends this node's report.

    `epoch` is the highest queue leader epoch that this node has seen.
    """

    def __init__(self, shared: Shared, capacity: NodeCapacity, hooks: ReporterHooks) -> None:
        super().__init__(shared)
        self._capacity = capacity
        self._hooks = hooks
        self.boot_epoch = shared.boot_epoch
        self._sequence = 0
        self._changed = False
        self._report: Report | None = None
        self._offered: Report | None = None
        self._gossip = ReportGossip(shared, self._with_clock)
        self._push_due = False
        self._sent: dict[str, int] = {}
        self.leader_updates = LeaderUpdates(shared, self._send_to_leader, hooks.on_local_task_ended)
        self.running_tags = RunningTags()
        self.measured: ResourcesMeasured | None = None
        self.gpu_load: GpuLoad | None = None
        """It is published with the next report, and never causes one."""
        self.clock_check = ClockCheck(shared.number, grace_s=CLOCK_GRACE_FACTOR * shared.config.report_interval_s)
        self._recent_shortage = ""
        self._failing: tuple[int, int] | None = None
        self.accepting = True
        self.draining = False
        self.cordon_reason = NO_REASON
        self.drain_unix_s: int | None = None
        self.tiers: tuple[PreemptibleCapacity, ...] = ()
        self.epoch = 0
        self._timers.handle(report=self.on_timer, shortage=self.on_shortage_timer, failing=self._on_failing_timer)

    @property
    def version(self) -> int:
        """A number that changes whenever the report changes."""
        return self._sequence + 1 if self._outdated else self._sequence

    @property
    def _outdated(self) -> bool:
        return self._changed or self._capacity.changed

    @property
    def disabled_reason(self) -> str:
        """The fault that prevents this node from running tasks, or "". A cordon or drain does not count."""
        if offset_s := self.clock_check.offset_s:
            direction = "ahead of" if offset_s > 0 else "behind"
            return f"its clock is {abs(offset_s)} s {direction} most other nodes, which reject its calls"
        return self.measured.fault if self.measured is not None else ""

    def report(self) -> Report:
        """Return the latest report. It is empty before the first measurement."""
        if self._outdated or self._report is None:
            return self._build()
        return self._report

    def _build(self) -> Report:
        measured = self.measured or ResourcesMeasured(Resources(), Resources(), Resources())
        disabled_reason = self.disabled_reason
        overcommit = self._capacity.overcommit
        cpu_permille, memory_permille = overcommit.permille(measured.allocatable, self._capacity.committed)
        outlook = overcommit.outlook(measured.pressure)
        permille_max = self._capacity.memory_permille_max
        if permille_max is not None and permille_max < memory_permille:
            memory_permille = permille_max
            outlook = msgspec.structs.replace(outlook, learns_memory=True)
        headroom = self._capacity.headroom
        allocatable = measured.allocatable
        if self.measured is not None:
            allocatable += WHOLE + self._capacity.gpus.described(withdrawn=False)
        # Clients show the error of a draining node as the reason for the drain.
        recent_error = "" if self.draining else self._recent_shortage
        report = Report(
            node=self._me,
            number=self._number,
            boot_epoch=self.boot_epoch,
            sequence=self._sequence,
            capacity=Resources(measured.capacity.cpu_milli, measured.capacity.memory_bytes),
            allocatable=allocatable,
            committed=without_zeros(self._capacity.committed),
            used=measured.used,
            cpu_ratio_permille=cpu_permille,
            memory_ratio_permille=memory_permille,
            containers=self._capacity.containers,
            accepting=self.accepting and not disabled_reason,
            labels=measured.labels,
            draining=self.draining,
            ends=self._expected_releases(),
            tiers=self.tiers,
            trouble=(disabled_reason or self._hooks.drain_blockers() or recent_error)[:FAULT_CHARS_MAX],
            clock_off_s=self.clock_check.offset_s,
            orphans=self._hooks.orphans(),
            closed_for=self.cordon_reason,
            drain_unix_s=self.drain_unix_s,
            failing=self._failing,
            outlook=outlook,
            spare=(headroom.cpu_milli, headroom.memory_bytes),
            gpu_reserve=self._config.gpu_reserve,
            sites=self._hooks.site_load(),
            gpu_load=self.gpu_load,
            withdrawn=(Resources(extra=measured.withdrawn) + self._capacity.gpus.described(withdrawn=True)).extra,
            withdrawals=measured.withdrawals,
        )
        report = self.running_tags.add_to(report)
        if not self._capacity.exclusive:
            return report
        return msgspec.structs.replace(report, committed=report.permitted)

    def _expected_releases(self) -> tuple[ExpectedRelease, ...]:
        """Return the times at which committed capacity is expected to become free.

        If there are too many, adjacent releases are merged at the later time, so that none is reported too early.
        """
        releases = self._capacity.releases()
        if owed := self._hooks.cpu_owed():
            free = self._capacity.free_without(keys=(), frozen=())
            releases = _after_cpu_owed(releases, owed, free.cpu_milli)
        group_size = max(1, math.ceil(len(releases) / RELEASES_MAX))
        expected = []
        for start in range(0, len(releases), group_size):
            group = releases[start : start + group_size]
            if group_size == 1:
                amount = group[0].amount
            else:
                amount = sum((release.amount for release in group), Resources())
            expected.append(ExpectedRelease(math.ceil(group[-1].at_s * 1000), self._capacity.freed_by(amount)))
        if expected and len(releases) == self._capacity.containers:
            if self._capacity.exclusive:  # The report shows everything as committed, whatever the task requested.
                return (ExpectedRelease(expected[-1].at_ms, self._capacity.permitted),)
            expected[-1] = ExpectedRelease(expected[-1].at_ms, expected[-1].amount + WHOLE)
        return tuple(expected)

    # --- Updates

    def set_tiers(self, tiers: tuple[PreemptibleCapacity, ...]) -> None:
        self.tiers = tiers
        self._changed = True
        self.push()

    def refresh(self) -> None:
        """Mark this node's resource report for rebuilding, and send it to the queue leader at the end of the event."""
        self._changed = True
        self.push()

    def measure(self, now: float, measured: ResourcesMeasured) -> None:
        """Store a new measurement of this node's resources and labels, and mark the node's report for rebuilding.

        Raises InvalidSpec if the labels are too large to gossip.
        """
        old, self.measured = self.measured, measured
        has_network = any(label == "network" for label, _ in measured.labels)
        self.running_tags.addresses.capacity = self._config.containers_max if has_network else None
        had_fault = self._report is not None and bool(self._report.trouble)
        # In a large cluster, the reports that a new agent receives first can be minutes old.
        self.clock_check.grace_s = CLOCK_GRACE_FACTOR * idle_interval_s(self._config, self._view.alive_count)
        if self.clock_check.measure(now, measured.unix_s):
            # Other nodes judge this node's clock by its last report.
            self._gossip.force_full_report()
        # Release 0.10 would show the internal dimensions to users, and count them in its scores.
        self._capacity.set_gpus(measured.gpus, describes=self._cluster_version.allows(11))
        built = self._build()
        if old is None or old.labels != measured.labels:
            try:
                split_labels(built)  # only to check their size
            except InvalidSpec:
                self.measured = old
                raise
        is_unchanged = old is not None and (self._capacity.allocatable, old.labels) == (built.allocatable, built.labels)
        self._capacity.allocatable = built.allocatable
        self._capacity.load.measure(now, _used_of_allocatable(measured))
        self._changed = True
        if not is_unchanged or had_fault != bool(built.trouble):
            self.push()

    def record_shortage(self, fx: Effects, resource: str) -> None:
        """Mention in the report, for a limited time, that a task could not run here for lack of `resource`."""
        self._recent_shortage = resource
        self._changed = True
        self._timers.set(("shortage", None), fx.now + SHORTAGE_REPORTED_S)

    def on_shortage_timer(self, fx: Effects) -> None:
        self._recent_shortage = ""
        self._changed = True

    def on_tasks_fail_here(self, fx: Effects, home: str, evidence: TasksFailHere) -> None:
        """Publish for a limited time that an array avoids this node. The node continues to accept all tasks."""
        self._failing = evidence.failed, evidence.succeeded
        self._changed = True
        self._timers.set(("failing", None), fx.now + FAILING_REPORTED_S)

    def _on_failing_timer(self, fx: Effects) -> None:
        self._failing = None
        self._changed = True

    def set_accepting(self, accepting: bool, *, draining: bool = False) -> None:
        self.accepting = accepting
        self.draining = draining
        self._changed = True
        self.push()

    # --- Sending

    def push(self) -> None:
        """Send the report to the queue leader at the end of the current event."""
        self._push_due = True

    def send_to(self, fx: Effects, to: str) -> None:
        """Send this node's latest resource report to the node `to`, unless it was already sent there in this event.

        Nothing is sent to the local node, which reads the report from the shared cluster view.
        """
        if self.measured is None:
            return
        self._hooks.before_sending(fx)
        self._refresh()
        if to == self._me or self._sent.get(to) == self._sequence:
            return
        self._sent[to] = self._sequence
        if to == self._view.leader:
            self.leader_updates.queue_report()
            self.leader_updates.flush(fx)
        else:
            fx.send(to, ReportUpdate(self._with_clock(fx), self.epoch))

    def on_timer(self, fx: Effects) -> None:
        if self.measured is not None:
            self._gossip.on_timer(fx, self.report())

    def flush(self, fx: Effects) -> None:
        """Rebuild, push and gossip the report as needed at the end of an event."""
        if self.measured is not None:
            self._refresh()
            if self._push_due:
                self.send_to(fx, self._view.leader)
            self.leader_updates.flush(fx)
            if self._offered is not self._report:
                self._offered = self._report
                self._gossip.offer(fx, self.report())
        self._push_due = False
        self._sent.clear()

    # --- Internals

    def _refresh(self) -> None:
        if self._outdated or self._report is None:
            self._changed = self._capacity.changed = False
            self._sequence += 1
            self._report = self._build()
            self._view.update_report(self._report)

    def _send_to_leader(self, fx: Effects, leader: str) -> int:
        fx.send(leader, ReportUpdate(self._with_clock(fx), self.epoch, push=True))
        return self._sequence

    def _with_clock(self, fx: Effects) -> Report:
        """Return the latest report stamped with the current time, from which the receiver derives the clock offset."""
        unix_s = self.clock_check.unix_s(fx.now)
        return msgspec.structs.replace(self.report(), clock_ms=math.floor(fx.now * 1000), unix_s=unix_s)


def _used_of_allocatable(measured: ResourcesMeasured) -> Resources:
    """Return the measured usage without the part that the system's reserve covers."""
    if measured.free_memory_bytes is None:
        return measured.used
    reserve_milli = measured.capacity.cpu_milli - measured.allocatable.cpu_milli
    cpu_milli = max(0, measured.used.cpu_milli - reserve_milli)
    return Resources(cpu_milli, max(0, measured.allocatable.memory_bytes - measured.free_memory_bytes))


def _after_cpu_owed(releases: list[Release], owed: list[CpuOwed], held_cpu_milli: int) -> list[Release]:
    """Adjust the forecast of when capacity becomes free (`releases`) for the CPU that frozen tasks need to resume.

    Freed CPU goes to the frozen tasks in `owed` first. Each of them then frees its full request when it finishes.

    Free CPU that is held for a waiting job reaches them last. If it never did, a hold would remove the release for
    which the leader has planned it, and the leader would withdraw and repeat that hold without end.
    """
    adjusted = []
    tiebreakers = itertools.count()
    upcoming = [(at_s, next(tiebreakers), amount) for at_s, amount in releases]
    heapq.heapify(upcoming)
    waiting = iter(owed)
    next_to_thaw = next(waiting, None)
    while upcoming:
        at_s, _, amount = heapq.heappop(upcoming)
        while next_to_thaw is not None and amount.cpu_milli:
            taken = min(next_to_thaw.cpu_milli, amount.cpu_milli)
            amount = amount - Resources(taken)
            next_to_thaw = next_to_thaw._replace(cpu_milli=next_to_thaw.cpu_milli - taken)
            if not next_to_thaw.cpu_milli:
                heapq.heappush(upcoming, (at_s + next_to_thaw.remaining_s, next(tiebreakers), next_to_thaw.amount))
                next_to_thaw = next(waiting, None)
        adjusted.append(Release(at_s, amount))
        if not upcoming and next_to_thaw is not None and next_to_thaw.cpu_milli <= held_cpu_milli:
            committed = next_to_thaw.amount - Resources(next_to_thaw.cpu_milli)
            heapq.heappush(upcoming, (at_s + next_to_thaw.remaining_s, next(tiebreakers), committed))
            next_to_thaw = next(waiting, None)
    return adjusted
