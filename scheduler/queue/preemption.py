"""Choose the nodes on which lower-tier tasks are preempted for the heads of the queue.

As with Slurm's preemption by partition priority, only a strictly higher tier preempts, so two jobs never preempt each
other in turn. The job's reservation is first pinned to the chosen nodes, and a node preempts only while it holds
capacity for that job. The node selects the victims, and their homes decide whether they may be preempted.

A preemption is soft state. It ends when the job starts, a node refuses, the leader changes or a timeout expires. Tasks
that are being stopped count as expected releases in the next plan.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.model.config import QUICK_RETRY_S
from scheduler.model.messages import Preempt, PreemptResponse
from scheduler.model.report import GangKey, PreemptibleCapacity
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.settings import Preemption, PreemptMode
from scheduler.placement.choice import unmet_preferences
from scheduler.placement.components import assign_nodes
from scheduler.placement.fit import fits
from scheduler.placement.flexible import LayoutSearch, Shares
from scheduler.placement.node import UNKNOWN, Node
from scheduler.placement.topology import choose_nodes, rule_in, shortest_prefix
from scheduler.placement.victims import minimal_subset
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.equivalence import ANY_QOS, QueuedJob
from scheduler.queue.placement_directives import PlacementDirectives
from scheduler.queue.releases import ReleaseEstimates, ReleasesByPreemption
from scheduler.queue.wakes import WakePlan
from scheduler.settings.shared import Component, Shared

RESPONSE_TIMEOUT_S = 10.0
"""The time allowed for a node to respond, and for tasks to exit after their grace period."""
PAUSE_S = 2.0
"""The backoff for a node that could not free enough capacity, and for a search that found no node."""
IN_FLIGHT_WAIT_S = 1.0
"""How long a request waits for the placements in flight to its node, which would count their capacity as free."""
BOOT_PATIENCE = 2.0
"""The multiple of the expected boot time after which a job preempts, because its hosts may have failed to start."""
NODES_MAX = 16
"""The maximum number of nodes on which an array preempts at a time."""

Cost = tuple[int, int]
"""The cost of freeing capacity on a node. The first number outweighs a job's preferences, and the second does not."""
NO_COST = -1, 0
"""The cost of a node on which a job already fits."""
CostFunction = Callable[[Resources, Node], Cost | None]
"""Returns the cost of freeing an amount on a node, or None if that is impossible."""

GANGS_MAX = 16
"""The most gangs to choose among. Each one costs up to two layout searches."""


class GangVictims(NamedTuple):
    """Chooses the gangs that a flexible gang preempts, so that it uses all the nodes that each of them leaves."""

    search: LayoutSearch
    nodes: Sequence[Node]
    capacity_of: Callable[[Node], PreemptibleCapacity | None]
    needed_free: Callable[[Resources, Node], Resources]

    def fewest(self, planned: Mapping[str, Resources]) -> list[GangKey]:
        """Return a part of a plan's victims that alone frees enough capacity, or [] if there is none."""
        gangs: dict[GangKey, None] = {}
        for node in self.nodes:
            if node.name in planned:
                gangs |= dict.fromkeys(self._unavoidable(planned[node.name], node))
        if not gangs:
            return []
        return minimal_subset(list(gangs)[:GANGS_MAX], lambda chosen: bool(self.layout_without(chosen))) or []

    def layout_without(self, gangs: Sequence[GangKey]) -> Shares:
        free = {node.name: node.free + self._held(gangs, node) for node in self.nodes}

        def can_run(amount: Resources, node: Node) -> bool:
            return fits(self.needed_free(amount, node), free[node.name])

        slots = {node.name: self.search.slots_where(can_run, node) for node in self.nodes}
        return self.search.choose(self.nodes, slots)

    def _unavoidable(self, amount: Resources, node: Node) -> list[GangKey]:
        """Return the gangs that a node preempts to free an amount, even if it preempts all other tasks first."""
        capacity = self.capacity_of(node)
        if capacity is None:
            return []
        gangs = [gang for gang, _ in capacity.gangs]
        free = capacity.free - node.claimed - self._held(gangs, node)
        needed = self.needed_free(amount, node)
        return minimal_subset(gangs, lambda chosen: fits(needed, free + self._held(chosen, node))) or []

    def _held(self, gangs: Sequence[GangKey], node: Node) -> Resources:
        capacity = self.capacity_of(node)
        amounts = capacity.gangs if capacity is not None else ()
        return sum((amount for gang, amount in amounts if gang in gangs), NOTHING)


