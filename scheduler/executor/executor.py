"""The executor role: start and stop task attempts on this node and report on them to their home nodes.

The executor owns the node's allocations, and `admission.py` decides which attempts may start. When a newer attempt of a
task arrives, an older one that is still running is stopped. Every state change is persisted before it is acknowledged.
A result is stored and retransmitted until the home node confirms it.

The executor sees only individual attempts. It has no access to whole jobs, queues or the load of other nodes.
"""

from collections.abc import Callable, Iterator
from math import inf

from msgspec.structs import replace

from scheduler.core.counts import Count
from scheduler.core.effects import Effects
from scheduler.core.records import Rows
from scheduler.executor.admission import Admission, Refusal
from scheduler.executor.allocation import LocalAllocation, allocation_for, matches_request
from scheduler.executor.allocation_rows import AllocationRows
from scheduler.executor.capacity import NodeCapacity
from scheduler.executor.cpu_guard import CpuGuard
from scheduler.executor.cpu_reports import CpuReports
from scheduler.executor.device_guard import DeviceGuard
from scheduler.executor.disk_guard import DiskGuard
from scheduler.executor.draining import DrainState
from scheduler.executor.freezing import PreemptionFreezer
from scheduler.executor.gang_reservations import GangReservations
from scheduler.executor.gpu_tallies import GpuTallies
from scheduler.executor.holds import NodeHolds
from scheduler.executor.idle_gpus import IdleGpus
from scheduler.executor.instances import InstanceAnnouncer
from scheduler.executor.leader_updates import OnTaskEnded
from scheduler.executor.learning import UsageLearning, permission_of
from scheduler.executor.leases import LeaseHolder
from scheduler.executor.memory_guard import MemoryGuard
from scheduler.executor.occupant import Occupant
from scheduler.executor.orphans import Orphans
from scheduler.executor.part import NodeShared, emit_task_event
from scheduler.executor.pool_workers import NodePoolWorkers
from scheduler.executor.preemption import NodePreemption
from scheduler.executor.preemption_notices import PreemptionNotices
from scheduler.executor.process_limits import ProcessLimits
from scheduler.executor.reporting import NodeReporter, ReporterHooks
from scheduler.executor.site_watch import SiteWatch
from scheduler.executor.sleeping_sites import SleepingSites
from scheduler.executor.status_reports import StatusReports
from scheduler.executor.task_health import restarts_when_unhealthy
from scheduler.executor.task_ranges import NodeRanges
from scheduler.executor.updates import ContainerUpdates
from scheduler.executor.witness import Witness
from scheduler.executor.write_leases import WriteLeaseHolder
from scheduler.model.actions import RemoveContainer, RunCommand, StartContainer, StopContainer
from scheduler.model.condition import HealthState
from scheduler.model.config import RESULT_RETENTION_S, SETTLE_S, expected_run_s
from scheduler.model.events import (
    ContainerCondition,
    ContainerEnded,
    ContainerFrozen,
    ContainerStarted,
    ContainerThawed,
    ContainerUpdated,
    GpusMeasured,
    MemoryMeasured,
    ResourcesMeasured,
    StopOrphans,
)
from scheduler.model.messages import (
    Admit,
    Admitted,
    ConditionChanged,
    Ended,
    EndedAck,
    Gone,
    Reconcile,
    Reserved,
    StartCommand,
    Started,
    Stop,
)
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.reasons import VOLUME_UNAVAILABLE_CODE
from scheduler.model.resources import WHOLE_NODE
from scheduler.model.task import Allocation, AllocationId, Result
from scheduler.overcommit.node import NodeOvercommit, claim_of
from scheduler.placement.requirements import FAILOVER_LABEL
from scheduler.settings.shared import Component, Shared

STOP_S = 1.0
"""Time that a container is expected to need for exiting after its grace period. Used for planning."""
ORPHAN_CLEANUP_S = 60.0
"""Delay between stopping an orphaned task and removing its container and record."""
UNCLAIMED_S = 10.0
"""Time to wait for the timelines of a home node that has just started a task. They can arrive after its request."""


