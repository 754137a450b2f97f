"""Read-only queries of a node's scheduler."""

from collections import Counter
from collections.abc import Collection, Iterable
from functools import cache, partial
from math import inf
from typing import Any

from msgspec.structs import replace

from scheduler.components import Components
from scheduler.executor.learning import TaskNeed
from scheduler.executor.orphans import ORPHANED_REASON
from scheduler.home.bulk_changes import unfinished_reruns
from scheduler.home.dependencies import format_dependency
from scheduler.home.explain import explain, unschedulable_reasons
from scheduler.home.job_constraints import next_task_constraints
from scheduler.home.jobs import Job
from scheduler.home.usage import JobUsage
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.condition import SUSPENDED
from scheduler.model.errors import InvalidSpec, OperationNotAllowed
from scheduler.model.events import ContainerEnded
from scheduler.model.gpu_usage import GpuUsage
from scheduler.model.gpus import NO_NEED
from scheduler.model.job import JobKind, JobRecord, JobSpec, State
from scheduler.model.job_id import home_number
from scheduler.model.job_warning import WarningCode, WarningText, as_advice, as_cost, as_delay
from scheduler.model.messages import Draws
from scheduler.model.ranges import Ranges
from scheduler.model.resources import format_amount
from scheduler.model.row_sizes import for_each_size, joined_warnings
from scheduler.model.settings import DEFAULT_QOS, AnySetting, Partition, PreemptMode
from scheduler.model.spec.queueing import Dependency
from scheduler.model.task import Allocation, AllocationId, Result
from scheduler.model.task_range import RangeId
from scheduler.model.timeline import Timeline
from scheduler.model.validate import validate
from scheduler.placement.fit import fits
from scheduler.placement.needed_nodes import with_needed_nodes
from scheduler.placement.requirements import requirements
from scheduler.queries.forecast import Forecast, QuotaHeadroom, cpu_milli_on, earliest_start, find_stranded, places_now
from scheduler.queries.held_jobs import held_jobs
from scheduler.queries.job_list import EVERY_JOB, JobFilter, select
from scheduler.queries.job_rows import JobRows
from scheduler.queries.job_sizes import job_sizes, partition_names
from scheduler.queries.job_views import chosen_tasks, job_view, task_states, with_running
from scheduler.queries.ledger_queries import LedgerQueries
from scheduler.queries.node_lanes import allocatable_where, attempted_jobs, planned_bars
from scheduler.queries.partition_view import partition_views
from scheduler.queries.queue_places import Candidate, QueuePlaces
from scheduler.queries.queue_view import queue_view
from scheduler.queries.shares_view import SharesView, shares_view
from scheduler.queries.start_inputs import StartInputs
from scheduler.queries.stored_usage import StoredUsage
from scheduler.queries.views import (
    HeldTask,
    JobSummary,
    JobView,
    NodeStatus,
    QueueLength,
    WaitingView,
    held_task,
    startable_wait_s,
)
from scheduler.queries.workload_queries import WorkloadQueries
from scheduler.settings.associations import charged_account, has_qos
from scheduler.settings.inherited import without_inherited
from scheduler.settings.job_limits import describe_exceeded_quotas, exceeded_quotas, partition_violations
from scheduler.settings.job_policy import can_requeue
from scheduler.settings.quotas import LAYOUT_NODES, quota_demands, total_on, units_within
from scheduler.settings.store import ClusterSettings
from scheduler.settings.user_bounds import check_new_work
from scheduler.snapshot import NodeSnapshot, copy_jobs, copy_node


