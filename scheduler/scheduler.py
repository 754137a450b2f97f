"""The scheduler of one node, which combines the home, queue leader and executing node roles.

`handle(now, event) -> Outcome` is the only entry point that changes state. The caller must make the outcome's changes
durable before it executes the actions.

Two dispatch tables map each event and each message to a component (see `components.py`). The components register their
timer handlers in `core/timers.py`. This module also fixes the order in which components receive an event, because a
component can depend on state that another one updates.

The scheduler is deterministic and performs no I/O. Time is an argument, and randomness comes from a seed. An event that
raises an exception leaves the state unchanged.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from copy import copy
from typing import Any

import msgspec
from msgspec.structs import replace

from scheduler.components import Components
from scheduler.core.counts import Count
from scheduler.core.effects import Effects
from scheduler.core.records import SCHEDULES, SERVICES, SETTINGS, Rows, get_meta_number
from scheduler.home.archived import FinishedJob, JobsArchived, JobsRecalled
from scheduler.home.bulk_changes import ChangeJobs, on_change_jobs
from scheduler.member_events import MemberEvents, review_controllers
from scheduler.model import codec, events, messages
from scheduler.model.actions import Outcome, StoredObject
from scheduler.model.cluster_version import CURRENT
from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import BadMessage
from scheduler.model.gossip import (
    LABELS_KEY,
    LOAD_KEY,
    REPORT_KEY,
    LeaderStatus,
    Load,
    OverflowLabels,
    decode_gossip,
    with_labels,
    with_load,
)
from scheduler.model.job_id import home_number
from scheduler.model.power import PlanPower, PowerRecordsChanged
from scheduler.model.rebalance import SITE_PREFIX, HoldRoom, MoveInstance, MoveStatus
from scheduler.model.report import Report
from scheduler.model.service import service_key
from scheduler.overcommit.history import GOSSIP_KEY as USE_KEY
from scheduler.placement import image_locality
from scheduler.queries.queries import Queries
from scheduler.reencryption import ReencryptSecrets, on_reencrypt_secrets
from scheduler.settings.objects import Proposal


class Scheduler(Queries):
    """The scheduling state machine of one node. `boot_epoch` must increase with every start of the node's agent."""

    def __init__(
        self, config: SchedulerConfig, node: str, number: int, boot_epoch: int, seed: int, version: int = CURRENT
    ) -> None:
        super().__init__(Components(config, node, number, boot_epoch, version), seed)
        self.node = node
        self.encoder = self._parts.encoder
        self.counts = dict.fromkeys(Count, 0)
        self._events = self._event_handlers()
        self._messages = self._message_handlers()

    @classmethod
    def of_archived_job(cls, config: SchedulerConfig, finished: FinishedJob, now: float, unix_s: float) -> Scheduler:
        """Return a temporary scheduler that has only this job, and responds as the job's home did."""
        scheduler = cls(config, finished.home, home_number(finished.job.id), boot_epoch=1, seed=0)
        scheduler.restore(now, unix_s, rows={})
        scheduler._parts.home.jobs.add(copy(finished.job))
        return scheduler

    def report_unexplained(self, report: Callable[[int, Exception], None]) -> None:
        """Pass bugs in the explanation of a job to `report`, instead of raising them."""
        self._parts.on_unexplained = report

    def report_policy_error(self, report: Callable[[Exception], None]) -> None:
        """Pass a failure of the operator's placement policy to `report` and use the default, instead of raising it."""
        custom = self._parts.view.policy.custom
        if custom is not None:
            custom.on_error = report

    def mark_as_ledger_copy(self) -> None:
        """Declare that this scheduler only serves queries for an unreachable home node, and receives no gossip."""
        self._parts.is_ledger_copy = True

    def restore(self, now: float, unix_s: float, rows: Rows) -> Outcome:
        """Initialize the state from the ledger's rows, which are empty at the first start.

        Call this once, before `handle`.
        """
        fx = Effects(now, self.encoder)
        parts = self._parts
        parts.leader.epoch_seen = parts.executor.reporter.epoch = get_meta_number(rows, "epoch")
        parts.clock.sync(now, unix_s)
        parts.settings.restore(fx, rows)
        parts.settings.changed.clear()
        parts.view.set_consolidating(parts.job_policy.settings.power.enabled)
        parts.executor.restore(fx, rows)
        parts.executor.drain_state.restore(fx, rows, unix_s)
        parts.home.restore(fx, rows, unix_s)
        parts.view.set_timelines(self.node, parts.home.job_ids.timelines, parts.executor.reporter.boot_epoch)
        parts.executor.on_timelines(fx, self.node)
        parts.sites.restore(fx, rows, parts.home.jobs.values())
        parts.services.definitions.restore(fx, rows)
        parts.services.restore(fx, parts.home.jobs.values())
        parts.schedules.restore(fx, rows, parts.home.jobs.values())
        parts.leader.start(fx)
        return self._finish(fx)

    def handle(self, now: float, event: events.Event) -> Outcome:
        """Process one event, and all timers that are due at `now`.

        Raises SchedulerError without changing any state if the event is rejected. A change of a cluster object is
        applied at once. To commit it to the store first, use `propose`.
        """
        fx = Effects(now, self.encoder)
        timers = self._parts.timers
        self._parts.clock.sync(now, getattr(event, "unix_s", 0.0))
        answer = self._events[type(event)](fx, event)
        fx.answer = self._apply(fx, answer) if isinstance(answer, Proposal) else answer
        mark = timers.mark
        while (key := timers.pop_due(now, mark)) is not None:
            fx.report_only = False
            timers.fire(fx, key)
        if fx.report_only and self._parts.leader.is_idle and not self._parts.home.queue_client.has_stale_deferrals:
            # Fast path for node reports, which are most events in a large cluster. No component reacts to them
            # directly.
            return fx.outcome()
        return self._finish(fx)

    def propose(self, now: float, event: events.Event) -> tuple[events.ProposalCommitted, StoredObject | None]:
        """Check a request for which `object_key` returns a key, without changing any state. Raises SchedulerError.

        Return the event that applies it, and the object that the store must commit first, if anything changes.
        """
        fx = Effects(now, self.encoder)
        self._parts.clock.sync(now, getattr(event, "unix_s", 0.0))
        proposal = self._events[type(event)](fx, event)
        if proposal.entry is not None:
            stored = proposal.table.stored_form(fx, proposal.entry)
        else:
            stored = None
        return events.ProposalCommitted(proposal, tuple(fx.outcome().notices)), stored

    def transaction(self) -> AbstractContextManager[None]:
        """Return a context in which `propose` checks each setting as if the earlier proposals had been applied."""
        return self._parts.settings.draft()

    def next_timer(self) -> float | None:
        """Return the time at which `handle(now, Timer())` must be called next, or None if no timer is set."""
        return self._parts.timers.next()

    def _finish(self, fx: Effects) -> Outcome:
        parts = self._parts
        for job_id in fx.jobs_changed():
            parts.sites.on_job(fx, job_id)
            parts.services.on_job(job_id)
            parts.schedules.on_job(job_id)
        if parts.settings.changed:
            parts.settings.changed.clear()
            self._stored_usage.recount()
            parts.home.on_settings(fx)
            parts.leader.on_settings()
            parts.view.set_consolidating(parts.job_policy.settings.power.enabled)
        parts.services.flush(fx)
        parts.services.publish(fx)
        parts.schedules.flush(fx)
        parts.executor.flush(fx)
        self._stored_usage.flush(fx)
        parts.leader.flush(fx)
        if parts.leader.leading:  # A node does not receive its own gossip.
            status = parts.leader.status
            parts.home.queue_client.waiting = status.waiting
            parts.home.ranges.on_leader_status(status)
        parts.home.flush(fx)
        for event, times in fx.counts.items():
            self.counts[event] += times
        return fx.outcome()

    # --- Events

    def _event_handlers(self) -> dict[type[events.Event], Callable[[Effects, Any], Any]]:
        home = self._parts.home
        executor = self._parts.executor
        services = self._parts.service_requests
        return {
            events.Timer: lambda _fx, _: None,
            events.MessagesReceived: self._on_messages,
            events.GossipReceived: self._on_gossip,
            events.SubmitJob: home.intake.on_submit_job,
            events.SubmitJobs: home.on_submit_jobs,
            events.CancelJob: home.on_cancel_job,
            events.HoldJob: home.on_hold_job,
            events.ReleaseJob: home.on_release_job,
            ChangeJobs: lambda fx, event: on_change_jobs(home, fx, event),
            events.RequeueJob: lambda fx, event: home.requeues.on_requeue_job(fx, home.job(event.job_id), event),
            events.UpdateJob: home.on_update_job,
            events.WithdrawJobs: home.on_withdraw_jobs,
            events.HomeHeldUntil: lambda _, event: home.leases.hold_home_until(event.until_s),
            events.WriteLeasesFound: executor.write_leases.on_found,
            events.AgentLeaving: lambda fx, _: executor.on_agent_leaving(fx),
            events.ContainerEvents: self._on_container_events,
            events.ContainerStarted: executor.on_started,
            events.ContainerCondition: executor.on_condition,
            events.GpusMeasured: executor.on_gpus_measured,
            events.DeviceError: executor.device_guard.on_error,
            events.ContainerEnded: executor.on_ended,
            events.RangeProgressed: executor.ranges.on_progress,
            events.ContainerUpdated: executor.on_updated,
            events.ContainerFrozen: executor.on_freeze_change,
            events.ContainerThawed: executor.on_freeze_change,
            events.ResourcesMeasured: executor.on_measured,
            events.MemoryMeasured: executor.on_memory_measured,
            events.DiskMeasured: executor.disk_guard.on_measured,
            events.RootFilled: executor.disk_guard.on_root_filled,
            events.SetAccepting: executor.drain_state.on_accepting,
            events.Drain: self._on_drain,
            events.CordonStored: self._on_cordon_stored,
            events.SuspendTask: executor.freezer.on_suspend_task,
            events.StopOrphans: executor.on_stop_orphans,
            events.ObjectsStored: self._on_objects_stored,
            events.ProposalCommitted: self._on_proposal_committed,
            events.SetSetting: self._parts.settings.on_set,
            events.VolumesMoved: home.volume_moves.on_moved,
            events.SuspensionsChanged: self._suspensions_changed,
            events.ClusterVersionChanged: self._on_version_changed,
            **MemberEvents(self.node, self._parts, self._stored_usage).handlers(),
            events.RemovedHomeStatuses: home.on_removed_home_statuses,
            JobsArchived: home.on_jobs_archived,
            JobsRecalled: home.on_jobs_recalled,
            events.UsageStored: self._stored_usage.on_stored,
            events.CollectUsage: self._stored_usage.on_collect,
            events.RunClaimsEnabled: self._parts.schedules.on_claims_enabled,
            events.RunClaimed: self._parts.schedules.on_claimed,
            **self._site_event_handlers(),
            events.WakeSiteTask: lambda fx, event: executor.on_wake(fx, event.id),
            events.DeployService: services.on_deploy,
            events.ScaleService: services.on_scale,
            events.RollBackService: services.on_roll_back,
            events.PinServiceAddress: services.on_pin_address,
            events.RemoveService: services.on_remove,
            MoveInstance: self._on_move_instance,
            HoldRoom: self._parts.leader.rooms.on_hold,
            PowerRecordsChanged: self._on_power_records,
            PlanPower: self._parts.power.on_plan,
            events.SetSchedule: self._parts.schedule_requests.on_set,
            events.ControlSchedule: self._parts.schedule_requests.on_control,
            ReencryptSecrets: lambda fx, event: on_reencrypt_secrets(self._parts, fx, event),
        }

    def _on_power_records(self, fx: Effects, event: PowerRecordsChanged) -> None:
        for name, record in event.records.items():
            if record.report is not None and record.state.may_be_off:
                self._parts.home.known_homes.on_recorded(fx, name, record.report.number, is_expected=True)
        self._parts.power.on_records(fx, event)

    def _on_move_instance(self, fx: Effects, event: MoveInstance) -> MoveStatus:
        controller = self._parts.sites if event.service.startswith(SITE_PREFIX) else self._parts.services
        return controller.moves.on_move(fx, event)

    def _site_event_handlers(self) -> dict[type[events.Event], Callable[[Effects, Any], Any]]:
        sites = self._parts.sites
        return {
            events.EnsureSite: sites.on_ensure,
            events.SiteUsed: sites.on_used,
            events.SiteReady: sites.on_ready,
            events.SiteUnready: sites.on_unready,
            events.SetSiteLimits: sites.on_set_limits,
            events.SleepSite: lambda fx, event: sites.on_sleep(fx, event.key),
            events.RestartSite: sites.on_restart,
            events.RemoveSite: lambda fx, event: sites.on_drop(fx, event.key),
            events.RemoteSitesReported: sites.handover.on_peer_sites,
            events.AdoptSite: sites.handover.on_adopt,
            events.SiteOfferEnded: sites.handover.on_offer_ended,
            events.SiteTaskFrozen: lambda fx, event: sites.on_frozen(fx, event.key, event.job, event.worked, event.use),
            events.SiteTaskThawed: lambda fx, event: sites.on_thawed(fx, event.key, event.job),
        }

    def _on_version_changed(self, fx: Effects, event: events.ClusterVersionChanged) -> None:
        self._parts.version.rise_to(event.version)
        self._parts.settings.convert_rows(fx)

    def _on_objects_stored(self, fx: Effects, event: events.ObjectsStored) -> None:
        try:
            self._parts.object_tables[event.table].on_stored(fx, event.values)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise BadMessage(f"Cannot decode the stored {event.table}: {error}.") from error

    @staticmethod
    def _on_proposal_committed(fx: Effects, event: events.ProposalCommitted) -> object:
        for notice in event.notices:
            fx.notify(notice)
        return event.proposal

    @staticmethod
    def _apply(fx: Effects, proposal: Proposal) -> object:
        if proposal.entry is not None:
            proposal.table.apply(fx, proposal.entry)
        return proposal.answer(fx.now)

    def _on_container_events(self, fx: Effects, event: events.ContainerEvents) -> None:
        for container_event in event.events:
            self._events[type(container_event)](fx, container_event)

    def _suspensions_changed(self, fx: Effects, event: events.SuspensionsChanged) -> None:
        parts = self._parts
        changed = parts.job_policy.suspended ^ event.users
        if changed:
            parts.job_policy.suspended = event.users
            parts.sites.on_suspensions(fx, changed)
            parts.services.on_suspensions(fx, changed)
            parts.schedules.on_suspensions(fx, changed)
            parts.home.on_suspensions(fx)

    def _on_drain(self, fx: Effects, event: events.Drain) -> None:
        self._parts.executor.drain_state.on_drain(fx, event)
        self._parts.home.batch_grace.end_if_set_down(fx, self.node, event.reason)

    def _on_cordon_stored(self, fx: Effects, event: events.CordonStored) -> None:
        self._parts.view.set_cordoned(event.node, is_cordoned=event.is_cordoned)
        self._parts.home.batch_grace.end_if_set_down(fx, event.node, event.reason)

    def _on_gossip(self, fx: Effects, event: events.GossipReceived) -> None:
        if event.key == image_locality.GOSSIP_KEY:
            self._parts.view.update_images(event.node, image_locality.decode(event.value))
            return
        if event.node == self.node:
            return
        if event.key in (REPORT_KEY, LABELS_KEY, LOAD_KEY):
            self._on_node_gossip(fx, event)
        elif event.key == USE_KEY:
            self._parts.executor.learning.on_gossip(event.value)
        elif event.key == SERVICES:
            self._parts.services.on_gossip(event.node, event.value)
        elif event.key == "leader":
            leader_status = decode_gossip(event.value, LeaderStatus)
            self._on_epoch(fx, leader_status.epoch)
            self._parts.home.queue_client.on_leader_status(event.node, leader_status)
            self._parts.home.ranges.on_leader_status(leader_status)

    def _on_node_gossip(self, fx: Effects, event: events.GossipReceived) -> None:
        """Handle one of the three parts of a node's gossiped state: its report, its overflow labels or its load."""
        node = self._parts.view.get(event.node)
        if event.key == REPORT_KEY:
            report = decode_gossip(event.value, Report)
            if report.node != event.node:
                raise BadMessage(f"Node {event.node} published a report that belongs to node {report.node}.")
            report = with_labels(report, node.overflow_labels if node is not None else None)
            self._apply_gossiped_report(fx, report)
            self._parts.releases.on_report(fx.now, report, pushed=False)
        elif event.key == LABELS_KEY:
            self._parts.view.update_labels(event.node, decode_gossip(event.value, OverflowLabels))
        elif node is not None:
            updated_report = with_load(node.report, decode_gossip(event.value, Load))
            if updated_report is not None:
                self._apply_gossiped_report(fx, updated_report)

    def _apply_gossiped_report(self, fx: Effects, report: Report) -> None:
        could_lead = self._parts.view.may_lead(report.node)
        leader = self._parts.leader
        if not leader.quota_returns.defers(fx.now, report):
            is_planning = leader.leading and leader.waitlist.waiting > 0
            self._parts.view.update_gossiped_report(report, is_planning=is_planning)
        fx.report_only = could_lead == self._parts.view.may_lead(report.node)
        if not fx.report_only:
            self._parts.home.on_home_changed(fx, report.node)
            review_controllers(self._parts, fx, report.node)
        cordon_reason, _, _ = report.closed_for
        self._parts.home.batch_grace.end_if_set_down(fx, report.node, cordon_reason)
        self._parts.executor.reporter.clock_check.on_report(fx.now, report)

    # --- Messages from other schedulers, and the leader epochs that most of them carry

    def _on_messages(self, fx: Effects, event: events.MessagesReceived) -> None:
        decoded = [codec.decode(message) for message in (event.message, *event.more)]
        if len(decoded) == 1:
            items: Sequence[messages.Item] = decoded[0]
        else:
            items = _with_newest_report([item for items in decoded for item in items])
        fx.report_only = len(items) == 1 and isinstance(items[0], messages.ReportUpdate)
        for item in items:
            self._messages[type(item)](fx, event.sender, item)

    def _message_handlers(self) -> dict[type[messages.Item], Callable[[Effects, str, Any], None]]:
        home = self._parts.home
        executor = self._parts.executor
        responses = home.node_responses
        services = self._parts.services
        schedules = self._parts.schedules
        return {
            messages.Admit: self._on_admit,
            messages.Stop: executor.on_stop,
            messages.StartCommand: executor.on_start_command,
            messages.TasksFailHere: executor.reporter.on_tasks_fail_here,
            messages.Reconcile: executor.on_reconcile,
            messages.EndedAck: executor.on_ended_ack,
            messages.BindRange: self._on_bind_range,
            messages.CheckRange: executor.ranges.on_check,
            messages.RangeAck: executor.ranges.on_ack,
            messages.RangeStatus: home.ranges.on_status,
            messages.RangeRefused: home.ranges.on_refused,
            messages.Admitted: responses.on_admitted,
            messages.Reserved: responses.on_reserved,
            messages.Refused: responses.on_refused,
            messages.Started: lambda fx, sender, item: responses.on_started(
                fx, sender, item.id, item.endpoint, item.started_unix_s
            ),
            messages.ConditionChanged: lambda fx, sender, item: responses.on_condition_changed(
                fx, sender, item.id, item.condition, unix_s=item.unix_s
            ),
            messages.Ended: responses.on_ended,
            messages.Gone: responses.on_gone,
            messages.CpuUsed: home.meters.on_cpu_used,
            messages.AllocationStatus: responses.on_allocation_status,
            messages.ReportUpdate: self._on_report_update,
            messages.ReportAck: self._on_report_ack,
            messages.PlaceTasks: home.on_place_tasks,
            messages.PlaceGang: home.on_place_gang,
            messages.HoldCapacity: self._on_hold_capacity,
            **self._leader_message_handlers(),
            messages.PendingJobStatus: home.queue_client.on_pending_job_status,
            messages.SyncRequest: self._on_sync_request,
            messages.WatchJob: home.eligibility.job_watches.on_watch_job,
            messages.WatchedJobStatus: home.on_dependency_message,
            messages.QuotaUsageAck: lambda fx, sender, item: home.quotas.on_quota_usage_ack(
                sender, item.quota, item.version
            ),
            messages.SingletonQuery: home.on_dependency_message,
            messages.SingletonResponse: home.on_dependency_message,
            messages.LeaseRequest: home.on_lease_request,
            messages.TermsRequest: home.on_terms_request,
            messages.TermsResponse: executor.write_leases.on_terms,
            messages.RenewalRequest: executor.witness.on_renewal_request,
            messages.Renewal: executor.write_leases.on_renewal,
            messages.LongRenewal: executor.write_leases.on_renewal,
            messages.Revocation: executor.witness.on_revocation,
            messages.RevocationAck: home.write_leases.on_revocation_ack,
            messages.Evict: home.requeues.on_evict,
            messages.SitesMeasured: self._parts.sites.measurements.on_measured,
            messages.PreemptTasks: home.requeues.on_preempt_tasks,
            messages.PreemptDeclined: executor.preemption.on_preempt_declined,
            messages.Preempt: executor.preemption.on_preempt,
            messages.YieldWorkers: executor.pool_workers.on_yield_workers,
            messages.TasksUpdated: home.updates.on_tasks_updated,
            messages.UpdateTasks: executor.updates.on_update_tasks,
            messages.LeaseGrant: executor.leases.on_lease_grant,
            messages.NodeInstances: services.table.on_announcement,
            messages.NodeInstancesAck: executor.instances.on_ack,
            messages.StopInstance: services.on_stop_instance,
            messages.VoteRequest: schedules.on_vote_request,
            messages.VoteResponse: lambda _, sender, item: schedules.on_voted(sender, item),
        }

    def _leader_message_handlers(self) -> dict[type[messages.Item], Callable[[Effects, str, Any], None]]:
        leader = self._parts.leader
        return {
            messages.HoldAck: lambda _, sender, item: leader.on_hold_ack(sender, item),
            messages.QuotaUsage: leader.on_quota_usage,
            messages.UsageCharges: lambda fx, sender, item: leader.on_usage_charges(sender, item),
            messages.PreemptResponse: leader.on_preempt_response,
            messages.PoolWorkers: leader.on_pool_workers,
            messages.WakeHosts: self._parts.power.on_wake_hosts,
            messages.PendingJob: leader.on_pending_job,
            messages.SyncDone: lambda fx, sender, item: leader.on_sync_done(sender, item),
            messages.DirectiveProcessed: leader.on_directive_processed,
            messages.GangMemberEnded: leader.on_task_ended,
            messages.QuotaTaskEnded: leader.on_task_ended,
            messages.QuotaReturned: lambda fx, sender, item: leader.quota_returns.on_returned(item),
            messages.DirectiveDeclined: lambda fx, sender, item: leader.on_directive_declined(item),
        }

    def _on_admit(self, fx: Effects, sender: str, item: messages.Admit) -> None:
        if item.epoch:
            self._on_epoch(fx, item.epoch)
        self._parts.executor.on_admit(fx, sender, item)

    def _on_bind_range(self, fx: Effects, sender: str, item: messages.BindRange) -> None:
        if item.request.epoch:
            self._on_epoch(fx, item.request.epoch)
        self._parts.executor.freezer.return_cpu(fx)
        self._parts.executor.ranges.on_bind(fx, sender, item)

    def _on_report_ack(self, fx: Effects, sender: str, item: messages.ReportAck) -> None:
        if item.boot_epoch == self._parts.executor.reporter.boot_epoch:
            self._parts.executor.reporter.leader_updates.on_report_ack(sender, item.sequence)

    def _on_hold_capacity(self, fx: Effects, sender: str, item: messages.HoldCapacity) -> None:
        self._on_epoch(fx, item.epoch)
        if item.epoch == self._parts.executor.reporter.epoch:
            self._parts.executor.holds.on_hold_capacity(fx.now, item)
            fx.send(sender, messages.HoldAck(item.epoch, item.sequence, item.job))

    def _on_sync_request(self, fx: Effects, sender: str, item: messages.SyncRequest) -> None:
        self._on_epoch(fx, item.epoch)
        if sender == self._parts.view.leader:
            self._parts.executor.on_new_epoch(fx, sender, item.epoch)
        self._parts.home.send_charges(fx)
        self._parts.home.queue_client.on_sync_request(fx, sender, item.epoch)

    def _on_report_update(self, fx: Effects, sender: str, item: messages.ReportUpdate) -> None:
        if item.report.node == sender:
            self._parts.view.update_report(item.report)
            self._parts.releases.on_report(fx.now, item.report, pushed=True)
            if item.push:
                fx.send(sender, messages.ReportAck(item.report.boot_epoch, item.report.sequence))
            self._parts.leader.on_epoch(fx, item.epoch)

    def _on_epoch(self, fx: Effects, epoch: int) -> None:
        reporter = self._parts.executor.reporter
        reporter.epoch = max(reporter.epoch, epoch)
        self._parts.leader.on_epoch(fx, epoch)


def object_key(event: events.Event) -> str:
    """Return the store's key of the setting, service or schedule that a request changes, or "" for other events."""
    match event:
        case events.SetSetting():
            return f"{SETTINGS}/{event.name}"
        case events.DeployService(plan=False):
            return f"{SERVICES}/{service_key(event.owner, event.name)}"
        case events.ScaleService() | events.RollBackService() | events.RemoveService():
            return f"{SERVICES}/{event.key}"
        case events.SetSchedule(test=False):
            return f"{SCHEDULES}/{event.schedule.key}"
        case events.ControlSchedule() if event.step is not events.ScheduleStep.RUN:
            return f"{SCHEDULES}/{event.key}"
    return ""


def _with_newest_report(items: list[messages.Item]) -> list[messages.Item]:
    """Replace all reports in `items` with the newest one, which supersedes the others, at the position of the first."""
    reports = [item for item in items if isinstance(item, messages.ReportUpdate)]
    if len(reports) < 2:
        return items
    first = reports[0]
    newest = replace(reports[-1], push=any(report.push for report in reports))
    merged: list[messages.Item] = []
    for item in items:
        if item is first:
            merged.append(newest)
        elif not isinstance(item, messages.ReportUpdate):
            merged.append(item)
    return merged
