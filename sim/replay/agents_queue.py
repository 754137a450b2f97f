"""Adapt the agents' real queue to the `Planner` interface, including partitions, accounts, fair share, limits, licences
and reservations.

The planner is built from the components of a queue leader (`scheduler.queue`), but its view of the cluster is never
stale. A placement takes effect immediately, and its claim on the node represents the task until the job finishes.
Ranking, placement, backfilling and preemption therefore match a real cluster. Home nodes, messages and gossip are not
simulated. `sim.agents` includes them and takes about 100 times as long.

A job that loses a node or is preempted returns to its original position in the queue and restarts from the beginning.
"""

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from math import inf

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.timers import Timers
from scheduler.home.deferral import deferred_until_unix_s, just_after_s
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.config import SchedulerConfig
from scheduler.model.gpu_table import GpuTable
from scheduler.model.messages import PendingJob
from scheduler.model.report import Report
from scheduler.model.resources import WHOLE
from scheduler.model.settings import DEFAULT_QOS, Reservation
from scheduler.model.spec.gang import Gang
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Membership
from scheduler.placement.score import policy_of
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.rooms import RoomHolds
from scheduler.queue.waitlist import Waitlist
from scheduler.queue.yielding import YieldPlanner
from scheduler.settings.job_policy import can_requeue
from scheduler.settings.quotas import has_budgets
from scheduler.settings.shared import Shared
from sim.replay.instant_orders import InstantOrders, NoHolds
from sim.replay.job_resolver import NOT_REQUEUED, JobResolver, ResolvedJob, Rules, id_of, index_of
from sim.replay.job_shapes import Host
from sim.replay.outages import outage_changes
from sim.replay.preempting import InstantPreemption, Preempted, RunningJob
from sim.replay.processor_pool import PoolOrders, PoolPlan, PoolReleases
from sim.replay.quota_meter import HOME, QuotaMeter
from sim.replay.share_meter import ShareMeter
from sim.replay.shortcuts import CachedReleases, DirectPass
from sim.replay.sleeping import SleepingHosts

USAGE_REPORT_INTERVAL_S = 300.0
"""The interval between fair-share usage updates. A share that is computed over a week barely changes in this time."""
PLANNER = "planner"
NO_JOBS: tuple[int, ...] = ()