@dataclass(slots=True)
class _Preemption:
    """A preemption in progress for one job. It is numbered like a directive and expires at `until_s`."""

    queued: QueuedJob
    number: int
    nodes: dict[str, bool]
    """Maps each chosen node to whether tasks must be preempted on it."""
    amounts: dict[str, Resources]
    """The capacity that must become free on each node, including any that is held for better-ranked jobs."""
    since_s: float
    until_s: float
    gangs: tuple[GangKey, ...] = ()
    exit_s: float = 0.0
    """The longest time that any of the nodes has allowed its victims to exit."""


@dataclass(slots=True)
class _FailedSearch:
    """A search that found too few nodes. It is repeated at `until_s`, or as soon as another node becomes suitable."""

    queued: QueuedJob
    until_s: float
    suitable: set[str]


class PreemptionPlanner(Component):
    """Plans preemptions. It does no work while preemption is off or all heads have the lowest tier."""

    def __init__(self, shared: Shared, plan: BackfillPlan, directives: PlacementDirectives) -> None:
        super().__init__(shared)
        self._plan = plan
        plan.releases_by_preemption = self._releases_for
        self._directives = directives
        self._preemptions: dict[int, _Preemption] = {}
        self._paused: dict[str, float] = {}
        self._lowest_tiers: dict[str, int] = {}
        """The lowest tier on each node that has preemptible tasks."""
        self._lowest_tier_counts = Counter[int]()
        self._failed_searches: dict[int, _FailedSearch] = {}
        """The failed searches by queue key."""
        self._boot_deadlines: dict[int, float] = {}
        """The time until which each job waits for sleeping hosts instead of preempting."""
        self._requests = self._retransmitter("preempt_messages", self._send_pending, QUICK_RETRY_S)

    @property
    def is_on(self) -> bool:
        return self._settings.preemption.mode is not PreemptMode.OFF

    def preempting_by_qos(self) -> set[int]:
        """Return the keys of the jobs for which the tasks of a list of QOS are being preempted."""
        jobs = (preemption.queued for preemption in self._preemptions.values())
        return {queued.key for queued in jobs if queued.eq_class.victims != ANY_QOS}

    def preempting_node_count(self, job: int) -> int:
        """Return the number of nodes on which tasks are being preempted for a job."""
        preemption = self._preemptions.get(job)
        return sum(preemption.nodes.values()) if preemption is not None else 0

    def expected_start_s(self, job: int) -> float:
        """Return when a job's victims will have exited, or infinity if it has none."""
        preemption = self._preemptions.get(job)
        if preemption is None:
            return inf
        return preemption.since_s + preemption.exit_s

    def awaiting_victims(self) -> dict[int, int]:
        """Return the number of nodes of each preemption that may take longer than `patience_s`, by queue key."""
        return {
            preemption.queued.key: len(preemption.nodes)
            for preemption in self._preemptions.values()
            if preemption.exit_s > self._settings.preemption.patience_s
        }

    def try_preempt(self, fx: Effects, queued: QueuedJob, count: int, due_s: float) -> bool:
        """Start a preemption for a head if that is allowed, necessary and possible. Return whether it started.

        `count` is the job's number of waiting tasks, or 1 for a gang. `due_s` is its expected start time without
        preemption.
        """
        if not self.is_on:
            return False
        self._timers.set_if_unset(("preemption_retry", None), fx.now + PAUSE_S)
        if queued.job in self._preemptions or self._starts_soon(fx.now, due_s) or queued.key in self._failed_searches:
            return False
        suitable = self._suitable_nodes(queued, fx.now)
        cost_of = partial(self._cost, queued, fx.now)
        may_preempt_now = suitable and not self._awaits_boot(queued, fx.now)
        chosen = self.choose_nodes(queued, count, cost_of) if may_preempt_now else {}
        chosen, gangs = self._with_fewest_gangs(queued, chosen, suitable, fx.now)
        nodes = {name: cost_of(amount, self._view.get(name) or UNKNOWN) != NO_COST for name, amount in chosen.items()}
        if not any(nodes.values()):
            self._failed_searches[queued.key] = _FailedSearch(queued, fx.now + PAUSE_S, suitable)
            return False
        number = next(self._directives.numbers)
        amounts = {
            name: self._plan.needed_free(queued, amount, self._view.get(name) or UNKNOWN, fx.now)
            for name, amount in chosen.items()
        }
        self._preemptions[queued.job] = _Preemption(
            queued, number, nodes, amounts, since_s=fx.now, until_s=fx.now + RESPONSE_TIMEOUT_S, gangs=gangs
        )
        self._plan.pin(queued.key, tuple(nodes), fx.now, chosen if queued.eq_class.search else None)
        for node, must_preempt in nodes.items():
            if must_preempt:
                self._requests.send(node, queued.job)
        return True

    def first_chance_s(self, queued: QueuedJob, now: float) -> float:
        """Return a lower bound for the time at which a job can start by preemption."""
        if now < queued.rank.since_s + self._settings.preemption.run_min_s:
            return now  # The bound below ignores the tasks that are still too young to be preempted.
        nodes = self._plan.eligible_nodes(queued.eq_class.constraints).values()
        if search := queued.eq_class.search:
            releases = self._releases_for(queued, now, due_s=inf) or self._plan.releases
            openings = sorted(opening for node in nodes for opening in search.openings(node, releases.releases(node)))
            return search.earliest(openings, self._view.get)[0]
        times_s = sorted(self._first_chance_on_s(queued, node) for node in nodes)
        needed = max(1, queued.eq_class.nodes)
        return times_s[needed - 1] if len(times_s) >= needed else inf

    def on_nodes_changed(self, now: float, names: Collection[str]) -> None:
        """End the backoff of the jobs that could now use one of these nodes, before backfill gives it to others."""
        self._update_lowest_tiers(names)
        for key, search in list(self._failed_searches.items()):
            suitable = self._suitable_nodes(search.queued, now, names)
            may_have_more_slots = suitable and search.queued.eq_class.search
            if may_have_more_slots or not suitable <= search.suitable:
                del self._failed_searches[key]
            search.suitable -= set(names) - suitable

    def on_placed(self, job: int, node: str) -> None:
        """Stop preempting tasks on `node` for a job, because the job has been placed there.

        Preemption for the job can continue on other nodes.
        """
        preemption = self._preemptions.get(job)
        if preemption is not None and (preemption.queued.eq_class.members or preemption.queued.eq_class.search):
            self.forget(job)  # The amounts depend on all the nodes, so none can be removed.
        elif preemption is not None and node in preemption.nodes:
            self._drop_node(preemption, node)

    def forget(self, job: int) -> None:
        self._boot_deadlines.pop(job, None)
        preemption = self._preemptions.pop(job, None)
        if preemption is not None:
            self._plan.pin(preemption.queued.key, nodes=(), since_s=0.0)
            for node in preemption.nodes:
                self._requests.acknowledge(node, job)

    def clear(self) -> None:
        """Discard all preemptions when this node steps down or starts a new epoch."""
        for job in list(self._preemptions):
            self.forget(job)
        self._paused.clear()
        self._boot_deadlines.clear()
        self._failed_searches.clear()
        self._timers.cancel(("preemption_retry", None))

    def on_preempt_response(self, fx: Effects, node: str, response: PreemptResponse) -> None:
        """Extend a preemption's deadline if the node is freeing enough capacity, or else remove the node from it."""
        preemption = self._preemptions.get(response.job)
        if preemption is None or node not in preemption.nodes or response.directive_id != preemption.number:
            return
        self._requests.acknowledge(node, response.job)
        if response.enough:
            preemption.exit_s = max(preemption.exit_s, response.within_s)
            preemption.until_s = max(preemption.until_s, fx.now + response.within_s + RESPONSE_TIMEOUT_S)
            return
        self._paused[node] = fx.now + max(response.within_s, PAUSE_S)
        if preemption.queued.eq_class.nodes:
            self.forget(response.job)
        else:
            self._drop_node(preemption, node)

    def flush(self, fx: Effects) -> None:
        """Send the pending preemption requests to nodes.

        Call this at the end of an event, after sending capacity holds.
        """
        self._requests.flush(fx)

    def expire(self, now: float) -> None:
        """Drop the preemptions and the backoffs that have timed out."""
        for job in [job for job, preemption in self._preemptions.items() if preemption.until_s <= now]:
            for node in self._preemptions[job].nodes:
                self._paused[node] = now + PAUSE_S
            self.forget(job)
        self._paused = {node: until_s for node, until_s in self._paused.items() if until_s > now}
        self._failed_searches = {key: search for key, search in self._failed_searches.items() if search.until_s > now}

    # --- Helpers

    def _with_fewest_gangs(
        self, queued: QueuedJob, chosen: dict[str, Resources], suitable: set[str], now: float
    ) -> tuple[dict[str, Resources], tuple[GangKey, ...]]:
        """Return a job's amounts by node after sparing the victims it does not need, and the gangs to stop."""
        search = queued.eq_class.search
        if not search or not chosen:
            return chosen, ()
        victims = GangVictims(
            search=search,
            nodes=list(filter(None, map(self._view.get, sorted(suitable)))),
            capacity_of=partial(self._largest_capacity, queued),
            needed_free=lambda amount, node: self._plan.needed_free(queued, amount, node, now),
        )
        gangs = tuple(victims.fewest(chosen))
        if gangs:
            chosen = search.amounts(victims.layout_without(gangs))
        return chosen, gangs

    def _update_lowest_tiers(self, names: Iterable[str]) -> None:
        for name in names:
            report = (self._view.get(name) or UNKNOWN).report
            tier = report.tiers[0].tier if report is not None and report.tiers else None
            if tier == self._lowest_tiers.get(name):
                continue
            if name in self._lowest_tiers:
                self._lowest_tier_counts -= Counter([self._lowest_tiers.pop(name)])
            if tier is not None:
                self._lowest_tiers[name] = tier
                self._lowest_tier_counts[tier] += 1

    def _starts_soon(self, now: float, due_s: float) -> bool:
        patience_s = self._settings.preemption.patience_s
        return due_s == -inf or now - patience_s < due_s <= now + patience_s

    def _awaits_boot(self, queued: QueuedJob, now: float) -> bool:
        """Return whether a job can start without victims once sleeping hosts have booted, and may wait for that."""
        if self._settings.preemption.patience_s != Preemption().patience_s:
            return False  # The operator's patience also applies to boots, which `_starts_soon` covers.
        if not any(node.is_standby for node in self._view.nodes()):
            return False
        wakes = WakePlan(self._view, self._plan, now, horizon_s=now)
        wakes.place(queued, 1)
        boot_s = max(((self._view.get(name) or UNKNOWN).usable_from_s for name in wakes.taken), default=-inf) - now
        return boot_s > -inf and now < self._boot_deadlines.setdefault(queued.job, now + BOOT_PATIENCE * boot_s)

    def _releases_for(self, queued: QueuedJob, now: float, due_s: float) -> ReleaseEstimates | None:
        """Return the releases that include a job's victims, or None if it waits for `due_s` without preempting."""
        has_victims = min(self._lowest_tier_counts, default=inf) < -queued.rank.order
        if not has_victims or not self.is_on or self._starts_soon(now, due_s):
            return None
        if now < self._boot_deadlines.get(queued.job, -inf):
            return None
        return ReleasesByPreemption(self._plan.releases, partial(self._largest_capacity, queued))

    def _largest_capacity(self, queued: QueuedJob, node: Node) -> PreemptibleCapacity | None:
        """Return the entry of a node's report that covers all tasks which a job may preempt."""
        tiers = (capacity for capacity in self._tiers(node) if may_preempt(queued, capacity.tier, capacity.qos))
        return max(tiers, key=lambda capacity: (len(capacity.qos), capacity.tier), default=None)

    def _first_chance_on_s(self, queued: QueuedJob, node: Node) -> float:
        """Return `first_chance_s` for one node. Victims also count as releases, so the result can be too early."""
        tiers = (capacity for capacity in self._tiers(node) if may_preempt(queued, capacity.tier, capacity.qos))
        amounts = (node.free, *(capacity.free - node.claimed for capacity in tiers))
        return min(self._plan.releases.earliest_free_s(node, queued.eq_class.amount, free) for free in amounts)

    def _drop_node(self, preemption: _Preemption, node: str) -> None:
        del preemption.nodes[node]
        self._requests.acknowledge(node, preemption.queued.job)
        if any(preemption.nodes.values()):
            self._plan.pin(preemption.queued.key, tuple(preemption.nodes), preemption.since_s)
        else:
            self.forget(preemption.queued.job)

    def _suitable_nodes(self, queued: QueuedJob, now: float, names: Collection[str] | None = None) -> set[str]:
        """Return the nodes, or those among `names`, on which a job could start now with or without preemption."""
        eligible = self._plan.eligible_nodes(queued.eq_class.constraints)
        nodes = eligible.values() if names is None else filter(None, map(eligible.get, names))
        return {node.name for node in nodes if self._cost(queued, now, queued.eq_class.amount, node) is not None}

    def choose_nodes(self, queued: QueuedJob, count: int, cost_of: CostFunction) -> dict[str, Resources]:
        """Choose the nodes with the lowest preemption cost for up to `count` tasks, one on each, or for a whole gang.

        The result maps each node to the amount that the job needs there. It is empty if there are too few nodes.
        """
        candidates: list[tuple[tuple[int, tuple[bool, ...], int, int], str]] = []
        for node in self._plan.eligible_nodes(queued.eq_class.constraints).values():
            cost = cost_of(queued.eq_class.amount, node)
            if cost is not None:
                unmet = unmet_preferences(queued.eq_class.constraints, node)
                main_cost, minor_cost = cost
                candidates.append(((main_cost, unmet, minor_cost, node.number), node.name))
        needed = queued.eq_class.nodes or 1
        if len(candidates) < needed:
            return {}
        eq_class = queued.eq_class
        names = [name for _, name in sorted(candidates)]
        if not eq_class.nodes:
            return eq_class.amounts_on(names[: min(count, NODES_MAX)])
        rule = rule_in(eq_class.constraints)
        nodes = list(filter(None, map(self._view.get, names)))
        if search := eq_class.search:
            return _cheapest_layout(search, nodes, cost_of)
        if eq_class.members:
            chosen = assign_nodes(eq_class.members, nodes, lambda size, node: cost_of(size, node) is not None)
        else:
            chosen = choose_nodes(shortest_prefix(nodes, needed, rule), needed, rule)
        return eq_class.amounts_on(node.name for node in chosen)

    def _cost(self, queued: QueuedJob, now: float, amount: Resources, node: Node) -> Cost | None:
        """Return the cost of using a node, as (highest tier to preempt, CPU shortfall).

        The tier is -1 if the job fits without preemption. Return None if the job cannot run on the node.
        """
        if node.report is None or node.name in self._paused:
            return None
        amount = self._plan.needed_free(queued, amount, node, now)
        if fits(amount, node.free):
            return NO_COST
        for capacity in self._tiers(node):
            if may_preempt(queued, capacity.tier, capacity.qos) and fits(amount, capacity.free - node.claimed):
                return capacity.tier, max(0, amount.cpu_milli - node.free.cpu_milli)
        return None

    def _tiers(self, node: Node) -> Iterable[PreemptibleCapacity]:
        """Return the capacity that a node could free for each preemption tier, ignoring placements in flight."""
        return node.report.tiers if node.report is not None else ()

    def _send_pending(self, fx: Effects, node: str, jobs: list[int]) -> None:
        for job in jobs:
            preemption = self._preemptions.get(job)
            if preemption is None:
                self._requests.acknowledge(node, job)
                continue
            if (self._view.get(node) or UNKNOWN).in_flight and fx.now < preemption.since_s + IN_FLIGHT_WAIT_S:
                continue  # A retransmission sends it.
            queued = preemption.queued
            tier = -int(queued.rank.order)
            amount = preemption.amounts[node]
            victims = () if queued.eq_class.victims == ANY_QOS else queued.eq_class.victims
            fx.send(
                node, Preempt(self._directives.epoch, preemption.number, job, tier, amount, victims, preemption.gangs)
            )


