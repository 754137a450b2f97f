"""Let the empty hosts of a replay sleep, with the agents' own decisions (`scheduler/power/`).

The store, the drains and the operator's programs take no time and never fail. Every host has the same boot time.
"""

from collections import deque
from collections.abc import Collection
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.model.power import HostPower, PowerChange, PowerState, Program
from scheduler.power.controller import PowerController
from scheduler.power.standby import Standby
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.waitlist import Waitlist
from scheduler.settings.shared import Shared

ETCD_MEMBERS = 3
"""The number of hosts that stay awake for the cluster's state. A larger etcd shrinks when the other hosts sleep."""


class IdleTime(NamedTuple):
    """The host-seconds from the first submission to the last: without a job, asleep, and in all.

    After the last submission, hosts are idle only because the history has ended.
    """

    total_s: float = 0.0
    asleep_s: float = 0.0
    host_s: float = 0.0

    @property
    def saved_share(self) -> float:
        return self.asleep_s / self.host_s if self.host_s else 0.0

    @property
    def asleep_share(self) -> float:
        return self.asleep_s / self.total_s if self.total_s else 0.0


class SleepingHosts:
    """The power records and the hosts of a replay. Call `before_pass` and `after_pass` again at `next_s`."""

    def __init__(
        self, shared: Shared, waitlist: Waitlist, plan: BackfillPlan, boot_s: float, awake: Collection[str]
    ) -> None:
        self._view = shared.view
        self._wall = shared.wall
        self._boot_s = boot_s
        self._hosts = [node for node in shared.view.nodes() if node.report is not None]
        self._standby = Standby(shared)
        costs = self._standby.costs(awake)
        by_cost = sorted((node.name for node in self._hosts), key=lambda name: costs.get(name, 0))
        self._needed = {*awake, *by_cost[:ETCD_MEMBERS]}
        self._controller = PowerController(shared, self._standby, waitlist, plan)
        self._records = {node.name: HostPower(node.name, boot_s=boot_s) for node in self._hosts}
        self._booting: deque[tuple[float, str]] = deque()
        self._counted_s = inf
        self._counts = (0, 0)
        """The numbers of idle and of sleeping hosts since `_counted_s`."""
        self._so_far = IdleTime()
        self.idle_time = IdleTime()
        self.next_s = inf
        self._view.set_consolidating(True)
        self._standby.on_records(0.0, self._records)
        self._standby.refresh(0.0, self._needed, {})

    def on_start(self, now_s: float) -> None:
        """Plan again after a job has started, which can happen without a scheduling pass."""
        self.next_s = now_s

    def on_submit(self, now_s: float) -> None:
        self._count(now_s)
        self.idle_time = self._so_far

    def before_pass(self, now_s: float) -> None:
        """Open the hosts that have booted."""
        if self._booting and self._booting[0][0] <= now_s:
            while self._booting and self._booting[0][0] <= now_s:
                _, name = self._booting.popleft()
                self._records[name] = self._records[name].to_awake(1, self._wall.unix_s(now_s))
            self._standby.on_records(now_s, self._records)
        self._standby.refresh_ready_times(now_s)

    def after_pass(self, now_s: float) -> None:
        """Apply the controller's decisions until it has no further ones."""
        self._count(now_s)
        while changes := self._controller.plan(now_s, self._needed):
            for change in changes:
                self._apply(now_s, change)
            self._standby.on_records(now_s, self._records)
        self.next_s = min(self._controller.next_s, self._booting[0][0] if self._booting else inf)
        idle = [node.power for node in self._hosts if not node.in_flight]
        self._counts = len(idle), idle.count(PowerState.ASLEEP)

    def _apply(self, now_s: float, change: PowerChange) -> None:
        record = change.new
        node = self._view.get(record.name)
        if record.state is PowerState.DRAINING and node is not None and node.report is not None:
            report = replace(node.report, boot_epoch=0)  # A boot then counts as the start of a later agent.
            record = record.to(PowerState.DRAINED, record.since_unix_s, report=report)
        if change.program is Program.ON:
            self._booting.append((now_s + self._boot_s, record.name))
        self._records[record.name] = record

    def _count(self, now_s: float) -> None:
        elapsed_s = max(0.0, now_s - self._counted_s)
        idle, asleep = self._counts
        idle_s, asleep_s, host_s = self._so_far
        host_s += len(self._hosts) * elapsed_s
        self._so_far = IdleTime(idle_s + idle * elapsed_s, asleep_s + asleep * elapsed_s, host_s)
        self._counted_s = now_s
