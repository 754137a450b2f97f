"""Routes the scheduler's actions to the parts of the node that carry them out."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from node import logs
from node.allocations.memory_watch import MemoryWatch
from node.allocations.runner import AllocationRunner
from node.events.log import EventLog
from node.machine.home_service import HomeService
from node.machine.outbox import Outbox
from node.notify.notifier import Notifier
from node.sites.local_sites import LocalSites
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
from scheduler.model.notice import Notice
from scheduler.model.timeline import Timeline
from scheduler.model.wording import first_of

ORPHANS_NAMED_MAX = 20

log = logs.get("allocations")


class ActionHandlers(msgspec.Struct):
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
        """Carry out one action; everything slow goes on in the background."""
        match action:
            case Send():
                self.outbox.send(action.to, action.message)
            case Publish():
                self.publish(action.key, action.value, action.load)
            case JobChanged():
                self.home.changed(action.job_id)
            case ServiceChanged():
                self.service_changed(action.key)
            case TimelinesChanged():
                self.set_timelines(action.timelines)
            case OrphansChanged():
                _log_orphans(action)
            case StartContainer():
                self.runner.start(action.allocation, action.lease_until_s)
            case RenewLease():
                self.runner.renew(action.id, action.until_s)
            case UpdateContainer():
                self.runner.change(action.allocation, action.revision)
            case FreezeContainer() | ThawContainer():
                self.runner.freezer.perform(action)
            case StopContainer():
                self.runner.stop(action.id, action.grace_s, action.why)
            case RemoveContainer():
                self.runner.remove(action.id)
            case CapMemory() | SwapOut() | WeighContainer():
                if self.memory is not None:
                    self.memory.perform(action)
            case StartRange():
                self.runner.ranges.start(action.range)
            case ShortenRange():
                self.runner.ranges.shorten(action.id, action.keep)
            case RemoveRange():
                self.runner.ranges.remove(action.id)
            case _:
                self.sites.perform(action)


def _log_orphans(change: OrphansChanged) -> None:
    named = first_of([str(each) for each in change.ids], ORPHANS_NAMED_MAX)
    if change.grace_s is None:
        log.info("their home knows these tasks again", home=change.home, count=len(change.ids), tasks=named)
    else:
        log.warning(
            "the home of these tasks began anew without knowing them: they end unless its old ledger returns in time",
            home=change.home, count=len(change.ids), tasks=named, end_in_s=change.grace_s,
        )  # fmt: skip