def may_preempt(queued: QueuedJob, tier: int, qos: tuple[str, ...]) -> bool:
    """Return whether a job may preempt tasks of this tier and of all these QOS."""
    victims = queued.eq_class.victims
    job_tier = -queued.rank.order
    if tier >= job_tier:
        return False
    return victims == ANY_QOS or all(name in victims for name in qos)


def _cheapest_layout(search: LayoutSearch, nodes: list[Node], cost_of: CostFunction) -> dict[str, Resources]:
    """Return the amounts of a flexible gang that uses the free slots, and then frees the cheapest and largest nodes."""

    def is_free(amount: Resources, node: Node) -> bool:
        return cost_of(amount, node) == NO_COST

    def can_free(amount: Resources, node: Node) -> bool:
        return cost_of(amount, node) is not None

    free = {node.name: search.slots_where(is_free, node) for node in nodes}
    attainable = {node.name: search.slots_where(can_free, node) for node in nodes}

    def sort_key(node: Node) -> tuple[int, int, int]:
        slots = attainable[node.name]
        main_cost, _ = cost_of(search.shape.amount(slots), node) or NO_COST
        return main_cost, -slots.gpus, -slots.tasks

    return search.amounts(search.with_least_freed(sorted(nodes, key=sort_key), free, attainable))
