"""Dispatch the scheduler's actions to the components of the node that execute them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

from node.agent.notify.notifier import Notifier
from node.base import logs
from node.containers.allocations.monitoring.memory_watch import MemoryWatch
from node.containers.allocations.runner import AllocationRunner
from node.containers.allocations.write_leases import set_write_lease
from node.driver.cluster_objects import ClusterObjects
from node.driver.home_service import HomeService
from node.driver.host_list import HostList
from node.driver.interventions import InterventionFile
from node.driver.outbox import Outbox
from node.driver.run_claims import RunClaims
from node.gateway.sites.local_sites import LocalSites
from node.peers.events.log import EventLog
from scheduler.model.actions import (
    Action,
    CapMemory,
    ClaimRun,
    DropIntervention,
    DropWriteLease,
    FreezeContainer,
    JobChanged,
    OrphansChanged,
    Publish,
    RecallJobs,
    RemoveArchives,
    RemoveContainer,
    RemoveRange,
    RenewLease,
    RequestYield,
    RunCommand,
    SaveIntervention,
    Send,
    ServiceChanged,
    SetCpuWeight,
    SetWriteLease,
    ShareObjects,
    ShortenRange,
    SignalContainer,
    StartContainer,
    StartRange,
    StopContainer,
    SwapOut,
    ThawContainer,
    TimelinesChanged,
    UpdateContainer,
)
from scheduler.model.formatting import abbreviate_list
from scheduler.model.notice import Notice
from scheduler.model.timeline import Timeline

ORPHANS_LISTED_MAX = 20

log = logs.get("allocations")


@dataclass
class ActionHandlers:
    runner: AllocationRunner
    memory: MemoryWatch | None
    home: HomeService
    outbox: Outbox
    objects: ClusterObjects
    publish: Callable[[str, bytes, bool], None]
    sites: LocalSites
    service_changed: Callable[[str], None]
    set_timelines: Callable[[tuple[Timeline, ...]], None]
    events: EventLog
    notifier: Notifier
    hosts: HostList
    run_claims: RunClaims
    interventions: InterventionFile
    prefetch: Callable[[str], None]
    """Fetches the images that the service with this key needs next."""

    def publish_events(self, notices: Sequence[Notice]) -> None:
        """Record the events in the event log, and pass them to the notifier and the record of hosts."""
        self.events.emit(notices)
        self.notifier.handle_notices(notices)
        self.hosts.on_notices(notices)

    def perform(self, action: Action) -> None:
        """Execute one action. Slow work continues in the background.

        Actions without an entry in the dispatch table concern sites.
        """
        handler = self._handlers_by_type.get(type(action), self.sites.perform)
        handler(action)

    def _on_service_changed(self, change: ServiceChanged) -> None:
        self.service_changed(change.key)
        self.prefetch(change.key)

    @cached_property
    def _handlers_by_type(self) -> dict[type[Action], Callable[[Any], object]]:
        runner = self.runner
        adjust_memory = self.memory.perform if self.memory is not None else lambda _: None
        return {
            Send: lambda action: self.outbox.send(action.to, action.message),
            Publish: lambda action: self.publish(action.key, action.value, action.load),
            ShareObjects: self.objects.share,
            JobChanged: lambda change: self.home.changed(change.job_id),
            RecallJobs: lambda _: self.home.recall_soon(),
            ServiceChanged: self._on_service_changed,
            TimelinesChanged: lambda change: self.set_timelines(change.timelines),
            OrphansChanged: _log_orphans,
            StartContainer: lambda action: runner.start(action.allocation, action.lease_until_s),
            ClaimRun: self.run_claims.perform,
            RunCommand: lambda action: runner.run_command(action.id),
            RequestYield: lambda action: runner.request_yield(action.id),
            RenewLease: lambda action: runner.renew(action.id, action.until_s),
            SetWriteLease: partial(set_write_lease, runner.write_leases, self.home.post),
            DropWriteLease: lambda action: runner.write_leases.remove(action.home),
            UpdateContainer: lambda action: runner.change(action.allocation, action.revision),
            FreezeContainer: runner.freezer.perform,
            ThawContainer: runner.freezer.perform,
            SignalContainer: lambda action: runner.signal(action.id, action.signals, action.target),
            StopContainer: lambda action: runner.stop(action.id, action.grace_s, action.reason),
            RemoveContainer: lambda action: runner.remove(action.id),
            RemoveArchives: lambda action: runner.files.remove_soon(action.owner, action.digests),
            SaveIntervention: self.interventions.save,
            DropIntervention: self.interventions.drop,
            CapMemory: adjust_memory,
            SwapOut: adjust_memory,
            SetCpuWeight: adjust_memory,
            StartRange: lambda action: runner.ranges.start(action.range),
            ShortenRange: lambda action: runner.ranges.shorten(action.id, action.keep),
            RemoveRange: lambda action: runner.ranges.remove(action.id),
        }


def _log_orphans(change: OrphansChanged) -> None:
    task_list = abbreviate_list([str(allocation_id) for allocation_id in change.ids], ORPHANS_LISTED_MAX)
    if change.grace_s is None:
        log.info(
            "orphaned tasks were recognized by their home node again",
            home=change.home,
            count=len(change.ids),
            tasks=task_list,
        )
    else:
        log.warning(
            "these tasks are orphaned because their home node restarted without a record of them; they will be stopped "
            "unless its previous ledger is restored in time",
            home=change.home,
            count=len(change.ids),
            tasks=task_list,
            end_in_s=change.grace_s,
        )