class Executor(Component):
    """The executor role of one node."""

    def __init__(
        self,
        shared: Shared,
        on_local_task_ended: OnTaskEnded,
        service_peers: Callable[[], list[str]],
    ) -> None:
        super().__init__(shared)
        self._allocations: dict[AllocationId, LocalAllocation] = {}
        self._rows = AllocationRows()
        self._current: dict[tuple[int, int], AllocationId] = {}
        self._results = self._retransmitter("ends", self._send_results, follows_load=True)
        self._homes_to_notify: dict[str, None] = {}
        """Home nodes of tasks that finished during this event. Each gets one report ahead of the results."""
        overcommit = NodeOvercommit(permission_of(shared.config))
        self.capacity = NodeCapacity(overcommit, protect_evicted=shared.config.protect_evicted)
        self.learning = UsageLearning(shared, self.capacity)
        self.orphans = Orphans(shared, self._allocations)
        # The lambdas refer to components that need the reporter, and are therefore constructed after it.
        hooks = ReporterHooks(
            before_sending=lambda fx: self.freezer.return_cpu(fx),
            cpu_owed=lambda: self.freezer.cpu_owed(),
            orphans=self.orphans.counts,
            drain_blockers=lambda: self.drain_state.describe_blockers(),
            site_load=lambda: self.site_watch.load(),
            on_local_task_ended=on_local_task_ended,
        )
        self.reporter = NodeReporter(shared, self.capacity, hooks)
        self.holds = NodeHolds(shared.config)
        node = NodeShared(shared, self.capacity, self.reporter, self.holds, self._allocations)
        self.gang_reservations = GangReservations(node)
        self.admission = Admission(node, self.gang_reservations)
        self.ranges = NodeRanges(
            node, self.admission, self._adopt, lambda fx, home: self.write_leases.acquire(fx, home)
        )
        self.updates = ContainerUpdates(node, lambda id_: id_ in self.sleeping_sites)
        self.drain_state: DrainState = DrainState(node)
        self.freezer: PreemptionFreezer = PreemptionFreezer(
            node, self.updates.is_updating, lambda now, id_: self.preemption.on_task_thawed(now, id_)
        )
        self.preemption: NodePreemption = NodePreemption(node, self.freezer)
        self._notices = PreemptionNotices(node, self._stop)
        self.pool_workers = NodePoolWorkers(node)
        self.site_watch: SiteWatch = SiteWatch(node)
        self.sleeping_sites = SleepingSites(node, self._evict, self.site_watch)
        self.memory_guard = MemoryGuard(node, self.freezer, self._evict, self.sleeping_sites, self.site_watch)
        self.cpu_guard = CpuGuard(node, self.freezer, self._evict)
        self.device_guard = DeviceGuard(node, self._evict)
        self._gpu_tallies = GpuTallies(node, IdleGpus(node, self._send_condition))
        self.disk_guard = DiskGuard(node, self._force_stop)
        self._process_limits = ProcessLimits(node)
        self._cpu_reports = CpuReports(node)
        self._statuses = StatusReports(node, self.freezer)
        self.leases = LeaseHolder(shared)
        self.write_leases: WriteLeaseHolder = WriteLeaseHolder(node, self._statuses, self.ranges.writing_for)
        self.admission.precedes_revocation = self.write_leases.is_outdated
        self.witness = Witness(shared)
        self.instances = InstanceAnnouncer(shared, self._allocations, service_peers)
        self._timers.handle(result_expiry=self.on_result_expired)
        self._timers.handle(orphan=self.on_orphan_timer, unclaimed=self.on_timelines)
        self._timers.handle(instance_stop=self.on_instance_stop_timer, lease_requests=self.on_lease_requests_timer)

    # --- Interface for the rest of this node

    def occupants(self, *, finished: bool = False) -> Iterator[Occupant]:
        """Yield every task that occupies this node, including one for each slot of a range.

        With `finished`, also yield the tasks whose results their home nodes have not acknowledged.
        """
        for id_, local in self._allocations.items():
            if finished or local.result is None:
                yield Occupant(
                    local.allocation,
                    running=local.running,
                    live=local.live,
                    end_s=self.capacity.end_of(id_) if local.result is None else inf,
                    started_unix_s=local.started_unix_s,
                    condition=local.condition,
                    result=local.result,
                    gpu=local.gpu_usage(),
                )
        yield from self.ranges.occupants(finished=finished)

    def find(self, id_: AllocationId) -> Allocation | None:
        """Return the allocation of a local task, which may be in a range and may not have started yet."""
        local = self._allocations.get(id_)
        return self.ranges.find(id_) if local is None else local.allocation

    def individual_allocations(self) -> dict[AllocationId, LocalAllocation]:
        """Return the records of the tasks outside ranges, including finished ones with unacknowledged results.

        Use `occupants` or `find`, except for state that no task of a range has, such as a ledger row or a freeze.
        """
        return self._allocations

    def homes(self) -> tuple[str, ...]:
        """Return the homes of the tasks that have not exited."""
        return tuple(dict.fromkeys(occupant.allocation.home for occupant in self.occupants()))

    def restore(self, fx: Effects, rows: Rows) -> None:
        """Restore the allocations from the ledger. The agent reports the state of their containers afterwards."""
        self.learning.restore(rows)
        self.witness.restore(fx, rows)
        self.ranges.started_s = fx.now
        for record in self._rows.restore(fx, rows):
            local = LocalAllocation.restored(record, self._rows)
            if record.result is None:
                self._track(fx, local)
                self.memory_guard.on_restored(local)
            else:
                # Restart the retention period, so that a wall clock that was once wrong cannot expire a result.
                self._retain_result(fx, record.allocation)
            self._allocations[record.allocation.id] = local
            if record.result is None:
                self.instances.on_restored(local)
                if record.allocation.single:
                    self.leases.acquire(fx, record.allocation)
        self._statuses.on_restored(fx)

    def on_measured(self, fx: Effects, event: ResourcesMeasured) -> None:
        """Update the report and the overcommit model from a measurement of the node's resources.

        Emits an event when the node becomes unhealthy or recovers. Raises InvalidSpec if the labels are too large to
        gossip.
        """
        event = self.device_guard.with_shareable_gpus(event)
        old = self.reporter.measured
        self.reporter.measure(fx.now, event)
        self._process_limits.on_sample(fx, event.tasks or ())
        self._cpu_reports.on_sample(fx, event.tasks or ())
        overloaded = self.learning.on_measured(fx, event)
        self.site_watch.on_measured(fx, event)
        if overloaded is not None and self._config.learn_cpu:
            self.cpu_guard.on_sample(fx, event.tasks or (), overloaded=overloaded)
        self._update_overcommit_halt()
        is_failover = FAILOVER_LABEL in dict(event.labels)  # The node's failure is already an event.
        had_fault = old is not None and bool(old.fault)
        if event.fault and not had_fault and not is_failover:
            fx.notify(Notice(NoticeKind.NODE_UNFIT, format_notice_text(event.fault), node=self._me))
        elif had_fault and not event.fault:
            fx.notify(Notice(NoticeKind.NODE_FIT, "able to run tasks again", node=self._me))

    def on_gpus_measured(self, fx: Effects, event: GpusMeasured) -> None:
        self._gpu_tallies.on_measured(fx, event)
        self.device_guard.on_gpus_measured(fx, event)

    def on_memory_measured(self, fx: Effects, event: MemoryMeasured) -> None:
        self.site_watch.on_memory_measured(fx, event)
        self.memory_guard.on_measured(fx, event)
        self._update_overcommit_halt()

    # --- Messages from home nodes

    def on_admit(self, fx: Effects, home: str, request: Admit) -> None:
        """Admit or refuse each task in the request, and send the response together with a current report."""
        self.freezer.return_cpu(fx)  # an earlier item in this message may have released a hold
        request = self.admission.with_permitted_sharing(request)
        admitted: list[tuple[int, int]] = []
        refused: dict[Refusal, list[tuple[int, int]]] = {}
        for index, attempt in request.tasks:
            id_ = AllocationId(request.job, index, attempt)
            refusal = self._decide(fx, home, request, id_)
            if refusal is None:
                admitted.append((index, attempt))
            else:
                refused.setdefault(refusal, []).append((index, attempt))
        self._send_report(fx, home)
        fx.count(Count.ADMISSION, len(admitted))
        fx.count(Count.REFUSAL, sum(map(len, refused.values())))
        if admitted:
            response_type = Reserved if request.reserve_s else Admitted
            fx.send(home, response_type(request.job, tuple(admitted)))
        for refusal, tasks in refused.items():
            fx.send(home, refusal.message(request.job, tuple(tasks)))
        self._acknowledge_placement(fx, request)

    def on_stop(self, fx: Effects, home: str, request: Stop) -> None:
        """Stop an attempt at the request of its home node. An unknown attempt is barred from starting later."""
        local = self._allocations.get(request.id)
        if local is None:
            if self.gang_reservations.release(home, request.id):
                self._send_report(fx, home)
            self.admission.raise_fence(request.id)
            self._send_gone(fx, home, [request.id])
        elif not self._belongs_to(home, local):
            return
        elif local.result is not None:
            self._results.send(home, request.id)
        elif request.is_preempted:
            self._preempt(fx, local, request.reason)
        else:
            self._stop(fx, local, request.reason)

    def on_start_command(self, fx: Effects, home: str, request: StartCommand) -> None:
        local = self._allocations.get(request.id)
        if local is not None and local.live and self._belongs_to(home, local):
            fx.act(RunCommand(request.id))

    def on_reconcile(self, fx: Effects, home: str, expected: Reconcile) -> None:
        gone = []
        for id_ in expected.ids:
            local = self._allocations.get(id_)
            if local is None:
                self.admission.raise_fence(id_)
                gone.append(id_)
            elif local.result is not None and self._belongs_to(home, local):
                self._results.send(home, id_)
        if gone:
            self._send_gone(fx, home, gone)

    def _send_gone(self, fx: Effects, home: str, ids: list[AllocationId]) -> None:
        if self._config.is_failover_agent:  # The report shows that the host may still run these tasks.
            self.reporter.send_to(fx, home)
        fx.send(home, Gone(tuple(ids)))

    def on_ended_ack(self, fx: Effects, home: str, ack: EndedAck) -> None:
        """Discard the results that the home node has written to its ledger."""
        for id_ in ack.ids:
            local = self._allocations.get(id_)
            if local is not None and local.result is not None and self._belongs_to(home, local):
                self._forget(fx, local)

    # --- Container events

    def on_started(self, fx: Effects, event: ContainerStarted) -> None:
        """Notify the home node that a container is running. A container without an allocation is stopped."""
        local = self._allocations.get(event.id)
        if local is None or local.result is not None:
            fx.act(StopContainer(event.id, 0.0, "no such allocation on this node"))
            return
        if not local.running:
            local.running = True
            self.preemption.on_started(fx.now, event.id)
            self.capacity.load.on_started(fx.now, event.id)
            self.capacity.set_end(event.id, fx.now + expected_run_s(local.allocation.spec, self._config))
        local.endpoint = event.endpoint
        local.started_unix_s = event.started_unix_s
        self.instances.on_changed(local)
        self.freezer.on_started(fx, local)
        self.pool_workers.on_started(fx, event.id)
        fx.send(local.allocation.home, Started(event.id, event.endpoint, event.started_unix_s))
        self.memory_guard.on_started(fx, local)
        if local.eviction_reason:
            self._evict(fx, local, local.eviction_reason, grace_s=0.0)
        elif local.unhealthy:
            self._stop(fx, local, local.unhealthy)

    def on_condition(self, fx: Effects, event: ContainerCondition) -> None:
        """Record a container's status (setup activity, health and freezing), and forward it to the job's home node.

        An unhealthy task is stopped if its specification requires that. The home node decides whether it restarts.
        """
        local = self._allocations.get(event.id)
        if local is None or local.result is not None:
            return
        new_kills = event.condition.oom_kills - local.condition.oom_kills
        local.condition = event.condition
        if new_kills > 0:
            self._on_processes_killed(fx, local, new_kills)
        self.sleeping_sites.on_condition(fx, local)
        self.instances.on_changed(local)
        self._send_condition(fx, local)
        is_unhealthy = event.condition.health is HealthState.UNHEALTHY
        if (
            is_unhealthy
            and restarts_when_unhealthy(local.allocation.spec, of_image=event.condition.uses_image_check)
            and not local.stopping
        ):
            local.unhealthy = event.condition.why or "health checks failed"
            local.write(fx)
            self._stop(fx, local, f"unhealthy: {local.unhealthy}")

    def _on_processes_killed(self, fx: Effects, local: LocalAllocation, count: int) -> None:
        if not self.memory_guard.is_capped(local.allocation.id):  # The guard reports those kills, which it may cause.
            text = format_notice_text("out of memory", f"the kernel killed {count} of its processes on {self._me}")
            emit_task_event(fx, self._me, local, NoticeKind.TASK_OOM, text)
        spec = local.allocation.spec
        if (spec.retry_memory_bytes or spec.limits.oom_group) and not local.stopping:
            self._force_stop(fx, local, "out of memory", grace_s=0.0)

    def on_wake(self, fx: Effects, id_: AllocationId) -> bool:
        """Reserve capacity for a site container that is about to thaw. Return False if the capacity is insufficient.

        The container still has the memory cap from the time it was frozen, so the cap is recomputed.
        """
        can_resume = self.sleeping_sites.wake(fx, id_)
        if can_resume and id_ in self._allocations:
            self.memory_guard.on_started(fx, self._allocations[id_])
        return can_resume

    def on_freeze_change(self, fx: Effects, event: ContainerFrozen | ContainerThawed) -> None:
        freezer = self.freezer
        if isinstance(event, ContainerFrozen):
            local = freezer.on_frozen(fx, event)
        else:
            local = freezer.on_thawed(fx, event)
        if local is not None:
            self._send_condition(fx, local)

    def on_ended(self, fx: Effects, event: ContainerEnded) -> None:
        """Release an exited container's capacity, and store its result until the home node acknowledges it."""
        local = self._allocations.get(event.id)
        if local is None:
            fx.act(RemoveContainer(event.id))
            return
        if local.result is None:
            self.updates.allocation_ended(fx, local, event.result)
            self._timers.cancel(("instance_stop", event.id))
            self._untrack(local)
            self.freezer.allocation_ended(fx, local)
            local.result = local.with_observations(event.result)
            if local.allocation.spec.request.get(WHOLE_NODE):
                allocatable = self.capacity.allocatable
                local.result = replace(local.result, whole_node=(allocatable.cpu_milli, allocatable.memory_bytes))
            of_shared_gpu = self.device_guard.annotate_result(fx.now, local, local.result)
            local.result = of_shared_gpu or self.memory_guard.annotate_result(local, local.result)
            fx.count(Count.ATTEMPT_ENDED)
            fx.count(Count.ATTEMPT_FAILED, int(local.result.failed))
            self.sleeping_sites.allocation_ended(event.id)
            self.memory_guard.allocation_ended(event.id)
            self.cpu_guard.allocation_ended(event.id)
            local.running = False
            local.unhealthy = ""
            local.eviction_reason = ""
            self.instances.on_changed(local)
            self._withdraw_requests(local.allocation)
            # Every user can read a node's report, so it must not name one user's volume.
            if event.result.unfit and event.error_code != VOLUME_UNAVAILABLE_CODE:
                self.reporter.record_shortage(fx, event.result.describe())
            local.write(fx)
            self._retain_result(fx, local.allocation)
            self._homes_to_notify[local.allocation.home] = None
            self.reporter.leader_updates.task_ended(fx, local.allocation)

    def on_updated(self, fx: Effects, event: ContainerUpdated) -> None:
        self.updates.on_container_updated(fx, event)
        local = self._allocations.get(event.id)
        if local is not None and local.running and local.live:
            self.memory_guard.on_updated(fx, local)
            self.site_watch.on_updated(local.allocation)

    # --- Membership changes and timers

    def on_timelines(self, fx: Effects, home: str) -> None:
        """Update which local allocations are orphans after a home node announced new timelines.

        A timeline is a span of job IDs that one ledger issued. An allocation is an orphan if its job ID belongs to none
        of the home node's timelines, for example because that node lost its ledger.
        """
        lost, regained = self.orphans.reconcile(fx, home)
        for id_ in lost:
            self._results.acknowledge(home, id_)
            self._statuses.remove(home, id_)
        for id_ in regained:
            if self._allocations[id_].result is None:
                self._statuses.add(home, id_)
            else:
                self._results.send(home, id_)
        if lost or regained:
            self.reporter.refresh()
            self._timers.set(("allocation_status", home), fx.now)

    def on_stop_orphans(self, fx: Effects, event: StopOrphans) -> int:
        """Stop a job's tasks that their home node has no record of, skipping the grace period. Return their number."""
        ids = self.orphans.running(event.job)
        for id_ in ids:
            self.on_orphan_timer(fx, id_)
        return len(ids)

    def on_orphan_timer(self, fx: Effects, id_: AllocationId) -> None:
        """Stop a task that its home node has had no record of for the grace period. The next timer removes it."""
        local = self._allocations.get(id_)
        if local is not None and local.result is None:
            self._stop(fx, local, f"{local.allocation.home} no longer manages this task")
            self._timers.set(("orphan", id_), fx.now + ORPHAN_CLEANUP_S)
        elif local is not None:
            self._forget(fx, local)

    def on_up(self, fx: Effects, name: str) -> None:
        """Resend results and allocation status to a node that is reachable again."""
        self.leases.on_up(fx, name)
        self.write_leases.on_up(fx, name)
        self.drain_state.on_up(name)
        self._results.resend_all(name)
        self.ranges.on_up(name)
        self.reporter.leader_updates.on_up(name)
        self._statuses.send_now(fx, name)

    def on_agent_leaving(self, fx: Effects) -> None:
        self.write_leases.on_agent_leaving(fx)
        self.witness.on_agent_leaving(fx)

    def on_home_unreachable(self, fx: Effects, name: str) -> None:
        """Drop the capacity holds and preemption requests that depend on a home node that has become unreachable."""
        self.holds.on_home_unreachable(name)
        self.drain_state.on_home_unreachable()
        self.preemption.on_home_unreachable(fx, name)

    def on_forgotten(self, name: str) -> None:
        """Forget a home node that has failed permanently. Its results are retained for a while in case it returns."""
        self._statuses.on_forgotten(name)

    def on_new_epoch(self, fx: Effects, leader: str, epoch: int) -> None:
        """Report to a new queue leader, and let earlier capacity holds expire unless it renews them."""
        self.reporter.push()
        self.holds.on_new_epoch(fx.now, epoch, SETTLE_S)

    def on_instance_stop_timer(self, fx: Effects, id_: AllocationId) -> None:
        """Stop a departing service instance after its in-flight requests have had time to complete."""
        local = self._allocations.get(id_)
        rerouted_s = self.instances.rerouted_s(id_, fx.now)
        if rerouted_s > fx.now:
            self._timers.set(("instance_stop", id_), rerouted_s)
        elif local is not None and local.result is None:
            fx.act(StopContainer(id_, self.freezer.grace_s(local), "the service no longer needs this instance"))

    def stop_instances(self, fx: Effects, service: str, reason: str, should_stop: Callable[[Allocation], bool]) -> None:
        for id_ in self.instances.of_service(service):
            local = self._allocations[id_]
            if local.live and should_stop(local.allocation):
                self._stop(fx, local, reason)

    def on_lease_requests_timer(self, fx: Effects) -> None:
        """Renew leases, and fail the allocations that did not get their first lease in time."""
        for id_ in self.leases.on_timer(fx):
            self.on_ended(fx, ContainerEnded(id_, Result(error="its home node did not grant a lease")))

    def on_result_expired(self, fx: Effects, id_: AllocationId) -> None:
        """Discard a result that its home node has not acknowledged within the retention period."""
        local = self._allocations.get(id_)
        if local is not None and local.result is not None:
            self._forget(fx, local)

    def flush(self, fx: Effects) -> None:
        self.freezer.return_cpu(fx)
        self.instances.flush(fx)
        for home in self._homes_to_notify:
            self._send_report(fx, home)
        self._homes_to_notify.clear()
        self.ranges.flush(fx)
        self._results.flush(fx)
        self.drain_state.flush(fx)
        self.preemption.flush(fx)
        self.pool_workers.flush(fx)
        self.reporter.flush(fx)

    # --- Internals

    def _decide(self, fx: Effects, home: str, request: Admit, id_: AllocationId) -> Refusal | None:
        """Start an attempt or reserve capacity for it. Return the reason if the attempt is refused."""
        local = self._allocations.get(id_)
        if local is not None:
            if not matches_request(local.allocation, home, request):
                return Refusal("held for another job")
            if local.running:  # The home may have restarted, and its ledger does not record starts.
                self._statuses.send_now(fx, home)
            return None
        refusal = self.admission.decide(fx, home, request, id_)
        older = self._current.get((id_.job, id_.index))
        if (
            older is not None
            and older.attempt < id_.attempt
            and matches_request(self._allocations[older].allocation, home, request)
        ):
            self._stop(fx, self._allocations[older], "a newer attempt of this task exists")
            if request.spec.is_sole_writer:
                refusal = refusal or Refusal("the task's previous attempt is still stopping")
        gpus = None if refusal else self.admission.choose_gpus(request)
        if gpus is None:  # A gang member that had a reservation has skipped all other checks.
            self.admission.raise_fence(id_)
            return refusal or Refusal("a GPU has been withdrawn")
        self.holds.on_started(id_.job, id_.attempt)
        self.preemption.on_admitted(request.spec)
        if request.reserve_s:
            self.gang_reservations.reserve(fx, home, id_, request, gpus)
            return None
        self.admission.raise_fence(id_)
        self._admit(fx, LocalAllocation(allocation_for(id_, home, request, gpus), self._rows))
        return None

    def _belongs_to(self, home: str, local: LocalAllocation) -> bool:
        """Return whether an allocation belongs to `home` and to a job that is in that node's ledger."""
        return local.allocation.home == home and local.allocation.id not in self.orphans

    def _admit(self, fx: Effects, local: LocalAllocation) -> None:
        local.write(fx)
        self._allocations[local.allocation.id] = local
        self._track(fx, local)
        self.sleeping_sites.reclaim_addresses(fx)
        self.instances.on_changed(local)
        self._timers.set_if_unset(
            ("allocation_status", local.allocation.home), fx.now + self._config.holding_interval_s
        )
        if not self.orphans.is_claimed(local.allocation):
            self._timers.set_if_unset(("unclaimed", local.allocation.home), fx.now + UNCLAIMED_S)
        if local.allocation.single:
            self.leases.acquire(fx, local.allocation)
        else:
            fx.act(StartContainer(local.allocation))

    def _adopt(self, fx: Effects, allocation: Allocation) -> None:
        """Give a long-running task from a batch (task range) its own allocation, using capacity the batch freed."""
        if allocation.id not in self._allocations:
            self.admission.raise_fence(allocation.id)
            self._admit(fx, LocalAllocation(allocation, self._rows))
            self.drain_state.on_adopted(fx, allocation)

    def _send_condition(self, fx: Effects, local: LocalAllocation) -> None:
        unix_s = self._wall.unix_s(fx.now)
        fx.send(local.allocation.home, ConditionChanged(local.allocation.id, self.freezer.condition(local), unix_s))

    def _track(self, fx: Effects, local: LocalAllocation) -> None:
        """Reserve capacity for a live allocation and index it. Its expected run time counts from now."""
        id_ = local.allocation.id
        spec = local.allocation.spec
        claim = claim_of(local.allocation.owner, spec)
        end_s = fx.now + expected_run_s(spec, self._config)
        self.capacity.reserve(id_, claim, end_s, local.allocation.memory_peak_bytes, local.chosen_gpus)
        self.reporter.running_tags.add(id_, id_.job, spec)
        self.site_watch.track(fx.now, local.allocation)
        self._current[(id_.job, id_.index)] = max(id_, self._current.get((id_.job, id_.index), id_))
        self._statuses.add(local.allocation.home, id_)
        if spec.has_write_lease:
            self.write_leases.acquire(fx, local.allocation.home)

    def _untrack(self, local: LocalAllocation) -> None:
        id_ = local.allocation.id
        self.capacity.release(id_)
        self.reporter.running_tags.drop(id_)
        self.site_watch.untrack(id_)
        if self._current.get((id_.job, id_.index)) == id_:
            del self._current[(id_.job, id_.index)]
        self._statuses.remove(local.allocation.home, id_)

    def _send_report(self, fx: Effects, home: str) -> None:
        """Send this node's resource report to `home` and to the queue leader, ahead of the response to `home`."""
        self.reporter.send_to(fx, home)
        self.reporter.push()

    def _acknowledge_placement(self, fx: Effects, request: Admit) -> None:
        """If the queue leader placed these tasks, notify it that they were admitted or refused, and send a report."""
        if request.epoch:
            self.reporter.push()
            self.reporter.leader_updates.acknowledge_placement(
                fx, request.epoch, request.directive_id, len(request.tasks)
            )

    def _preempt(self, fx: Effects, local: LocalAllocation, reason: str) -> None:
        """Stop a preempted allocation, unless it gets a notice first. Its home node repeats the request meanwhile."""
        id_ = local.allocation.id
        if not local.is_preempted and self._notices.begin(fx, local):
            local.has_notice = True
            self.preemption.allocation_ended(local.allocation.home, id_)
            self.capacity.limit_end(id_, fx.now + self.preemption.exit_within_s(local) + STOP_S)
        local.is_preempted = True
        if local.stopping or not local.has_notice:
            self._stop(fx, local, reason)

    def _stop(self, fx: Effects, local: LocalAllocation, reason: str) -> None:
        """Stop a live allocation. This is idempotent, because the request is repeated after an agent crash."""
        id_ = local.allocation.id
        linger_s = self.instances.linger_s(local)
        lingers = self._timers.due_s(("instance_stop", id_)) is not None
        local.stopping = True
        self._withdraw_requests(local.allocation)
        if local.is_preempted:
            grace_s = self.preemption.grace_s(local)
        else:
            grace_s = self.freezer.grace_s(local)
        if linger_s:
            self._timers.set(("instance_stop", id_), fx.now + linger_s)
            self.instances.on_leaving(local, fx.now)
        elif not lingers:
            fx.act(StopContainer(id_, grace_s, reason))
        if not lingers:
            self.capacity.limit_end(id_, fx.now + linger_s + grace_s + STOP_S)

    def _evict(self, fx: Effects, local: LocalAllocation, reason: str, grace_s: float) -> None:
        """Evict a task within `grace_s` because this node lacks capacity. Its home node decides where it runs next."""
        local.eviction_reason = reason
        self._force_stop(fx, local, reason, grace_s)

    def _force_stop(self, fx: Effects, local: LocalAllocation, reason: str, grace_s: float) -> None:
        """Stop a task within `grace_s`, even if it requested a longer grace period."""
        local.stopping = True
        local.write(fx)
        self._withdraw_requests(local.allocation)
        grace_s = min(grace_s, self.freezer.grace_s(local))
        fx.act(StopContainer(local.allocation.id, grace_s, reason))
        self.capacity.limit_end(local.allocation.id, fx.now + grace_s + STOP_S)

    def _update_overcommit_halt(self) -> None:
        """Stop overcommitting by the learned ratio while CPU or memory is under pressure, and resume afterwards."""
        under_pressure = self.memory_guard.under_pressure or self.cpu_guard.under_pressure
        if under_pressure != self.capacity.overcommit.halted:
            self.capacity.overcommit.halted = under_pressure
            self.reporter.refresh()

    def _withdraw_requests(self, allocation: Allocation) -> None:
        """Withdraw the lease, eviction and preemption requests of an allocation that is stopping or has finished."""
        self.leases.release(allocation.id)
        self._notices.allocation_ended(allocation.id)
        self.drain_state.allocation_ended(allocation.home, allocation.id)
        self.preemption.allocation_ended(allocation.home, allocation.id)

    def _retain_result(self, fx: Effects, allocation: Allocation) -> None:
        self.admission.raise_fence(allocation.id)
        if allocation.id not in self.orphans:
            self._results.send(allocation.home, allocation.id)
        self._timers.set(("result_expiry", allocation.id), fx.now + RESULT_RETENTION_S)

    def _forget(self, fx: Effects, local: LocalAllocation) -> None:
        id_ = local.allocation.id
        self.orphans.forget(id_)
        del self._allocations[id_]
        self._timers.cancel(("result_expiry", id_))
        self._results.acknowledge(local.allocation.home, id_)
        self._rows.delete(fx, id_)
        fx.act(RemoveContainer(id_))

    def _send_results(self, fx: Effects, home: str, ids: list[AllocationId]) -> None:
        for id_ in ids:
            local = self._allocations.get(id_)
            if local is not None and local.result is not None:
                fx.send(home, Ended(id_, local.result))
