"""The home's side of the queue protocol: report waiting jobs to the leader and accept its placement directives.

The leader has only soft state, so this module is the source of truth for the home's waiting jobs, and it resends them
to every new leader. It also tracks through gossip whether any job is waiting in the cluster. If one is, new jobs must
not bypass the queue.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from copy import copy
from math import inf

from scheduler.core.effects import Effects
from scheduler.home.deferral import deferred_until_unix_s, just_after_s
from scheduler.home.job_constraints import next_task_constraints
from scheduler.home.jobs import Job
from scheduler.home.partition_choice import has_choice, move, other_specs
from scheduler.home.quota_reporter import QuotaReporter
from scheduler.model.config import QUICK_RETRY_S
from scheduler.model.gossip import LeaderStatus
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.messages import (
    DirectiveDeclined,
    PartitionOption,
    PendingJob,
    PendingJobStatus,
    PlaceGang,
    PlaceTasks,
    SyncDone,
)
from scheduler.model.resources import Resources
from scheduler.model.task_range import occupancy_s
from scheduler.placement import image_locality
from scheduler.placement.affinity import tags_in_flight
from scheduler.placement.cluster_view import claim_key
from scheduler.placement.fit import first_unmet
from scheduler.placement.requirements import requirements
from scheduler.settings.associations import charged_account
from scheduler.settings.job_limits import exceeded_quotas
from scheduler.settings.quotas import quota_demands
from scheduler.settings.shared import Component, Shared

LAST_VERSION = 1 << 62
"""The version with which an unknown job is withdrawn. It is higher than that of any earlier report."""
QUEUED_SIZES_MAX = 16
"""How many sizes of a sweep wait at the leader at once. Each one adds to the cost of every report."""

Request = tuple[Resources, tuple[Constraint, ...]]


class QueueClient(Component):
    """Tracks this home's waiting jobs. It writes only the `queue_status` of each job."""

    def __init__(self, shared: Shared, jobs: Mapping[int, Job], quotas: QuotaReporter) -> None:
        super().__init__(shared)
        self.homes_of_local_tasks: Callable[[], tuple[str, ...]] = tuple
        self._jobs = jobs
        self._quotas = quotas
        self._queued: dict[int, Request | None] = {}
        self._movable: set[int] = set()
        """The queued jobs that were last reported with a choice of partitions."""
        self._near_reservations: dict[int, dict[str, float]] = {}
        """For each queued job that overlaps a reservation, the reported `not_before_unix_s` by partition."""
        self._deferrals_version = -1
        self._requests: Counter[Request] = Counter()
        self._feasible = 0
        self._capacity_version = -1
        self._leader = shared.view.leader
        self._synced_epoch = 0
        self._epoch = 0
        self.waiting = 0
        """The number of waiting jobs in the cluster, according to the leader's latest message."""
        self._pending_jobs = self._retransmitter("pending_jobs", self._send_pending, QUICK_RETRY_S)

    def has_waiting_jobs(self) -> bool:
        """Return whether any feasible job is waiting. The cost does not grow with the number of jobs."""
        if self._capacity_version != self._view.capacity_version:
            self._capacity_version = self._view.capacity_version
            self._feasible = sum(count for request, count in self._requests.items() if self._view.is_feasible(*request))
        return self.waiting > 0 or self._feasible > 0

    def update(self, job: Job) -> None:
        """Report a job to the leader if its number of placeable tasks has changed."""
        wanted = job.placeable
        if not wanted:
            self._dequeue(job.id)
        elif job.id not in self._queued:
            self._enqueue(job)
        if (
            _raised_memory_bytes(job) != job.queue_status.raised_memory_bytes
            or wanted != job.queue_status.wanted
            or (wanted and job.row_sizes is not None and job.placeable_sizes != job.queue_status.sizes)
            or (wanted and has_choice(job) != (job.id in self._movable))
        ):
            self._send(job)

    def _enqueue(self, job: Job) -> None:
        """Count a job as waiting, and as feasible if some node could run it when empty.

        A job with a quota is never counted as feasible. It may wait despite free capacity, and only the queue leader
        can determine whether it blocks other jobs.
        """
        if self._quotas.demands(job):
            self._queued[job.id] = None
            return
        request = (job.spec.request, requirements(job.spec))
        self._queued[job.id] = request
        self._requests[request] += 1
        if self._view.is_feasible(*request):
            self._feasible += 1

    def resend(self, job: Job, *, is_resized: bool = False) -> None:
        """Report a queued job again, because its request may have changed although its task count has not."""
        if job.id in self._queued:
            self._dequeue(job.id)
            self._enqueue(job)
            self._send(job)
            if is_resized:
                job.queue_status.resize_version = job.queue_status.version

    def remove(self, job_id: int) -> None:
        self._dequeue(job_id)
        self._pending_jobs.acknowledge(self._leader, job_id)

    # --- Messages from the leader

    def accept_directive(self, fx: Effects, leader: str, directive: PlaceTasks | PlaceGang) -> int:
        """Return how many tasks to place for a placement directive from the queue leader, and decline the rest.

        An outdated or duplicate directive places none.
        """
        if directive.epoch < self._epoch:
            return 0
        self._epoch = directive.epoch
        job = self._jobs.get(directive.job)
        if job is None:
            self.decline(fx, leader, directive, directive.count)
            fx.send(
                leader,
                PendingJob(
                    job=directive.job,
                    boot_epoch=self._boot_epoch,
                    version=LAST_VERSION,
                    wanted=0,
                    epoch=directive.epoch,
                    last_directive_id=directive.directive_id,
                    priority=0,
                    since_s=0.0,
                    clock_s=0.0,
                    request=Resources(),
                ),
            )
            return 0
        if (directive.epoch, directive.directive_id) <= (job.queue_status.epoch, job.queue_status.directive_id):
            return 0
        job.queue_status.epoch = directive.epoch
        job.queue_status.directive_id = directive.directive_id
        outdated = isinstance(directive, PlaceGang) != (job.spec.gang is not None)  # The job was updated since.
        outdated |= job.queue_status.resize_version > 0  # The leader may have checked the quotas for another size.
        outdated |= _raised_memory_bytes(job) != job.queue_status.raised_memory_bytes
        count = 0 if outdated else self._follow(fx, job, directive)
        if count < directive.count:
            # The leader's state of the job is stale and no update is in flight, so report the job again.
            self.decline(fx, leader, directive, directive.count - count)
            self._send(job)
        # If this node is the leader, the attempt's own claim replaces the directive's claim.
        for node in directive.nodes:
            self._view.release(claim_key(directive.epoch, directive.directive_id, node))
        return count

    def _follow(self, fx: Effects, job: Job, directive: PlaceTasks | PlaceGang) -> int:
        """Adopt the partition or the size that the leader has chosen, and return how many tasks may start with it."""
        if job.row_sizes is not None:
            sizes = {each.label: each for each in job.placeable_sizes}
            if directive.partition not in sizes or not job.placeable:
                return 0
            job.direct(sizes[directive.partition])
            return min(directive.count, job.placeable)
        spec = self._spec_in(job, directive.partition)
        if spec is None or not job.placeable or not self._may_get_nodes(job, spec, directive):
            return 0
        count = min(directive.count, job.placeable)
        return count if self._select_partition(fx, job, spec, directive) else 0

    def _spec_in(self, job: Job, partition: str) -> JobSpec | None:
        """Return a job's spec in the partition that the leader has chosen, or None if it may no longer start there."""
        if partition in ("", job.spec.queueing.partition):
            return job.spec
        return other_specs(self._job_policy, job).get(partition)

    def _may_get_nodes(self, job: Job, spec: JobSpec, directive: PlaceTasks | PlaceGang) -> bool:
        """Return whether a job's limits allow its grants on these nodes. The leader can know nodes earlier."""
        if not job.spec.has_grants or self._settings.empty:
            return True
        oversized = self._job_policy.exclusive_demand(job.record.owner, spec).oversized_nodes
        return all(self._view.allocatable(node).cpu_milli and node not in oversized for node in directive.nodes)

    def _select_partition(self, fx: Effects, job: Job, spec: JobSpec, directive: PlaceTasks | PlaceGang) -> bool:
        """Adopt the partition of `spec`. Return False if the directive's nodes are no longer in that partition."""
        if spec is job.spec:
            return True
        if job.spec.array is None:
            move(fx, self._job_policy, job, spec)
            return True
        # The nodes do not receive this partition's constraints, and they may have changed since the last report.
        constraints = self._job_policy.partition_constraints(spec)
        nodes = (node for node in map(self._view.get, directive.nodes) if node is not None and node.report is not None)
        if any(first_unmet(constraints, node.labels) is not None for node in nodes):
            return False
        job.queue_status.directed_spec = spec
        return True

    def directive_done(self, job: Job) -> None:
        """Acknowledge the queue leader's latest placement directive for a job.

        The acknowledgement is a report of how many of the job's tasks still wait.
        """
        job.direct(None)
        self._send(job)

    def on_pending_job_status(self, fx: Effects, leader: str, status: PendingJobStatus) -> None:
        job = self._jobs.get(status.job)
        if job is None:
            return
        job.queue_status.position = status.position
        job.queue_status.quota = status.quota
        job.queue_status.quota_dimension = status.quota_dimension
        job.queue_status.preempting_nodes = status.preempting_nodes
        job.queue_status.is_uncontested = status.is_uncontested
        job.queue_status.is_head = status.is_head
        job.queue_status.start_s = fx.now + status.start_in_s if status.start_in_s >= 0 else inf
        if status.boot_epoch == self._boot_epoch and status.version >= job.queue_status.resize_version:
            job.queue_status.resize_version = 0
        if (status.boot_epoch, status.version) == (self._boot_epoch, job.queue_status.version):
            self._pending_jobs.acknowledge(leader, status.job)

    def on_sync_request(self, fx: Effects, leader: str, epoch: int) -> None:
        if leader != self._view.leader or epoch < self._epoch:
            return
        self._epoch = self._synced_epoch = epoch
        self._quotas.resend_all()
        self._quotas.flush(fx)
        self._send_all()
        self._pending_jobs.flush(fx)
        fx.send(leader, SyncDone(epoch, self.homes_of_local_tasks()))

    def on_leader_status(self, leader: str, status: LeaderStatus) -> None:
        """Record the queue leader's gossiped epoch and queue length.

        If the epoch is new, all waiting jobs are reported again, in case the leader's request for them was lost.
        """
        if status.epoch < self._epoch:
            return
        self._epoch = status.epoch
        self.waiting = status.waiting
        if leader == self._leader and status.epoch != self._synced_epoch:
            self._synced_epoch = status.epoch
            self._quotas.resend_all()
            self._send_all()

    # --- Membership and timers

    def on_up(self, node: str) -> None:
        """Resend the unacknowledged reports to a node that has returned, if it is the leader."""
        self._pending_jobs.resend_all(node)

    def follow_leader(self) -> None:
        """Report all waiting jobs again if the leader has changed."""
        if self._leader != self._view.leader:
            self._pending_jobs.forget(self._leader)
            self._quotas.on_leader_changed(self._leader)
            self._leader = self._view.leader
            self._send_all()

    def flush(self, fx: Effects) -> None:
        if self.has_stale_deferrals:
            self._review_deferrals(fx.now)
        self._pending_jobs.flush(fx)

    # --- Deferred jobs

    @property
    def has_stale_deferrals(self) -> bool:
        """Whether the nodes have changed, so that other jobs may depend on reserved nodes than were reported."""
        return bool(self._near_reservations) and self._deferrals_version != self._view.capacity_version

    def _review_deferrals(self, now: float) -> None:
        self._deferrals_version = self._view.capacity_version
        for job_id, reported in self._near_reservations.items():
            job = self._jobs[job_id]
            if self._deferrals(job, now) != reported:
                self._send(job)

    def _deferrals(self, job: Job, now: float) -> dict[str, float]:
        """Return `not_before_unix_s` for each partition in which a queued job overlaps a reservation."""
        if job.id not in self._queued or self._config.queue_policy == "fcfs":
            return {}
        policy = self._job_policy
        return {
            _label(choice, spec): deferred_until_unix_s(spec, policy, self._view, now)
            for choice, spec in self._choices(job)
            if policy.reservations.conflicting(spec, now)
        }

    def _record_deferrals(self, job: Job, now: float) -> None:
        if deferrals := self._deferrals(job, now):
            self._near_reservations[job.id] = deferrals
        else:
            self._near_reservations.pop(job.id, None)

    def _not_before_unix_s(self, job: Job, spec: JobSpec) -> float:
        return self._near_reservations.get(job.id, {}).get(_label(job, spec), 0.0)

    def _constraints(self, job: Job, spec: JobSpec, now: float) -> tuple[Constraint, ...]:
        """Return a job's constraints at the first time at which it may start."""
        unix_s = self._not_before_unix_s(job, spec)
        start_s = just_after_s(self._job_policy, unix_s) if unix_s else now
        constraints = self._job_policy.constraints(spec, start_s)
        return next_task_constraints(job, constraints, self._view)

    # --- Helpers

    def _choices(self, job: Job) -> list[tuple[Job, JobSpec]]:
        """Return the job and its spec for each partition or size in which it waits."""
        if not job.queue_status.sizes:
            return [(job, spec) for spec in (job.next_spec, *other_specs(self._job_policy, job).values())]
        choices = []
        startable = 0
        for sized in map(job.of_size, job.queue_status.sizes):
            choices.append((sized, sized.spec))
            startable += self._could_start(sized)  # Rows that wait for the cluster to change must not hide others.
            if startable == QUEUED_SIZES_MAX:
                break
        return choices

    def _could_start(self, job: Job) -> bool:
        is_too_large = any(exceeded_quotas(self._settings, job.record.owner, job.spec, None))
        return not is_too_large and self._view.is_feasible(job.spec.request, requirements(job.spec))

    def _send(self, job: Job) -> None:
        job.queue_status.version += 1
        job.queue_status.wanted = job.placeable
        if job.row_sizes is not None:
            job.queue_status.sizes = job.placeable_sizes
        if (memory_bytes := _raised_memory_bytes(job)) != job.queue_status.raised_memory_bytes:
            job.queue_status.raised_memory_bytes = memory_bytes
            job.queue_status.resize_version = job.queue_status.version
        if job.placeable and has_choice(job):
            self._movable.add(job.id)
        else:
            self._movable.discard(job.id)
        self._pending_jobs.send(self._leader, job.id)

    def _send_all(self) -> None:
        for job_id in self._queued:
            self._send(self._jobs[job_id])

    def _dequeue(self, job_id: int) -> None:
        self._movable.discard(job_id)
        self._near_reservations.pop(job_id, None)
        request = self._queued.pop(job_id, None)
        if request is not None:
            self._requests[request] -= 1
            if not self._requests[request]:
                del self._requests[request]
            # If the cluster's capacity has changed in the meantime, all jobs are recounted anyway.
            if self._view.is_feasible(*request):
                self._feasible -= 1

    @staticmethod
    def decline(fx: Effects, leader: str, directive: PlaceTasks | PlaceGang, count: int) -> None:
        """Notify the leader that `count` placements of a directive are not needed."""
        if count:
            fx.send(leader, DirectiveDeclined(directive.epoch, directive.directive_id, count))

    def _send_pending(self, fx: Effects, leader: str, job_ids: list[int]) -> None:
        for job_id in job_ids:
            job = self._jobs.get(job_id)
            if job is None:
                self._pending_jobs.acknowledge(leader, job_id)
                continue
            queue_status = job.queue_status
            self._record_deferrals(job, fx.now)
            (job, spec), *alternatives = self._choices(job)
            if spec.has_gpu_part or job.row_sizes is not None:  # A row or a retry can differ from the job.
                job = self._with_demand(job, spec)
            demands = self._quotas.demands(job)
            options = tuple(self._option(fx, *alternative) for alternative in alternatives)
            for draws in (demands, *(option.draws for option in options)):
                self._quotas.send_now(fx, leader, draws)
            item = PendingJob(
                job=job_id,
                boot_epoch=self._boot_epoch,
                version=queue_status.version,
                wanted=queue_status.wanted,
                epoch=queue_status.epoch,
                last_directive_id=queue_status.directive_id,
                priority=self._job_policy.priority(spec),
                since_s=job.since_s,
                clock_s=fx.now,
                request=spec.request,
                constraints=self._constraints(job, spec, fx.now),
                estimate_s=occupancy_s(spec, self._config),
                nodes=spec.gang.nodes if spec.gang else 0,
                per_node=spec.gang.tasks_per_node if spec.gang else 1,
                attempt=job.task(0).attempt + 1 if spec.gang and spec.array is None else 0,
                images=image_locality.image_prefixes(spec.image_digest),
                draws=demands,
                node_draws=job.exclusive_demand.node_draws,
                owner=job.record.owner,
                account=charged_account(self._job_policy.settings, job.record.owner, spec.queueing.account),
                tier=self._job_policy.tier(spec),
                tags=tags_in_flight(job_id, spec),
                worker_pool=spec.queueing.worker_pool,
                victims=self._job_policy.victims(spec),
                partition=_label(job, spec) if spec.queueing.partitions or queue_status.sizes else "",
                other_partitions=options,
                not_before_unix_s=self._not_before_unix_s(job, spec),
                in_reservation=bool(spec.queueing.reservation),
                size_counts=tuple(queue_status.sizes.values())[: 1 + len(options)] if queue_status.sizes else (),
            )
            fx.send(leader, item)

    def _with_demand(self, job: Job, spec: JobSpec) -> Job:
        """Return a read-only copy of a job with the demand of one of its choices."""
        job = copy(job)
        job.exclusive_demand = self._job_policy.exclusive_demand(job.record.owner, spec)
        return job

    def _option(self, fx: Effects, job: Job, spec: JobSpec) -> PartitionOption:
        policy = self._job_policy
        owner = job.record.owner
        in_partition = self._with_demand(job, spec)
        demand = in_partition.exclusive_demand
        return PartitionOption(
            partition=_label(job, spec),
            priority=policy.priority(spec),
            request=spec.request,
            constraints=self._constraints(in_partition, spec, fx.now),
            estimate_s=occupancy_s(spec, self._config),
            draws=quota_demands(self._settings, owner, spec, demand.total),
            node_draws=demand.node_draws,
            tier=policy.tier(spec),
            not_before_unix_s=self._not_before_unix_s(job, spec),
        )


def _label(job: Job, spec: JobSpec) -> str:
    """Return the name by which the leader selects one of `_choices`."""
    size = job.queue_status.directed_size
    return spec.queueing.partition if size is None else size.label


def _raised_memory_bytes(job: Job) -> int:
    return job.next_spec.request.memory_bytes if job.has_raised_retry else 0
