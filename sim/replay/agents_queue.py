"""The agents' own queue as one more planner: partitions, accounts, shares, limits, licences and reservations decide.

These are the parts of a queue leader (`scheduler.queue`), with a view that is never late: what it orders runs at once,
and its claim on the node is the task until that ends. So order, places, backfilling and preemption are those of a
cluster, without the homes, messages and gossip between (`sim.agents` has these, too, and takes a hundred times as
long). Who loses a node or is preempted waits again at the old place, and starts anew.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import NamedTuple

from scheduler.core.clock import WallClock
from scheduler.core.effects import Effects
from scheduler.core.timers import Timers
from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.job_id import make_job_id, split_job_id
from scheduler.model.messages import Draws, PendingJob, QuotaUsage
from scheduler.model.report import Report
from scheduler.model.resources import WHOLE, Resources
from scheduler.model.settings import AnySetting, Reservation, SettingEntry
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Membership
from scheduler.placement.requirements import requirements
from scheduler.placement.score import POLICIES
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.releases import ReleaseEstimates
from scheduler.queue.waitlist import Waitlist
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.quotas import beyond_limits, charged_account, quota_demands
from scheduler.settings.shared import Shared
from scheduler.settings.store import ClusterSettings
from sim.errors import BadValue
from sim.replay.charges import Charges
from sim.replay.instant_orders import NoHolds, OrdersAtOnce, PassAtOnce
from sim.replay.job_shapes import Host, JobShapes
from sim.replay.outages import Outage
from sim.replay.preempting import Preempted, PreemptionAtOnce, Running
from sim.replay.processor_pool import PoolOrders, PoolPlan, PoolReleases
from sim.replay.workload import Details, Workload

TOLD_S = 300.0
"""How often it is told who used how much: within this time, no share of a week changes notably."""
HOME = "home"
PLANNER = "planner"
TOO_LARGE = "request exceeds the capacity of the nodes"
NOBODY: tuple[int, ...] = ()


class Rules(NamedTuple):
    """What decides beside size and order. `begin_unix_s`: when the trace begins; `outages`: of the nodes, by their
    places."""

    details: Callable[[int], Details]
    settings: Sequence[tuple[str, AnySetting]] = ()
    queue_policy: str = "easy"
    begin_unix_s: float = 0.0
    outages: Sequence[Outage] = ()


class _Asked(NamedTuple):
    """What jobs that are alike come to. `draws`: what one takes of quotas; `cores`: what it keeps from others."""

    spec: JobSpec
    owner: str
    account: str
    draws: Draws
    cores: int
    nodes: int
    tier: int
    constraints: tuple[Constraint, ...]
    is_open: bool


class AgentsQueue:
    """A planner (`sim.replay.backfill.Planner`). `preempted`: how often each job had to leave; `failures`: how many
    nodes failed. As a `pool` its one host is a machine of equal processors."""

    def __init__(self, hosts: Sequence[Host], rules: Rules, *, pool: bool = False) -> None:
        self.wake_s = inf
        self.preempted: Preempted = Counter()
        self.failures = 0
        self._rules = rules
        self._hosts = hosts
        self._config = SchedulerConfig(queue_policy=rules.queue_policy)
        self._policy = _policy_of(rules, self._config)
        settings = self._policy.settings
        self._reserves = any(isinstance(each, Reservation) for _, each in rules.settings)
        self._shapes = JobShapes(hosts, settings)
        self._view = _view_of(hosts, self._config)
        self._charges = Charges(settings.ranking.half_life_s, rules.begin_unix_s)
        self._told_s = -inf
        self._versions = 0
        self._used: dict[str, Resources] = {}
        self._known: dict[tuple[int, float, Details], _Asked | str] = {}
        self._jobs: dict[int, tuple[_Asked, float]] = {}
        self._waiting: dict[int, None] = {}
        self._running: dict[int, Running] = {}
        self._void: Counter[int] = Counter()
        self._lost: deque[tuple[float, int]] = deque()
        self._changes = _changes_of(rules.outages)
        self._down: Counter[int] = Counter()
        self._turn_s = self._next_turn_s(0.0)
        self._build(Shared(self._config, self._view, Timers(), 1, 1, self._policy), pool=pool)

    def _build(self, shared: Shared, *, pool: bool) -> None:
        """Put the queue leader's parts together."""
        if pool:
            orders = PoolOrders(shared)
            plan: BackfillPlan = PoolPlan(self._view, PoolReleases(self._view, orders.releases))
            self._orders: OrdersAtOnce = orders
        else:
            self._orders, plan = OrdersAtOnce(shared), BackfillPlan(self._view, ReleaseEstimates(self._view))
        self._waitlist = Waitlist(shared, plan.is_feasible)
        self._preemption = PreemptionAtOnce(shared, plan, self._orders, self._running, self.preempted)
        holds = NoHolds(shared, self._orders.numbers)
        self._pass = PassAtOnce(
            shared, self._waitlist, plan, self._orders, holds, self._preemption, lambda _fx, _entry: None
        )

    @property
    def name(self) -> str:
        """Return what schedules are called: the policy, and who had to start anew."""
        told = [f"{self.failures} failure{'s'[: self.failures != 1]}"] if self._rules.outages else []
        if times := self.preempted.total():
            told.append(f"{times} preempted")
        return ", ".join(["fofoca", *told])

    def left(self) -> Iterable[int]:
        """Return the jobs that wait."""
        return self._waiting

    def refusals(self, work: Workload) -> Counter[str]:
        """Return how many of these jobs would not be let in, by reason, without playing them."""
        jobs = zip(work.needs, work.estimate_s, map(self._rules.details, range(len(work))), strict=True)
        return Counter(why for each in jobs if isinstance(why := self._as_asked(0.0, *each), str))

    # --- events

    def submitted(self, now_s: float, job: int, need: int, estimate_s: float) -> Sequence[int]:
        if not self._jobs:
            self._pass_idle_time(now_s)
        asked = self._as_asked(now_s, need, estimate_s, self._rules.details(job))
        if isinstance(asked, str):
            return NOBODY
        self._jobs[job] = asked, now_s
        if not self._waitlist.waiting and self._place_now(now_s, job, asked):
            self._set_wake()
            return (job,)
        self._waiting[job] = None
        self._tell_charges(now_s)
        self._enter(now_s, job)
        return self._schedule(now_s)

    def ended(self, now_s: float, job: int) -> Sequence[int]:
        if job in self._void:  # that run had ended before
            self._void -= Counter((job,))
            return NOBODY
        self._tell_charges(now_s)  # homes tell later what has just ended
        self._give_back(now_s, job)
        del self._jobs[job]
        return self._schedule(now_s)

    def woken(self, now_s: float) -> Sequence[int]:
        """A node fails or is back, a reservation begins or ends, or a job has run for long enough to be preempted."""
        while self._changes and self._changes[-1].time_s <= now_s:
            self._change_node(now_s)
        while self._lost and self._lost[0][0] <= now_s:
            self._enter(now_s, self._lost.popleft()[1])
        if self._turn_s <= now_s:
            self._turn_s = self._next_turn_s(now_s)
            for job in self._waiting:
                self._enter(now_s, job)
        return self._schedule(now_s)

    # --- jobs

    def _as_asked(self, now_s: float, need: int, estimate_s: float, details: Details) -> _Asked | str:
        """Return what a job comes to here, or why it is refused."""
        key = need, estimate_s, details
        known = self._known.get(key)
        if known is None:
            known = self._known[key] = self._read(now_s, need, estimate_s, details)
        return known

    def _read(self, now_s: float, need: int, estimate_s: float, details: Details) -> _Asked | str:
        spec, owner, settings = self._shapes.job(need, estimate_s, details), details.user, self._policy.settings
        if spec is None:
            return f"request exceeds the capacity of partition {details.partition}" if details.partition else TOO_LARGE
        try:
            spec = self._policy.apply(owner, spec, self._policy.wall.unix_s(now_s))
        except InvalidSpec as error:
            return str(error)
        if too_much := next(beyond_limits(settings, owner, spec), ""):
            return too_much
        nodes = spec.gang.nodes if spec.gang is not None else 1
        draws = tuple((name, amount * nodes) for name, amount in quota_demands(settings, owner, spec))
        account = charged_account(settings, owner, spec.queueing.account)
        is_open = not any(True for _ in self._policy.pending_reasons(spec, now_s))
        cores = nodes * spec.request.cpu_milli // 1000
        return _Asked(spec, owner, account, draws, cores, nodes, self._policy.tier(spec), requirements(spec), is_open)

    def _enter(self, now_s: float, job: int, order_seen: int = 0) -> None:
        """Have a job wait in the queue, unless something keeps it from starting at all."""
        asked, since_s = self._jobs[job]
        if not asked.is_open:
            return
        self._versions += 1
        spec = asked.spec
        pending = PendingJob(
            job=_id_of(job),
            boot_epoch=1,
            version=self._versions,
            wanted=1,
            epoch=1,
            go_seen=order_seen,
            priority=spec.priority,
            since_s=since_s,
            clock_s=now_s,
            request=spec.request,
            constraints=self._policy.constraints(spec, now_s) if self._reserves else asked.constraints,
            estimate_s=spec.time_limit_s or 0.0,
            nodes=asked.nodes if asked.nodes > 1 else 0,
            draws=asked.draws,
            owner=asked.owner,
            account=asked.account,
            tier=asked.tier,
        )
        self._waitlist.enter(now_s, HOME, pending, 1)

    def _place_now(self, now_s: float, job: int, asked: _Asked) -> bool:
        """While nobody waits, homes place by themselves (`scheduler.home.fast_path`)."""
        if self._reserves or asked.draws or not asked.is_open:
            return False
        request, nodes = asked.spec.request, asked.nodes
        places = self._view.place(request, asked.constraints, nodes, _id_of(job), per_node=int(nodes > 1))
        if len(places) < nodes:
            return False
        number = self._orders.issue(Effects(now_s), job, 1, request, places, asked.spec.time_limit_s or 0.0)
        self._begin(now_s, job, number, tuple(places))
        return True

    def _schedule(self, now_s: float) -> list[int]:
        """Make passes until nothing more can start."""
        started: list[int] = []
        self._preemption.next_s = inf
        if self._waiting:
            fx = Effects(now_s)
            while self._pass_once(fx, started):
                pass
        self._set_wake()
        return started

    def _pass_once(self, fx: Effects, started: list[int]) -> bool:
        """Make a pass, and do what it says; return whether another one may start more."""
        more = self._pass.run(fx)
        for number, id_, nodes in self._orders.take():
            job = _job_of(id_)
            if self._reserves and any(self._policy.refusal(self._jobs[job][0].spec, node, fx.now) for node in nodes):
                self._orders.expire(number)  # it would now run into a reservation, as it did not when it came
                self._enter(fx.now, job, order_seen=number)
                more = True
                continue
            del self._waiting[job]
            self._waitlist.remove(id_)
            self._begin(fx.now, job, number, nodes)
            started.append(job)
        for job in self._preemption.take_victims():
            self.preempted[job] += 1
            self._stop(fx.now, job)
            self._enter(fx.now, job)
            more = True
        return more

    def _begin(self, now_s: float, job: int, number: int, nodes: tuple[str, ...]) -> None:
        asked, _ = self._jobs[job]
        self._running[job] = Running(number, now_s, nodes, asked.spec.request, asked.tier)
        self._draw(asked.draws, 1)
        self._preemption.started(now_s)

    def _give_back(self, now_s: float, job: int) -> None:
        asked, _ = self._jobs[job]
        run = self._running.pop(job)
        self._orders.expire(run.order)
        self._draw(asked.draws, -1)
        self._charges.add(now_s, (asked.account, asked.owner), asked.cores * (now_s - run.since_s))

    def _stop(self, now_s: float, job: int) -> None:
        """A job has lost its room: it is to wait at its old place, and the end that it was to have does not count."""
        self._give_back(now_s, job)
        self._void[job] += 1
        self._waiting[job] = None

    # --- what it goes by

    def _tell_charges(self, now_s: float) -> None:
        """Tell what was used, and rank anew the jobs of those whose share changed."""
        shares = self._waitlist.shares
        if self._waiting and now_s >= self._told_s + TOLD_S and (changed := self._charges.changed(now_s)):
            self._told_s = now_s
            shares.on_changed_charges(HOME, changed)
        while shares.stale:
            self._waitlist.rerank_batch()

    def _draw(self, draws: Draws, sign: int) -> None:
        for name, amount in draws:
            self._versions += 1
            used = self._used[name] = self._used.get(name, Resources()) + amount * sign
            self._waitlist.quotas.on_quota_usage(HOME, QuotaUsage(name, 1, self._versions, used))

    def _set_wake(self) -> None:
        """While nothing waits or runs, nothing that could happen matters before the next job comes."""
        if not self._jobs:
            self.wake_s = inf
            return
        change_s = self._changes[-1].time_s if self._changes else inf
        lost_s = self._lost[0][0] if self._lost else inf
        self.wake_s = min(self._turn_s, change_s, lost_s, self._preemption.next_s)

    def _pass_idle_time(self, now_s: float) -> None:
        while self._changes and self._changes[-1].time_s < now_s:
            self._change_node(now_s)
        if self._turn_s < now_s:
            self._turn_s = self._next_turn_s(now_s)

    def _next_turn_s(self, now_s: float) -> float:
        """Return when the next reservation begins or ends."""
        _, turn_s = self._policy.reservations(now_s) if self._reserves else ({}, inf)
        return turn_s if turn_s > now_s else inf

    def _change_node(self, now_s: float) -> None:
        """An outage begins or ends; outages of a node may overlap."""
        _, more, place = self._changes.pop()
        before, self._down[place] = self._down[place], self._down[place] + more
        name = self._hosts[place].name
        if more > 0 and not before:
            self.failures += 1
            self._view.set_membership(name, Membership.FAILED)
            for job in [job for job, run in self._running.items() if name in run.nodes]:
                self._stop(now_s, job)
                self._lost.append((now_s + self._config.lost_grace_s, job))  # the node might have come back with it
        elif not self._down[place]:
            self._view.set_membership(name, Membership.ALIVE, place + 1)