class Queries(LedgerQueries, WorkloadQueries):
    """The read-only interface of `Scheduler`. Queries that one component can serve are bound directly to its methods.

    `seed` breaks ties between nearly equal nodes in a forecast.
    """

    def __init__(self, parts: Components, seed: int) -> None:
        LedgerQueries.__init__(self, parts)
        WorkloadQueries.__init__(self, parts)
        self._seed = seed
        self._stored_usage = StoredUsage(parts)
        rows = JobRows(parts)
        self.summaries = rows.summaries
        self.job_rows = rows.in_batches
        self.job_facets = rows.index.in_batches
        places = QueuePlaces(parts.leader)
        self.queue_order = places.order
        self.queue_places = places.of_jobs
        self.queued_ahead_of = places.ahead_of
        self.partitions = partial(partition_views, parts.view, parts.settings.settings)
        self.archived_job_rows = rows.of_archived
        self.unfinished_reruns = partial(unfinished_reruns, parts.home.jobs)
        self.queue_view = partial(queue_view, parts.leader)
        self.config = parts.config
        self.object_tables = tuple(parts.object_tables)
        self.usage = parts.home.usage.rows
        self.usage_without = self._stored_usage.rows_without
        self.usage_copies = self._stored_usage.copies
        self.expired_usage_copies = self._stored_usage.expired
        self.explain = parts.explain
        self.update_status = parts.home.updates.status
        self.has_submission = parts.home.intake.idempotency_keys.has
        self.home_of = parts.home.known_homes.name_of
        self.alive_nodes = parts.view.alive_nodes
        self.number_of = parts.view.number_of
        self.claims = parts.view.claims
        self.is_feasible_on = parts.view.is_feasible_on
        self.partition_groups = parts.job_policy.partition_groups
        self.partition_names = partial(partition_names, parts)
        self.job_sizes = partial(job_sizes, parts)
        self.admitted_tier = parts.job_policy.admitted_tier
        self.check_new_work = partial(check_new_work, parts.job_policy)
        self.allocatable_where = partial(allocatable_where, parts)
        self.attempted_jobs = partial(attempted_jobs, parts)
        self.awaited_result = parts.home.meters.awaited_result
        self.planned_bars = partial(planned_bars, parts)
        self.guarded = parts.executor.memory_guard.guarded

    @property
    def cluster_settings(self) -> ClusterSettings:
        return self._parts.job_policy.settings

    @property
    def start_inputs(self) -> StartInputs:
        return StartInputs(self._parts)

    @property
    def version(self) -> ActiveVersion:
        return self._parts.version

    @property
    def alive_count(self) -> int:
        return self._parts.view.alive_count

    def cordon(self) -> tuple[str, str] | None:
        """Return the reason and the operator of this node's cordon, or None if it accepts tasks."""
        reporter = self._parts.executor.reporter
        if not self._parts.executor.drain_state.is_cordoned:
            return None
        reason, operator, _ = reporter.cordon_reason
        return reason, operator

    def is_draining(self) -> bool:
        return self._parts.executor.reporter.draining

    def local_spec(self, id_: AllocationId) -> JobSpec | None:
        """Return the spec of an allocation, or None if it is not on this node."""
        allocation = self._parts.executor.find(id_)
        return allocation.spec if allocation is not None else None

    def job(
        self,
        job_id: int,
        first: int = 0,
        count: int | None = None,
        tasks: Ranges = (),
        states: Collection[State] = (),
        *,
        ranks: bool = False,
    ) -> JobView:
        """Return one of this home's jobs with `count` of its tasks, starting at offset `first`. Raises UnknownJob.

        `tasks` and `states` filter the tasks by index and by state. An empty filter matches all tasks.
        """
        job = self._parts.home.job(job_id)
        return self.view(job, chosen_tasks(job, tasks, states, ranks=ranks), first, count)

    def view(self, job: Job, indices: Iterable[int] | None, first: int = 0, count: int | None = None) -> JobView:
        """Return a job of the ledger or the archive with a page of these tasks. None stands for all tasks."""
        explain = str if job.finished or count == 0 else cache(lambda: self.explain(job.id).summary)
        view = job_view(job, self._parts.node, explain, indices, first, count)
        return with_running(view, self._parts.home.batch_grace.presumed_running(job))

    def has_task(self, job_id: int, index: int) -> bool:
        """Return whether a job has a task, including the members of earlier attempts. Raises UnknownJob."""
        job = self._parts.home.job(job_id)
        return index in job.shown_indices or index in job.tasks

    def task_states(self, job_id: int, tasks: Ranges) -> Counter[State]:
        """Count the selected tasks of a job by state. Raises UnknownJob."""
        return task_states(self._parts.home.job(job_id), tasks)

    def latest_attempts(self, job_id: int) -> list[tuple[str, AllocationId]]:
        """Return the node and the latest attempt of each placed task, in index order. Raises UnknownJob."""
        tasks = sorted(self._parts.home.job(job_id).tasks.items())
        return [(task.node, AllocationId(job_id, index, task.attempt)) for index, task in tasks if task.node]

    def element(self, id_: int) -> tuple[int, int] | None:
        """Return the (job ID, task index) for the ID of an array element, or None for any other ID."""
        resolved = self._parts.home.jobs.resolve(id_)
        if resolved is None:
            return None
        job, index = resolved
        return None if index is None else (job.id, index)

    def is_archived(self, id_: int) -> bool:
        """Return whether a job or an array element of this home can only be in the archive."""
        return self._parts.config.has_archive and self._parts.home.jobs.resolve(id_) is None

    def script(self, job_id: int) -> str:
        """Return the text of a job's script, or "" if it has none. Raises UnknownJob."""
        script = self._parts.home.job(job_id).spec.script
        return script.text if script is not None else ""

    def jobs(self, job_filter: JobFilter = EVERY_JOB) -> list[JobSummary]:
        """Return a summary of each matching job of this home, oldest first by default."""
        return list(self.summaries(select(self._parts.home.jobs, job_filter), job_filter))

    def job_state(self, job_id: int) -> State:
        """Return a job's state in constant time. Raises UnknownJob."""
        return self._parts.home.job(job_id).state

    def spec(self, job_id: int) -> JobSpec:
        """Return a job's spec in constant time. Raises UnknownJob."""
        return self._parts.home.job(job_id).spec

    def costs_of_staying_awake(self, needed: Collection[str]) -> dict[str, int]:
        return self._parts.power.standby.costs(needed)

    def reasons_to_stay_awake(self, now: float) -> dict[str, str]:
        return self._parts.power.reasons_to_stay_awake(now) if self.cluster_settings.power.enabled else {}

    def nodes(self) -> list[NodeStatus]:
        """Return all known nodes, including this one, sorted by name."""
        nodes = [NodeStatus(node.name, node.number, node.membership, node.report) for node in self._parts.view.nodes()]
        return sorted(nodes, key=lambda node: node.name)

    def node_status(self, name: str) -> NodeStatus | None:
        """Return a node's status, or None if the node is unknown."""
        node = self._parts.view.get(name)
        if node is None:
            return None
        return NodeStatus(node.name, node.number, node.membership, node.report)

    def waiting(self, now: float = 0.0, owner: str | None = None, count: int | None = None) -> list[WaitingView]:
        """Return the waiting jobs in queue order, if this node is the queue leader.

        Jobs that exceed a quota or the cluster's capacity come last, with position -1.
        """
        return list(self.queue_view(now, owner, count))

    def queue_length(self, now: float) -> QueueLength:
        """Return the number of waiting jobs and the longest waiting time, if this node is the leader."""
        waitlist = self._parts.leader.waitlist
        since_s = waitlist.queue.oldest_since_s()
        oldest_wait_s = max(0.0, now - since_s) if since_s is not None else 0.0
        startable_s = startable_wait_s(self._parts.leader, self._parts.view, now)
        return QueueLength(len(waitlist.entries), waitlist.waiting, len(waitlist.queue), oldest_wait_s, startable_s)

    def shares(self, owner: str | None) -> SharesView:
        """Return fair share and quota usage, optionally for one user only, if this node is the leader."""
        return shares_view(self._parts.leader.waitlist, self._parts.settings.settings, owner)

    def jobs_from(self, job_filter: JobFilter, from_id: int) -> dict[int, Job]:
        """Return the matching jobs in the ledger by ID."""
        jobs = (job for job in self._parts.home.jobs.values() if job.id >= from_id)
        return {job.id: job for job in job_filter.select_common(jobs)}

    def snapshot(self, now: float, after: int, count: int) -> NodeSnapshot:
        """Return a page of this node's durable state, starting after the job ID `after`. Use 0 for the first page."""
        page = copy_jobs(self._parts.node, self._parts.clock.unix_s(now), self._parts.home.jobs, after, count)
        if after:
            return page
        if self._parts.leader.leading:
            page = replace(page, asleep=tuple(self._parts.view.standby_reports()))
        return copy_node(
            page, self._parts.config, self._parts.executor, self._parts.settings.settings, self._parts.home.usage, now
        )

    def usage_of_jobs(self) -> list[JobUsage]:
        return list(self._parts.home.usage.of_jobs(self._parts.home.jobs))

    def unconverted_setting(self, name: str) -> dict[str, Any]:
        return self._parts.settings.unconverted_fields(name)

    def settings(self) -> list[tuple[str, AnySetting]]:
        """Return this node's copy of the cluster settings, sorted by name."""
        return sorted(
            (entry.name, entry.value) for entry in self._parts.settings.settings.entries() if entry.value is not None
        )

    def has_votes(self) -> bool:
        """Return whether this node is a witness of any write lease."""
        return self._parts.executor.witness.has_votes

    def write_leases_outlast_restart(self, now: float) -> bool:
        return self._parts.executor.write_leases.outlast_restart(now)

    def is_stopping(self, id_: AllocationId) -> bool:
        """Return whether a local allocation has begun to stop."""
        local = self._parts.executor.individual_allocations().get(id_)
        return local is not None and local.stopping

    def allocations(self) -> list[Allocation]:
        """Return the allocation of every task that occupies this node, including one for each slot of a range."""
        return [occupant.allocation for occupant in self._parts.executor.occupants()]

    def individual_allocations(self) -> list[Allocation]:
        """Return `allocations` without the ranges. After a restart, the agent reconciles containers with them."""
        records = self._parts.executor.individual_allocations().values()
        return [local.allocation for local in records if local.result is None]

    def live_allocation(self, id_: AllocationId) -> Allocation | None:
        """Return a local allocation outside ranges, unless it has a result."""
        local = self._parts.executor.individual_allocations().get(id_)
        return local.allocation if local is not None and local.result is None else None

    def annotated_result(self, event: ContainerEnded) -> Result:
        """Return the result of a `live_allocation`, which shows whether this node killed it for lack of memory."""
        executor = self._parts.executor
        return executor.memory_guard.annotate_result(executor.individual_allocations()[event.id], event.result)

    def range_owner(self, id_: RangeId) -> str:
        """Return the user of a local range, or "" if this agent did not start it."""
        return self._parts.executor.ranges.owner_of(id_)

    def running_allocations(self) -> list[Allocation]:
        """Return the allocations that can be entered, oldest first: running, not frozen and not in a range."""
        local = self._parts.executor.individual_allocations().values()
        running = (
            task for task in local if task.running and task.live and not (task.frozen_for or task.condition.frozen)
        )
        return [task.allocation for task in sorted(running, key=lambda candidate: candidate.started_unix_s)]

    def stranded_services(self, now: float, leaving: tuple[str, ...] = ()) -> list[Allocation]:
        """Return the local service tasks that would have to wait if they were evicted, because no other node has
        capacity, apart from those in `leaving`. The instances of a global service never move, and are omitted.
        """
        live = (occupant.allocation for occupant in self._parts.executor.occupants() if occupant.live)
        services = [task for task in live if task.spec.kind is JobKind.SERVICE and not task.spec.deploy.is_global]
        return find_stranded(services, self._parts.view, self._parts.job_policy, now, leaving)

    def held_tasks(self) -> list[HeldTask]:
        """Return the local tasks, sorted by job: those that are running, and those whose result the home has not
        acknowledged.
        """
        executor = self._parts.executor
        tasks = []
        for occupant in sorted(executor.occupants(finished=True), key=lambda occupant: occupant.allocation.id):
            home = occupant.allocation.home
            if occupant.allocation.id in executor.orphans:
                home_status = f"{home} {ORPHANED_REASON}"
            else:
                home_status = self._parts.home.known_homes.describe_home(home)
            tasks.append(held_task(occupant, home_status))
        return tasks

    def held_jobs(self, homes: Collection[str], job_filter: JobFilter) -> list[JobSummary]:
        """Return summaries of the jobs that have tasks on this node and whose home node is in `homes`.

        The summaries are partial, because they cover only the local tasks.
        """
        held = self._parts.executor.occupants(finished=True)
        return list(held_jobs(held, self._parts.node, homes, job_filter))

    def needs(self) -> list[TaskNeed]:
        executor = self._parts.executor
        return list(executor.learning.needs(executor.individual_allocations()))

    def gpu_usage(self, id_: AllocationId) -> GpuUsage | None:
        """Return the usage of a local task's GPUs so far, or None if it has none or is not running."""
        local = self._parts.executor.individual_allocations().get(id_)
        return local.gpu_usage() if local is not None and local.running else None

    def suspended_s(self) -> dict[AllocationId, float]:
        """Map each local allocation that was ever frozen to the time that its time limit does not count."""
        held = self._parts.executor.individual_allocations().items()
        totals = {id_: local.freeze_totals.sum_s for id_, local in held if local.freeze_totals is not None}
        return totals | {id_: inf for id_, job in self.frozen().items() if job == SUSPENDED}

    def is_changing_suspension(self, id_: AllocationId) -> bool:
        return self._parts.executor.freezer.is_changing(id_)

    def frozen(self) -> dict[AllocationId, int]:
        """Map each allocation that is frozen, or about to be frozen, by preemption to the job that preempted it."""
        held = self._parts.executor.individual_allocations().items()
        return {id_: local.frozen_for.job for id_, local in held if local.frozen_for is not None}

    def quota_draws(self, owner: str, spec: JobSpec, now: float) -> Draws:
        """Return the quota amounts that one task or gang of a new job would use. Raises InvalidSpec like `forecast`."""
        spec = self.validate_for(owner, spec, self._parts.clock.unix_s(now))
        return quota_demands(
            self._parts.settings.settings, owner, spec, self._parts.job_policy.exclusive_demand(owner, spec).total
        )

    def quota_headroom(self, draws: Draws) -> QuotaHeadroom:
        """Return how many more times `draws` fits in its quotas. Only the queue leader tracks their usage."""
        units, quota, dimension = units_within(
            self._parts.job_policy.settings, self._parts.leader.waitlist.quotas.totals, draws
        )
        if units:
            return QuotaHeadroom(units)
        return QuotaHeadroom(0, quota, dimension)

    def forecast(self, owner: str, spec: JobSpec, now: float, headroom: QuotaHeadroom | None = None) -> Forecast:
        """Predict where and when a job would start. Raises InvalidSpec if this owner could not submit it.

        `headroom` is the result of `quota_headroom` at the queue leader. Without it, quota usage is not considered.
        """
        headroom = headroom or QuotaHeadroom()
        unix_s = self._parts.clock.unix_s(now)
        spec = self.validate_for(owner, spec, unix_s)
        job = Job(JobRecord(0, owner, spec, unix_s), now)
        job.exclusive_demand = self._parts.job_policy.exclusive_demand(owner, spec)
        job.pending_reasons = tuple(self._parts.home.eligibility.preview_reasons(owner, spec, now))
        job.queue_status.quota = headroom.exhausted
        job.queue_status.quota_dimension = headroom.dimension
        job = job.of_first_size()
        spec = job.spec
        constraints = next_task_constraints(job, self._parts.job_policy.constraints(spec, now), self._parts.view)
        leader = self._parts.leader
        client = self._parts.home.queue_client
        waiting = leader.waitlist.waiting if leader.leading else client.waiting
        placements = {}
        exceeds_quota = any(
            describe_exceeded_quotas(self._parts.settings.settings, owner, spec, job.exclusive_demand.total)
        )
        is_held_back = any(reason.kind in ("hold", "dependency") for reason in job.pending_reasons)
        blocked = exceeds_quota or not headroom.units or is_held_back
        if not blocked and not job.pending_reasons and not waiting:
            placements = places_now(job, constraints, self._parts.view, headroom.units, self._seed)
        policy = self._parts.job_policy
        view = self._parts.view
        releases = self._parts.releases
        start_in_s, nodes = earliest_start(job, policy, view, releases, now, preempts=False)
        without_preemption_s = start_in_s
        if self._parts.settings.settings.preemption.mode is not PreemptMode.OFF and policy.tier(spec) > 0:
            start_in_s, preempted_nodes = earliest_start(job, policy, view, releases, now, preempts=True)
            if start_in_s != without_preemption_s:
                nodes = preempted_nodes
        return Forecast(
            places=placements,
            start_in_s=None if blocked else start_in_s,
            waiting=waiting,
            why=explain(
                job,
                self._parts.diagnoses,
                -1,
                waiting,
                settings=self._parts.settings.settings,
                reserved=self._parts.job_policy.reservations.reserved_nodes(spec, now),
            ),
            never=exceeds_quota,
            partition=spec.queueing.partition,
            needs_preemption=not blocked and start_in_s != without_preemption_s,
            expected_nodes=() if blocked else nodes,
            cpu_milli=cpu_milli_on(spec, tuple(placements) or nodes, view),
        )

    def with_needed_nodes(self, owner: str, spec: JobSpec) -> JobSpec:
        """Return a valid spec with the number of nodes that its gang needs in its partition."""
        if spec.gang is None or spec.gang.per_task is None:
            return spec
        queued = self._as_queued(owner, spec, self._parts.clock.now)
        return with_needed_nodes(spec, requirements(queued), self._parts.view)

    def feasible_nodes(self, owner: str, spec: JobSpec, now: float, *, or_asleep: bool = False) -> list[str]:
        """Return the nodes that could run a task of this job if they were empty. Raises InvalidSpec like `forecast`."""
        spec = self.validate_for(owner, spec, self._parts.clock.unix_s(now))
        view = self._parts.view
        constraints = requirements(spec)
        names = (node.name for node in view.nodes() if or_asleep or node.usable)
        return [name for name in names if view.is_feasible_on(name, spec.request, constraints)]

    def queue_candidate(self, owner: str, spec: JobSpec, now: float) -> Candidate:
        """Return the values that would determine a new job's place in the queue. Raises InvalidSpec like `forecast`."""
        queued = self._as_queued(owner, spec, now)
        return Candidate(
            owner=owner,
            account=charged_account(self.cluster_settings, owner, queued.queueing.account),
            priority=self._parts.job_policy.priority(queued),
            tier=self._parts.job_policy.tier(queued),
            nodes=self.feasible_nodes(owner, spec, now, or_asleep=True),
        )

    def nodes_for_stored_work(self, spec: JobSpec) -> dict[str, bool]:
        """Map each node that could run an admitted spec to whether it has the capacity now.

        The owner's current limits and permissions do not apply, because they must not block maintenance.
        """
        view = self._parts.view
        constraints = (*requirements(spec), *self._parts.job_policy.partition_constraints(spec))
        feasible = (node for node in view.nodes() if view.is_feasible_on(node.name, spec.request, constraints))
        return {node.name: fits(spec.request, node.free) for node in feasible if node.usable}

    def warnings(self, owner: str, spec: JobSpec, now: float) -> list[WarningText]:
        """Return the reasons why a job would wait even in an idle cluster.

        A job that the policy rejects has no warnings.
        """
        if spec.row_sizes is not None:
            return joined_warnings(spec, for_each_size(spec, lambda own: self.warnings(owner, own, now)))
        if spec.queueing.inherited is not None:  # An update can move the job out of the partition that added these.
            spec = without_inherited(spec, spec.queueing.inherited)
        dependency_reasons = (
            (dependency, self._parts.home.eligibility.unavailable_reason(dependency))
            for dependency in spec.queueing.after
        )
        warnings = [
            self._missing_dependency_warning(dependency, reason) for dependency, reason in dependency_reasons if reason
        ]
        queued = self._as_queued(owner, spec, now)
        total = self._parts.job_policy.exclusive_demand(owner, queued).total
        limits = list(exceeded_quotas(self._parts.settings.settings, owner, queued, total))
        if total is not None and total.get(LAYOUT_NODES):
            narrowest = total_on(queued, total.get(LAYOUT_NODES))
            limits += partition_violations(self._parts.settings.settings, owner, queued, narrowest)
        warnings += [as_delay(limit.text, WarningCode.BEYOND_LIMIT, limit.quota) for limit in limits]
        has_default_time = spec.time_limit_s is None and queued.time_limit_s is not None
        budget = self._parts.job_policy.budget_behind_default(owner, queued) if has_default_time else None
        if budget:
            quota, _ = budget
            if can_requeue(queued):
                effect = "If part of it is spent, the job gets a shorter limit and is requeued at that limit."
            else:
                effect = "The job cannot be requeued, so it waits while any part of the budget is spent."
            text = (
                f"the job has no time limit, so it needs the whole budget of {quota}. {effect} "
                "Set a time limit with --time."
            )
            warnings.append(as_cost(text, WarningCode.WHOLE_BUDGET))
        if spec.queueing.qos not in ("", DEFAULT_QOS) and not has_qos(self._parts.settings.settings):
            text = f"--qos={spec.queueing.qos} is ignored: the only QOS is {DEFAULT_QOS}"
            warnings.append(as_advice(text, WarningCode.QOS_IGNORED))
        warnings += self._memory_warnings(queued)
        has_partitions = next(self._parts.settings.settings.of_kind(Partition), None) is not None
        plain = spec.gang is None and spec.gpu == NO_NEED and not has_partitions
        reserved = self._parts.job_policy.reservations.reserved_nodes(spec, now)
        if plain and not reserved and self._parts.view.is_feasible(spec.request, requirements(spec)):
            return warnings  # Fast path for almost all jobs.
        unix_s = self._parts.clock.unix_s(now)
        try:
            spec = self._parts.job_policy.apply(owner, spec, unix_s)
        except InvalidSpec, OperationNotAllowed:
            return []
        job = Job(JobRecord(0, owner, spec, unix_s), now)
        if causes := unschedulable_reasons(job, self._parts.diagnoses):
            warnings.append(
                as_delay(
                    f"the job waits until the cluster changes: {'; '.join(causes)}",
                    WarningCode.NO_SUCH_NODE,
                )
            )
        elif reserved and (causes := unschedulable_reasons(job, self._parts.diagnoses, reserved)):
            warnings.append(
                as_delay(f"the job waits until a reservation ends: {'; '.join(causes)}", WarningCode.RESERVED)
            )
        return warnings

    def _memory_warnings(self, spec: JobSpec) -> list[WarningText]:
        amount = spec.node_request
        most_bytes = self._parts.view.physical_shortage(amount, requirements(spec))
        if not most_bytes:
            return []
        requested = format_amount("memory", amount.memory_bytes)
        most = format_amount("memory", most_bytes)
        text = (
            f"the job requests {requested}, but no suitable node offers more than {most} of physical memory. "
            "If the job uses more, it is evicted and waits for a larger node. Lower --memory, or add such a node."
        )
        return [as_cost(text, WarningCode.BEYOND_MEMORY)]

    def _as_queued(self, owner: str, spec: JobSpec, now: float) -> JobSpec:
        """Return the spec with its default QOS and time limit, or unchanged if the policy rejects it."""
        if self._parts.settings.settings.empty:
            return spec
        try:
            return self._parts.job_policy.apply(owner, spec, self._parts.clock.unix_s(now))
        except InvalidSpec, OperationNotAllowed:
            return spec

    def _missing_dependency_warning(self, dependency: Dependency, reason: str) -> WarningText:
        home = self.home_of(home_number(dependency.job))
        code = WarningCode.HOME_AWAY if home else WarningCode.NEVER_MET
        subject = format_dependency(dependency)
        return as_delay(f"{subject}: {reason}", code, subject)

    def validate_for(self, owner: str, spec: JobSpec, unix_s: float) -> JobSpec:
        """Return the spec as it would be queued. Raises InvalidSpec if this owner could not submit it."""
        validate(spec)
        return self._parts.job_policy.apply(owner, spec, unix_s)

    @property
    def timelines(self) -> tuple[Timeline, ...]:
        """The timelines (spans of job IDs) that this home is responsible for, newest first."""
        return self._parts.home.job_ids.timelines

    @property
    def leader(self) -> str:
        """The node that should be the queue leader, according to this node's view."""
        return self._parts.view.leader
