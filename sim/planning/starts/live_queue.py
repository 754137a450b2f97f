"""Start the replay's queue from the state of a live cluster, and give it real job specs instead of a trace's rows."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import Any

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.model.config import SchedulerConfig, expected_run_s
from scheduler.model.job import JobSpec
from scheduler.model.messages import PartitionOption, PendingJob, PlaceGang, PlaceTasks
from scheduler.model.report import Report
from scheduler.model.resources import NOTHING, WHOLE, WHOLE_NODE, Resources
from scheduler.model.settings import AnySetting, Preemption, PreemptMode
from scheduler.model.start_forecast import ClusterState, CurrentRun
from scheduler.placement.affinity import tags_in_flight
from scheduler.placement.flexible import with_node_range
from scheduler.placement.node import Membership
from scheduler.placement.requirements import requirements
from scheduler.queue.placement_directives import Directive
from scheduler.queue.rank import Rank, rank
from scheduler.settings.associations import charged_account
from scheduler.settings.exclusive_jobs import ExclusiveJobs
from scheduler.settings.quotas import quota_demands, quota_usage
from scheduler.settings.shared import Shared
from sim.replay.agents_queue import USAGE_REPORT_INTERVAL_S, AgentsQueue
from sim.replay.instant_orders import InstantOrders
from sim.replay.job_resolver import ResolvedJob, Rules, id_of, mean_member
from sim.replay.quota_meter import HOME
from sim.replay.workload import Details

QUOTA_PRECISION = 0.02
"""Quotas in minutes are refreshed at intervals of this fraction of the replayed time."""
USAGE_PRECISION = 0.1
_NO_DETAILS = Details("")


class _LiveOrders(InstantOrders):
    """Placement orders that also handle exclusive jobs and jobs with several partitions."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self.partitions: dict[int, str] = {}
        self.has_exclusive_jobs = False

    def issue(
        self,
        fx: Effects,
        job: int,
        units: int,
        requests: Mapping[str, Resources],
        placements: Mapping[str, int],
        estimate_s: float,
        tags: tuple[str, ...] = (),
    ) -> int:
        amounts = {name: self._occupied(name, requests[name] * tasks) for name, tasks in placements.items()}
        number = super().issue(fx, job, units, amounts, dict.fromkeys(amounts, 1), estimate_s, tags)
        self._update_idle_times(amounts)
        return number

    def send(self, number: int, home: str, message: PlaceTasks | PlaceGang) -> None:
        super().send(number, home, message)
        if message.partition:
            self.partitions[number] = message.partition

    def expire(self, number: int) -> Directive | None:
        order = super().expire(number)
        if order is not None:
            self._update_idle_times(order.requests)
        return order

    def _occupied(self, name: str, amount: Resources) -> Resources:
        node = self._view.get(name)
        if amount.get(WHOLE_NODE) and node is not None and node.report is not None:
            return node.report.permitted - WHOLE
        return amount

    def _update_idle_times(self, nodes: Mapping[str, Resources]) -> None:
        """Record when each node will be idle, so that the queue can reserve it for an exclusive job."""
        if not self.has_exclusive_jobs:
            return
        for node in filter(None, map(self._view.get, nodes)):
            ends_s = [end_s for key, (end_s, _) in node.in_flight.items() if key != node.name]
            if ends_s:
                self._view.claim(node.name, node.name, WHOLE, max(ends_s))


