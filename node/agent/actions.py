"""Routes the scheduler's actions to the parts of the node that carry them out."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from node.agent.notify.notifier import Notifier
from node.base import logs
from node.containers.allocations.monitoring.memory_watch import MemoryWatch
from node.containers.allocations.runner import AllocationRunner
from node.driver.home_service import HomeService
from node.driver.outbox import Outbox
from node.gateway.sites.local_sites import LocalSites
from node.peers.events.log import EventLog
from scheduler.model.actions import (
    Action,
    CapMemory,
    FreezeContainer,
    JobChanged,
    OrphansChanged,
    Publish,
    RemoveContainer,
    RemoveRange,
    RenewLease,
    Send,
    ServiceChanged,
    ShortenRange,
    StartContainer,
    StartRange,
    StopContainer,
    SwapOut,
    ThawContainer,
    TimelinesChanged,
    UpdateContainer,
    WeighContainer,
)
from scheduler.model.formatting import first_of
from scheduler.model.notice import Notice
from scheduler.model.timeline import Timeline

ORPHANS_NAMED_MAX = 20

log = logs.get("allocations")


@dataclass
class ActionHandlers:
    """Passes each of the scheduler's actions to the part of the node that carries it out."""

    runner: AllocationRunner
    memory: MemoryWatch | None
    home: HomeService
    outbox: Outbox
    publish: Callable[[str, bytes, bool], None]
    sites: LocalSites
    service_changed: Callable[[str], None]
    set_timelines: Callable[[tuple[Timeline, ...]], None]
    events: EventLog
    notifier: Notifier

    def tell(self, notices: Sequence[Notice]) -> None:
        self.events.tell(notices)
        self.notifier.tell(notices)

    def perform(self, action: Action) -> None:
        """Carry out one action; everything slow goes on in the background. What has no row is about a site."""
        self._table.get(type(action), self.sites.perform)(action)

    @cached_property
    def _table(self) -> dict[type[Action], Callable[[Any], object]]:
        runner = self.runner
        squeeze = self.memory.perform if self.memory is not None else lambda _: None
        return {
            Send: lambda order: self.outbox.send(order.to, order.message),
            Publish: lambda order: self.publish(order.key, order.value, order.load),
            JobChanged: lambda change: self.home.changed(change.job_id),
            ServiceChanged: lambda change: self.service_changed(change.key),
            TimelinesChanged: lambda change: self.set_timelines(change.timelines),
            OrphansChanged: _log_orphans,
            StartContainer: lambda order: runner.start(order.allocation, order.lease_until_s),
            RenewLease: lambda order: runner.renew(order.id, order.until_s),
            UpdateContainer: lambda order: runner.change(order.allocation, order.revision),
            FreezeContainer: runner.freezer.perform,
            ThawContainer: runner.freezer.perform,
            StopContainer: lambda order: runner.stop(order.id, order.grace_s, order.why),
            RemoveContainer: lambda order: runner.remove(order.id),
            CapMemory: squeeze,
            SwapOut: squeeze,
            WeighContainer: squeeze,
            StartRange: lambda order: runner.ranges.start(order.range),
            ShortenRange: lambda order: runner.ranges.shorten(order.id, order.keep),
            RemoveRange: lambda order: runner.ranges.remove(order.id),
        }


def _log_orphans(change: OrphansChanged) -> None:
    named = first_of([str(each) for each in change.ids], ORPHANS_NAMED_MAX)
    if change.grace_s is None:
        log.info(
            "orphaned tasks were recognized by their home node again",
            home=change.home,
            count=len(change.ids),
            tasks=named,
        )
    else:
        log.warning(
            "these tasks are orphaned because their home node restarted without a record of them; they will be stopped "
            "unless its previous ledger is restored in time",
            home=change.home, count=len(change.ids), tasks=named, end_in_s=change.grace_s,
        )  # fmt: skip