class _Change(NamedTuple):
    """So many outages more of a node, by its place."""

    time_s: float
    more: int
    place: int


def _changes_of(outages: Iterable[Outage]) -> list[_Change]:
    """Return the outages' beginnings and ends, the next one last."""
    changes = [_Change(each.down_s, 1, each.node) for each in outages]
    changes += [_Change(each.up_s, -1, each.node) for each in outages if each.up_s < inf]
    return sorted(changes, reverse=True)


def _id_of(job: int) -> int:
    """Return the id that a home, the first node, gives out: choices among equal nodes go by it."""
    return make_job_id(job + 1, 1)


def _job_of(id_: int) -> int:
    return split_job_id(id_)[0] - 1


def _policy_of(rules: Rules, config: SchedulerConfig) -> JobPolicy:
    policy = JobPolicy(config, ClusterSettings(len(rules.settings)), WallClock())
    policy.wall.sync(0.0, rules.begin_unix_s)
    entries = [SettingEntry(name, 1, 1, each) for name, each in rules.settings]
    if len(policy.settings.merge(entries, rules.begin_unix_s)) < len(entries):
        raise BadValue(
            "settings", f"{len(entries)} entries", "Each setting must be valid for a cluster and appear only once."
        )
    return policy


def _view_of(hosts: Iterable[Host], config: SchedulerConfig) -> ClusterView:
    """Return the cluster as one sees it who is none of its nodes."""
    view = ClusterView(PLANNER, 0, POLICIES[config.policy], config.near_equal_permille)
    for number, host in enumerate(hosts, 1):
        view.set_membership(host.name, Membership.ALIVE, number)
        has = host.capacity + WHOLE
        view.update_report(Report(host.name, number, 1, 1, has, has, labels=host.labels))
    return view