class AgentsQueue(JobResolver):
    """A `sim.replay.backfill.Planner` that uses the agents' queue.

    `preempted` counts the preemptions of each job, and `failures` counts node failures. With `pool`, the single host is
    treated as a pool of identical processors.
    """

    def __init__(self, hosts: Sequence[Host], rules: Rules, *, pool: bool = False) -> None:
        super().__init__(hosts, rules)
        self.wake_s = inf
        self.preempted: Preempted = Counter()
        self.failures = 0
        self.lost_core_s = 0.0
        self._hosts = hosts
        settings = self.policy.settings
        self._has_reservations = any(isinstance(setting, Reservation) for _, setting in rules.settings)
        self._view = _view_of(hosts, self.config)
        self._charges = ShareMeter(settings.ranking.half_life_s, rules.begin_unix_s)
        self._usage_reported_s = -inf
        self._usage_interval_s = USAGE_REPORT_INTERVAL_S
        self._versions = 0
        self._jobs: dict[int, tuple[ResolvedJob, float]] = {}
        self._waiting: dict[int, None] = {}
        self._running: dict[int, RunningJob] = {}
        self._interrupted: Counter[int] = Counter()
        self._lost: deque[tuple[float, int, str]] = deque()
        self._changes = outage_changes(rules.outages)
        self._down: Counter[int] = Counter()
        self._reservation_change_s = self._next_reservation_change_s(0.0)
        self._build(
            Shared(
                config=self.config,
                view=self._view,
                timers=Timers(),
                number=1,
                boot_epoch=1,
                job_policy=self.policy,
                version=ActiveVersion(),
            ),
            pool=pool,
        )

    def _build(self, shared: Shared, *, pool: bool) -> None:
        """Assemble the components of a queue leader."""
        is_conservative = self.config.queue_policy == "conservative"
        if pool:
            orders = PoolOrders(shared)
            releases = PoolReleases(self._view, orders.releases)
            plan: BackfillPlan = PoolPlan(self._view, releases, is_conservative=is_conservative)
            self._orders: InstantOrders = orders
        else:
            self._orders = self._create_orders(shared)
            for host in self._hosts:
                if host.devices:
                    self._orders.gpu_tables.setdefault(host.name, GpuTable()).set_gpus(host.devices)
            plan = BackfillPlan(self._view, CachedReleases(self._view), is_conservative=is_conservative)
        self._waitlist = Waitlist(shared, plan.is_feasible, plan.scopes.scope)
        self.sleeping: SleepingHosts | None = None
        if shared.settings.power.enabled:
            self.sleeping = SleepingHosts(shared, self._waitlist, plan, self._rules.boot_s, self._rules.awake)
        self._quotas = QuotaMeter(self.policy, self._waitlist.quotas)
        self._preemption = InstantPreemption(shared, plan, self._orders, self._running, self.preempted)
        is_plain = not (pool or self._has_reservations or self._preemption.is_on or has_budgets(shared.settings))
        self._starts_directly = is_plain and self.config.queue_policy == "easy" and self.sleeping is None
        holds = NoHolds(shared, self._orders.numbers)
        yields = YieldPlanner(shared, self._waitlist, plan, self._preemption, lambda _fx: None)
        rooms = RoomHolds(shared, self._waitlist, plan, lambda _fx: None)
        self._pass = DirectPass(
            shared=shared,
            waitlist=self._waitlist,
            plan=plan,
            directives=self._orders,
            holds=holds,
            preemption=self._preemption,
            yields=yields,
            rooms=rooms,
            send_status=lambda _fx, _entry: None,
        )

    def _create_orders(self, shared: Shared) -> InstantOrders:
        """Return the placement orders. The forecast of start times overrides this method."""
        return InstantOrders(shared)

    @property
    def name(self) -> str:
        """The label for the resulting schedule: the policy name and the number of failures and preemptions."""
        if self._rules.outages:
            noun = "failure" if self.failures == 1 else "failures"
            notes = [f"{self.failures} {noun}"]
        else:
            notes = []
        if times := self.preempted.total():
            notes.append(f"{times} preempted")
        return ", ".join([self._rules.label, *notes])

    def waiting_jobs(self) -> Iterable[int]:
        """Return the jobs that are still waiting."""
        return self._waiting

    # --- Planner events

    def submitted(self, now_s: float, job: int, need: int, estimate_s: float) -> Sequence[int]:
        if not self._jobs:
            self._skip_idle_time(now_s)
        if self.sleeping is not None:
            self.sleeping.on_submit(now_s)
        resolved = self.resolve(now_s, need, estimate_s, self._rules.details(job))
        if isinstance(resolved, str):
            self.dropped[job] = resolved
            return NO_JOBS
        refusal = self._quotas.admit(resolved)
        if refusal:
            self.dropped[job] = refusal
            return NO_JOBS
        self._jobs[job] = resolved, now_s
        if not self._waitlist.waiting and self._place_now(now_s, job, resolved):
            self._set_wake()
            return (job,)
        self._waiting[job] = None
        has_new_ranks = self._report_usage(now_s)
        if self._starts_directly and not has_new_ranks and not resolved.held:
            places, needs_pass = self._pass.place_new(Effects(now_s), self._pending(now_s, job))
            if places:
                del self._waiting[job]
                self._start_on(now_s, job, places)
                return [job, *self._schedule(now_s)] if needs_pass else (job,)
        self._enqueue(now_s, job)
        return self._schedule(now_s)

    def ended(self, now_s: float, job: int) -> Sequence[int]:
        if job in self._interrupted:  # This run was already interrupted.
            self._interrupted -= Counter((job,))
            return NO_JOBS
        self._release(now_s, job)
        self._finish(job)
        self._report_usage(now_s)
        return self._schedule(now_s)

    def woken(self, now_s: float) -> Sequence[int]:
        """Handle the timer of an outage, a reservation, a quota in minutes or a job that becomes preemptible."""
        capacity_version = self._view.capacity_version
        while self._changes and self._changes[-1].time_s <= now_s:
            self._apply_outage_change(now_s)
        if self._reservation_change_s < inf and capacity_version != self._view.capacity_version:
            for id_ in list(self._waitlist.entries):  # Other jobs may depend on the reserved nodes now.
                self._enqueue(now_s, index_of(id_))
        while self._lost and self._lost[0][0] <= now_s:
            _, lost_job, _ = self._lost.popleft()
            self._enqueue(now_s, lost_job)
        if self._reservation_change_s <= now_s:
            self._reservation_change_s = self._next_reservation_change_s(now_s)
            for job in self._waiting:
                self._enqueue(now_s, job)
        self._report_usage(now_s)
        return self._schedule(now_s)

    # --- Jobs

    def _enqueue(self, now_s: float, job: int, order_seen: int = 0) -> None:
        self._waitlist.enter(now_s, HOME, self._pending(now_s, job, order_seen), 1)

    def _pending(self, now_s: float, job: int, order_seen: int = 0) -> PendingJob:
        """Return a job as its home node would report it to the queue leader."""
        resolved, since_s = self._jobs[job]
        return self._pending_as(now_s, job, resolved, since_s, order_seen)

    def _pending_as(self, now_s: float, job: int, resolved: ResolvedJob, since_s: float, order_seen: int) -> PendingJob:
        self._versions += 1
        spec = resolved.spec
        not_before_unix_s = self._deferred_until_unix_s(now_s, resolved)
        start_s = just_after_s(self.policy, not_before_unix_s) if not_before_unix_s else now_s
        if self._has_reservations:
            constraints = self.policy.constraints(spec, start_s)
        else:
            constraints = resolved.constraints
        return PendingJob(
            job=id_of(job),
            boot_epoch=1,
            version=self._versions,
            wanted=1,
            epoch=1,
            last_directive_id=order_seen,
            priority=self.policy.priority(spec),
            since_s=since_s,
            clock_s=now_s,
            request=spec.request,
            constraints=constraints,
            estimate_s=spec.time_limit_s or 0.0,
            nodes=resolved.nodes if resolved.nodes > 1 else 0,
            draws=resolved.draws,
            owner=resolved.owner,
            account=resolved.account,
            tier=resolved.tier,
            victims=self.policy.victims(spec),
            not_before_unix_s=not_before_unix_s,
        )

    def _deferred_until_unix_s(self, now_s: float, resolved: ResolvedJob) -> float:
        if not self._has_reservations or self.config.queue_policy == "fcfs":
            return 0.0
        if resolved.nodes > 1 and not resolved.spec.has_layouts:
            spec = replace(resolved.spec, gang=Gang(nodes=resolved.nodes))
        else:
            spec = resolved.spec
        return deferred_until_unix_s(spec, self.policy, self._view, now_s)

    def _place_now(self, now_s: float, job: int, resolved: ResolvedJob) -> bool:
        """Try to start a job immediately, as a home does while the queue is empty (`scheduler.home.fast_path`)."""
        if self._has_reservations or resolved.held or resolved.spec.has_layouts:
            return False
        request = resolved.spec.request
        nodes = resolved.nodes
        places = self._view.place(request, resolved.constraints, nodes, id_of(job), per_node=int(nodes > 1))
        if len(places) < nodes:
            return False
        self._start_on(now_s, job, places)
        return True

    def _start_on(self, now_s: float, job: int, places: dict[str, int]) -> None:
        resolved, _ = self._jobs[job]
        requests = dict.fromkeys(places, resolved.spec.request)
        number = self._orders.issue(Effects(now_s), id_of(job), 1, requests, places, resolved.spec.time_limit_s or 0.0)
        self._start(now_s, job, number, tuple(places))

    def _schedule(self, now_s: float) -> list[int]:
        """Run scheduling passes until no more jobs can start, and return the started jobs."""
        started: list[int] = []
        self._preemption.next_s = inf
        if self.sleeping is not None:
            self.sleeping.before_pass(now_s)
        if self._waiting:
            self._quotas.refresh(now_s)
            fx = Effects(now_s)
            while self._pass_once(fx, started):
                pass
        if self.sleeping is not None:
            self.sleeping.after_pass(now_s)
        self._set_wake()
        return started

    def _pass_once(self, fx: Effects, started: list[int]) -> bool:
        """Run one scheduling pass and apply its decisions. Return whether another pass could start more jobs."""
        needs_another_pass = self._pass.run(fx)
        for number, id_, nodes in self._orders.take():
            job = index_of(id_)
            if self._has_reservations and any(
                self.policy.reservations.refusal(self._jobs[job][0].spec, node, fx.now) for node in nodes
            ):
                self._orders.expire(number)  # The job would now overlap a reservation.
                self._enqueue(fx.now, job, order_seen=number)
                needs_another_pass = True
                continue
            del self._waiting[job]
            self._waitlist.remove(id_)
            self._start(fx.now, job, number, nodes)
            started.append(job)
        for job in self._preemption.take_victims():
            self.preempted[job] += 1
            if self._interrupt(fx.now, job):
                self._enqueue(fx.now, job)
            needs_another_pass = True
        return needs_another_pass

    def _start(self, now_s: float, job: int, number: int, nodes: tuple[str, ...]) -> None:
        resolved, _ = self._jobs[job]
        spec = resolved.spec
        is_preemptible = self._preemption.is_enabled and self.policy.is_preemptible(spec)
        qos = spec.queueing.qos or DEFAULT_QOS
        self._running[job] = RunningJob(
            order=number,
            since_s=now_s,
            nodes=nodes,
            shares=self._orders.requests_of(number),
            tier=resolved.tier,
            qos=qos,
            is_preemptible=is_preemptible,
        )
        self._quotas.start(now_s, job, resolved)
        self._charges.start(now_s, (resolved.account, resolved.owner), resolved.billing)
        self._preemption.started(now_s)
        if self.sleeping is not None:
            self.sleeping.on_start(now_s)
        if self._rules.on_start is not None:
            self._rules.on_start(job, nodes)

    def _release(self, now_s: float, job: int) -> None:
        resolved, _ = self._jobs[job]
        run = self._running.pop(job)
        self._orders.expire(run.order)
        self._quotas.stop(now_s, job)
        self._charges.stop(now_s, (resolved.account, resolved.owner), resolved.billing)

    def _finish(self, job: int) -> None:
        resolved, _ = self._jobs.pop(job)
        self._quotas.finish(resolved)

    def _interrupt(self, now_s: float, job: int) -> bool:
        """Stop a running job, and return whether it waits again. The end event of this run is ignored."""
        resolved, _ = self._jobs[job]
        run = self._running[job]
        self.lost_core_s += (now_s - run.since_s) * sum(run.shares[node].cpu_milli for node in run.nodes) / 1000
        self._release(now_s, job)
        self._interrupted[job] += 1
        if can_requeue(resolved.spec):
            self._waiting[job] = None
            return True
        if not self._rules.details(job).requeued:
            self.dropped[job] = NOT_REQUEUED
        self._finish(job)
        return False

    # --- Usage, quotas and timers

    def _report_usage(self, now_s: float) -> bool:
        """Report usage to the fair-share tracker, and return whether that has changed the rank of any job."""
        shares = self._waitlist.shares
        if self._waiting and now_s >= self._usage_reported_s + self._usage_interval_s:
            changed_charges = self._charges.changed(now_s)
            if changed_charges:
                self._usage_reported_s = now_s
                shares.on_changed_charges(HOME, changed_charges)
        has_new_ranks = False
        while shares.stale:
            has_new_ranks = self._waitlist.rerank_batch()
        return has_new_ranks

    def _set_wake(self) -> None:
        """Set the next wake-up time. While no job is waiting or running, only sleeping hosts need a timer."""
        power_s = self.sleeping.next_s if self.sleeping is not None else inf
        if not self._jobs:
            self.wake_s = power_s
            return
        change_s = self._changes[-1].time_s if self._changes else inf
        lost_s = self._lost[0][0] if self._lost else inf
        quota_s = self._quotas.next_refresh_s() if self._waiting else inf
        self.wake_s = min(self._reservation_change_s, change_s, lost_s, quota_s, self._preemption.next_s, power_s)

    def _skip_idle_time(self, now_s: float) -> None:
        while self._changes and self._changes[-1].time_s < now_s:
            self._apply_outage_change(now_s)
        if self._reservation_change_s < now_s:
            self._reservation_change_s = self._next_reservation_change_s(now_s)

    def _next_reservation_change_s(self, now_s: float) -> float:
        """Return the next time at which a reservation starts or ends."""
        _, turn_s = self.policy.reservations.active(now_s) if self._has_reservations else ({}, inf)
        return turn_s if turn_s > now_s else inf

    def _apply_outage_change(self, now_s: float) -> None:
        """Apply the next start or end of an outage. Outages of the same node can overlap."""
        _, delta, index = self._changes.pop()
        was_up = self._down[index] == 0
        self._down[index] += delta
        name = self._hosts[index].name
        if delta > 0 and was_up:
            self.failures += 1
            self._view.set_membership(name, Membership.FAILED)
            grace_s = max(self.config.lost_grace_s, self.policy.settings.policy.batch_lost_grace_s)
            for job in [job for job, run in self._running.items() if name in run.nodes]:
                if self._interrupt(now_s, job):
                    self._lost.append((now_s + grace_s, job, name))  # The node could still return with the job.
        elif not self._down[index]:
            self._view.set_membership(name, Membership.ALIVE, index + 1)
            # A node that returns without its jobs ends their grace periods.
            self._lost = deque(sorted((now_s if node == name else due_s, job, node) for due_s, job, node in self._lost))


def _view_of(hosts: Iterable[Host], config: SchedulerConfig) -> ClusterView:
    """Build the cluster view of an observer that is not one of the nodes."""
    view = ClusterView(PLANNER, 0, policy_of(config), config.near_equal_permille)
    for number, host in enumerate(hosts, 1):
        view.set_membership(host.name, Membership.ALIVE, number)
        capacity = host.capacity + WHOLE
        view.update_report(
            Report(
                node=host.name,
                number=number,
                boot_epoch=1,
                sequence=1,
                capacity=capacity,
                allocatable=capacity,
                labels=host.labels,
            )
        )
    return view
