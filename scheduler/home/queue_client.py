"""The home's side of the queue: reports waiting jobs to the leader, anew to each one, and takes its orders.

Owns what was sent to the leader of each job, and whether it was answered. The leader's memory is soft, so this is the
truth about what waits here. Also knows, by gossip, whether anybody waits anywhere: then new jobs must not slip past.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from math import inf

from scheduler.core.effects import Effects
from scheduler.home.jobs import Job
from scheduler.home.quota_reporter import QuotaReporter
from scheduler.home.topology_spread import TopologySpread
from scheduler.home.unfit_nodes import exclude_unfit_nodes
from scheduler.model.config import QUICK_RETRY_S, expected_run_s
from scheduler.model.gossip import LeaderStatus
from scheduler.model.job import Constraint
from scheduler.model.messages import DirectiveDeclined, PendingJob, PendingJobStatus, PlaceGang, PlaceTasks, SyncDone
from scheduler.model.resources import Resources
from scheduler.placement import image_locality
from scheduler.placement.cluster_view import claim_key
from scheduler.placement.requirements import requirements
from scheduler.settings.quotas import charged_account
from scheduler.settings.shared import Component, Shared

LAST_VERSION = 1 << 62

Request = tuple[Resources, tuple[Constraint, ...]]


class QueueClient(Component):
    """Waiting jobs of this home; of the home's `jobs` only `queue_status` is written here."""

    def __init__(self, shared: Shared, jobs: Mapping[int, Job], quotas: QuotaReporter) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._quotas = quotas
        self._queued: dict[int, Request | None] = {}
        self._requests: Counter[Request] = Counter()
        self._feasible = 0
        self._capacity_version = -1
        self._leader = shared.view.leader
        self._synced_epoch = 0
        self._epoch = 0
        self.waiting = 0
        """How many jobs wait in the whole cluster, by the leader's last message."""
        self._pending_jobs = self._retransmitter("pending_jobs", self._send_pending, QUICK_RETRY_S)

    def has_waiting_jobs(self) -> bool:
        """Whether any job waits that could start. Its cost does not grow with the number of jobs."""
        if self._capacity_version != self._view.capacity_version:
            self._capacity_version = self._view.capacity_version
            self._feasible = sum(count for request, count in self._requests.items() if self._view.is_feasible(*request))
        return self.waiting > 0 or self._feasible > 0

    def update(self, job: Job) -> None:
        """Send the leader the job's status if the number of this job's tasks that wait has changed."""
        wanted = job.placeable
        if not wanted:
            self._dequeue(job.id)
        elif job.id not in self._queued:
            self._enqueue(job)
        if wanted != job.queue_status.wanted:
            self._send(job)

    def _enqueue(self, job: Job) -> None:
        """A job with a quota may wait although there is capacity. Only the leader knows whether it holds others up."""
        request = self._queued[job.id] = (
            None if self._quotas.demands(job) else (job.spec.request, requirements(job.spec))
        )
        if request is not None:
            self._requests[request] += 1
            self._feasible += self._view.is_feasible(*request)

    def resend(self, job: Job) -> None:
        """Send a job to the leader anew, whose request may have changed although its number of tasks has not."""
        if job.id in self._queued:
            self._send(job)

    def remove(self, job_id: int) -> None:
        self._dequeue(job_id)
        self._pending_jobs.acknowledge(self._leader, job_id)

    # --- what the leader sends

    def accept_directive(self, fx: Effects, leader: str, directive: PlaceTasks | PlaceGang) -> int:
        """Return how many tasks to place by this order: none if it is old, or came before."""
        if directive.epoch < self._epoch:
            return 0
        self._epoch = directive.epoch
        job = self._jobs.get(directive.job)
        if job is None:
            self.decline(fx, leader, directive, directive.count)
            fx.send(
                leader,
                PendingJob(
                    directive.job,
                    self._boot_epoch,
                    LAST_VERSION,
                    0,
                    directive.epoch,
                    directive.directive_id,
                    0,
                    0.0,
                    0.0,
                    Resources(),
                ),
            )
            return 0
        if (directive.epoch, directive.directive_id) <= (job.queue_status.epoch, job.queue_status.directive_id):
            return 0
        job.queue_status.epoch, job.queue_status.directive_id = directive.epoch, directive.directive_id
        outdated = isinstance(directive, PlaceGang) != (job.spec.gang is not None)  # the job was changed meanwhile
        count = 0 if outdated else min(directive.count, job.placeable)
        if count < directive.count:
            # The leader does not know what we sent last, nor is that on its way: send it anew.
            self.decline(fx, leader, directive, directive.count - count)
            self._send(job)
        # If we lead ourselves: our own claim, made with the attempt, takes the place of the order's.
        for node in directive.nodes:
            self._view.release(claim_key(directive.epoch, directive.directive_id, node))
        return count

    def directive_done(self, job: Job) -> None:
        """The order's attempts are made; what the leader receives next of this job reflects it."""
        self._send(job)

    def on_pending_job_status(self, fx: Effects, leader: str, status: PendingJobStatus) -> None:
        job = self._jobs.get(status.job)
        if job is None:
            return
        job.queue_status.position, job.queue_status.quota = status.position, status.quota
        job.queue_status.preempting_nodes = status.preempting_nodes
        job.queue_status.start_s = fx.now + status.start_in_s if status.start_in_s >= 0 else inf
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
        fx.send(leader, SyncDone(epoch))

    def on_leader_status(self, leader: str, status: LeaderStatus) -> None:
        """Gossip of a leader: how many wait; if its SyncRequest was lost, this makes up for it."""
        if status.epoch < self._epoch:
            return
        self._epoch, self.waiting = status.epoch, status.waiting
        if leader == self._leader and status.epoch != self._synced_epoch:
            self._synced_epoch = status.epoch
            self._send_all()

    # --- members and timers

    def on_up(self, node: str) -> None:
        """A node is back; if it leads, what it did not answer is sent again."""
        self._pending_jobs.resend_all(node)

    def follow_leader(self) -> None:
        """If another node leads now, send it everything."""
        if self._leader != self._view.leader:
            self._pending_jobs.forget(self._leader)
            self._quotas.on_leader_changed(self._leader)
            self._leader = self._view.leader
            self._send_all()

    def flush(self, fx: Effects) -> None:
        self._pending_jobs.flush(fx)

    # --- inside

    def _send(self, job: Job) -> None:
        job.queue_status.version += 1
        job.queue_status.wanted = job.placeable
        self._pending_jobs.send(self._leader, job.id)

    def _send_all(self) -> None:
        for job_id in self._queued:
            self._send(self._jobs[job_id])

    def _dequeue(self, job_id: int) -> None:
        request = self._queued.pop(job_id, None)
        if request is not None:
            self._requests[request] -= 1
            if not self._requests[request]:
                del self._requests[request]
            # If the cluster's shape has changed since then, all jobs are counted anew anyway.
            self._feasible -= self._view.is_feasible(*request)

    @staticmethod
    def decline(fx: Effects, leader: str, directive: PlaceTasks | PlaceGang, count: int) -> None:
        """So many tasks of an order have no use for it."""
        if count:
            fx.send(leader, DirectiveDeclined(directive.epoch, directive.directive_id, count))

    def _dynamic_constraints(self, job: Job) -> tuple[Constraint, ...]:
        """Rules on where the job's own tasks are: as they are now, so the leader gets them anew after each step."""
        spread = TopologySpread(job, self._view).constraints() if job.spec.placement.depends_on_siblings else ()
        return (*spread, *exclude_unfit_nodes(job))

    def _send_pending(self, fx: Effects, leader: str, job_ids: list[int]) -> None:
        for job_id in job_ids:
            job = self._jobs.get(job_id)
            if job is None:
                self._pending_jobs.acknowledge(leader, job_id)
                continue
            queue_status, spec = job.queue_status, job.spec
            demands = self._quotas.demands(job)
            self._quotas.send_now(fx, leader, [name for name, _ in demands])
            item = PendingJob(
                job=job_id,
                boot_epoch=self._boot_epoch,
                version=queue_status.version,
                wanted=queue_status.wanted,
                epoch=queue_status.epoch,
                last_directive_id=queue_status.directive_id,
                priority=spec.priority,
                since_s=job.since_s,
                clock_s=fx.now,
                request=spec.request,
                constraints=(*self._job_policy.constraints(spec, fx.now), *self._dynamic_constraints(job)),
                estimate_s=expected_run_s(spec, self._config),
                nodes=spec.gang.nodes if spec.gang else 0,
                per_node=spec.gang.tasks_per_node if spec.gang else 1,
                attempt=job.task(0).attempt + 1 if spec.gang else 0,
                images=image_locality.image_prefixes(spec.image_digest),
                draws=demands,
                owner=job.record.owner,
                account=charged_account(self._job_policy.settings, job.record.owner, spec.queueing.account),
                tier=self._job_policy.tier(spec),
            )
            fx.send(leader, item)