class LiveQueue(AgentsQueue):
    """The agents' queue with a cluster's nodes, settings and usage. Each of its jobs is one task or one gang.

    A scheduling pass places `window` heads, and then lets the caller add the next waiting tasks.
    """

    def __init__(self, state: ClusterState, *, window: int = 1, has_exclusive_jobs: bool = False) -> None:
        values: dict[str, Any] = state.config
        config = SchedulerConfig(**values, order_batch=window)
        rules = Rules(
            details=lambda _job: _NO_DETAILS,
            settings=[(name, _replayable(setting)) for name, setting in state.settings],
            queue_policy=config.queue_policy,
            begin_unix_s=state.unix_s,
            config=config,
        )
        super().__init__((), rules)
        self.on_interrupted: Callable[[int, bool], None] = lambda _task, _is_requeued: None
        self._live_orders.has_exclusive_jobs = has_exclusive_jobs
        self._options: dict[int, Sequence[ResolvedJob]] = {}
        self.policy.exclusive_demand = ExclusiveJobs(self._view, self.policy.settings).demand
        for report in state.reports:
            self._view.set_membership(report.node, Membership.ALIVE, report.number)
            self._view.update_report(_idle(report))
        self._quotas.seed(state.spent)
        self._charges.seed(state.charges)
        self._waitlist.shares.on_changed_charges(HOME, state.charges)

    def set_awake(self, report: Report, *, is_awake: bool) -> None:
        self._view.set_membership(report.node, Membership.ALIVE if is_awake else Membership.LEFT, report.number)

    def _create_orders(self, shared: Shared) -> InstantOrders:
        self._live_orders = _LiveOrders(shared)
        return self._live_orders

    # --- Properties of jobs

    def describe(self, owner: str, spec: JobSpec) -> ResolvedJob:
        """Return the scheduling properties of a spec that a home has already accepted."""
        settings = self.policy.settings
        demand = self.policy.exclusive_demand(owner, spec)
        nodes = spec.gang.nodes if spec.gang is not None else 1
        tasks = spec.gang.size if spec.gang is not None else 1
        constraints = requirements(spec)
        if demand.node_range is not None:
            constraints = with_node_range(constraints, *demand.node_range)
        charged_members = nodes if spec.gang is not None and spec.gang.is_flexible else tasks
        return ResolvedJob(
            spec=spec,
            owner=owner,
            account=charged_account(settings, owner, spec.queueing.account),
            draws=quota_demands(settings, owner, spec, demand.total),
            held=quota_usage(settings, owner, spec, running=tasks, unfinished=0, total=demand.total),
            billing=self._charge_rate(owner, mean_member(spec)) * charged_members,
            nodes=nodes,
            tier=self.policy.tier(spec),
            constraints=constraints,
        )

    def rank_of(self, job_id: int, job: ResolvedJob, since_s: float) -> Rank:
        factor = self._waitlist.shares.factor(job.account, job.owner)
        return rank(self.policy.priority(job.spec), since_s, job_id, factor, self.policy.settings.ranking, job.tier)

    def partition_nodes(self, spec: JobSpec) -> set[str]:
        constraints = self.policy.partition_constraints(spec)
        return {node.name for node in self._view.nodes() if self._view.is_feasible_on(node.name, NOTHING, constraints)}

    def fits_any_node(self, job: ResolvedJob) -> bool:
        return self._view.is_feasible(job.spec.node_request, job.constraints)

    # --- Events. None of them starts a task before the next `schedule`.

    def set_earlier_starts(self, runs: Iterable[CurrentRun]) -> None:
        """Record when the running tasks become preemptible. Call this before `add_running`."""
        for start_s in sorted(-run.elapsed_s for run in runs):
            self._preemption.started(start_s)

    def add_running(self, task: int, job: ResolvedJob, since_s: float, run: CurrentRun, tags: tuple[str, ...]) -> None:
        """Add a task that runs at time 0. The time limit in `job` is its remaining time."""
        self._jobs[task] = job, since_s
        self._quotas.add(job)
        placements = dict.fromkeys(run.amounts, 1)
        left_s = expected_run_s(job.spec, self.config)
        number = self._orders.issue(Effects(0.0), id_of(task), 1, run.amounts, placements, left_s, tags)
        self._start(0.0, task, number, tuple(placements))
        self._running[task] = self._running[task]._replace(since_s=-run.elapsed_s)

    def add_waiting(self, now_s: float, task: int, options: Sequence[ResolvedJob], since_s: float) -> None:
        """Add a waiting task. `options` describes it in each of its partitions."""
        self._jobs[task] = options[0], since_s
        self._quotas.add(options[0])
        if len(options) > 1:
            self._options[task] = options
        self._waiting[task] = None
        self._enqueue(now_s, task)

    def remove_running(self, now_s: float, task: int) -> None:
        self._release(now_s, task)
        self._finish(task)

    def schedule(self, now_s: float, on_started: Callable[[int, JobSpec], None]) -> None:
        """Start all tasks that can start now. `on_started` may add waiting tasks."""
        self._on_started = on_started
        # With little past usage, the users' order changes within minutes, which matters for the near future.
        interval_s = max(self.config.usage_interval_s, now_s * USAGE_PRECISION)
        self._usage_interval_s = min(interval_s, USAGE_REPORT_INTERVAL_S)
        self.woken(now_s)

    def next_wake_s(self, now_s: float) -> float:
        """Return the next time at which a task may start although none has finished."""
        if not self._waiting:
            return inf
        quota_s = max(self._quotas.next_refresh_s(), now_s * (1 + QUOTA_PRECISION))
        return min(quota_s, self._reservation_change_s, self._preemption.next_s)

    # --- Extensions of `AgentsQueue`

    def _pass_once(self, fx: Effects, started: list[int]) -> bool:
        started.clear()
        needs_another_pass = super()._pass_once(fx, started)
        waiting_count = len(self._waiting)
        for task in started:
            if task in self._running:
                job, _ = self._jobs[task]
                self._on_started(task, job.spec)
        return needs_another_pass or len(self._waiting) > waiting_count

    def _pending(self, now_s: float, job: int, order_seen: int = 0) -> PendingJob:
        if job not in self._options:
            return super()._pending(now_s, job, order_seen)
        _, since_s = self._jobs[job]
        first, *others = (self._pending_as(now_s, job, option, since_s, order_seen) for option in self._options[job])
        fields = PartitionOption.__struct_fields__
        options = (PartitionOption(**{name: getattr(other, name) for name in fields}) for other in others)
        return replace(first, other_partitions=tuple(options))

    def _pending_as(self, now_s: float, job: int, resolved: ResolvedJob, since_s: float, order_seen: int) -> PendingJob:
        spec = resolved.spec
        return replace(
            super()._pending_as(now_s, job, resolved, since_s, order_seen),
            estimate_s=expected_run_s(spec, self.config),
            nodes=spec.gang.nodes if spec.gang else 0,
            per_node=spec.gang.tasks_per_node if spec.gang else 1,
            tags=tags_in_flight(id_of(job), spec),
            partition=spec.queueing.partition if job in self._options else "",
            in_reservation=bool(spec.queueing.reservation),
        )

    def _start(self, now_s: float, job: int, number: int, nodes: tuple[str, ...]) -> None:
        partition = self._live_orders.partitions.pop(number, "")
        for option in self._options.get(job, ()):
            if option.spec.queueing.partition == partition:
                _, since_s = self._jobs[job]
                self._jobs[job] = option, since_s
        super()._start(now_s, job, number, nodes)

    def _interrupt(self, now_s: float, job: int) -> bool:
        is_requeued = super()._interrupt(now_s, job)
        self.on_interrupted(job, is_requeued)
        return is_requeued


def _idle(report: Report) -> Report:
    """Return a node's report without its tasks. It keeps its current overcommit ratios."""
    return replace(
        report, committed=NOTHING, used=NOTHING, ends=(), tiers=(), spare=None, runs="", all_runs="", runs_digest=None
    )


def _replayable(setting: AnySetting) -> AnySetting:
    """Replace freezing, which the replay lacks, by requeuing. Both let the preempting job start."""
    if isinstance(setting, Preemption) and setting.mode is PreemptMode.FREEZE:
        return replace(setting, mode=PreemptMode.REQUEUE)
    return setting
