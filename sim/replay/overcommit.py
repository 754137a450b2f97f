"""Simulate overcommitted and failing nodes, to measure the costs and savings of overcommit.

With `overcommit`, tasks arrive and leave at the times in a trace. With `fill`, a new task arrives whenever there is
free capacity. The fleet places tasks by their requests, up to each node's permitted capacity. That capacity is either a
fixed multiple of the physical capacity or learned by a rule (`overcommit_rules.py`). Actual usage comes from a separate
source (`usage.py`). With overcommit, nodes with headroom are preferred (`headroom.py`).

- If a node's tasks use more memory than it has, the OOM killer kills the task that exceeds its request the most, or the
  largest task if none does. The task restarts with exponential backoff. A node that learns its memory ratio evicts a
  task before memory runs out.
- If a node's tasks demand more CPU than it has, they all slow down. The unmet core-seconds are the CPU shortage.

A failed node loses its tasks, and they restart elsewhere after `notice_s`. Displaced tasks that fit nowhere wait in
arrival order until their original departure time. A new task that fits nowhere is rejected and does not wait. The same
seed always produces the same run.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf
from typing import NamedTuple

from scheduler.executor.headroom import SETTLE_S
from scheduler.model.resources import Resources
from scheduler.overcommit.relief import EvictionCandidate, choose_victim
from sim.errors import BadValue
from sim.replay.fleet import make_fleet
from sim.replay.headroom import HeadroomFleet
from sim.replay.nodes import Demand, NodeSpec, Placement
from sim.replay.outages import Outage
from sim.replay.overcommit_rules import AUTO, STEP_S, Amount, NodeLimits, UsageGossip
from sim.replay.recorded import Recordings
from sim.replay.tasks import Landed, Visit, Watch
from sim.replay.usage import FullUsage, Step, Usage, relatives_of
from sim.replay.watching import requests_stop

WATCH_EVERY = 512
RATIO_MAX = 100.0
POINTS = 800
SAMPLE = 1000
"""The number of tasks that are sampled from an endless source to give the policy its expected mix of demands."""
NEARLY_FULL = 0.95
RESTART_S = 10.0
RESTART_DOUBLINGS_MAX = 6
"""Like real home nodes, restart a repeatedly killed task with exponential backoff."""


class Ratios(NamedTuple):
    """The overcommit limit for each resource: either a fixed ratio or the name of a rule that learns the ratio."""

    cpu: Amount = 1.0
    memory: Amount = 1.0

    def __str__(self) -> str:
        return ":".join(ratio if isinstance(ratio, str) else f"{ratio:g}" for ratio in self)


NO_OVERCOMMIT = Ratios()


class Point(NamedTuple):
    """The committed and used fractions of the cluster's CPU and memory at one time."""

    time_s: float
    cpu_committed: float
    cpu_used: float
    memory_committed: float
    memory_used: float


class NodeUse(NamedTuple):
    """A node's time-averaged committed and used fractions of capacity, and its number of OOM kills."""

    name: str
    cpu_committed: float
    cpu_used: float
    memory_committed: float
    memory_used: float
    oom_kills: int
    cpu_over: float = 0.0


class OvercommitResult(NamedTuple):
    """The result of an overcommit simulation.

    Fractions range from 0 to 1. Committed fractions exceed 1 if the resource is overcommitted.
    """

    policy: str
    ratios: Ratios
    tasks: int
    refused: int
    """The number of tasks that fit nowhere on arrival, or could not restart before their departure time."""
    oom_kills: int
    outages: int
    lost: int
    restarted: int
    cpu_committed: float
    cpu_used: float
    cpu_short: float
    memory_committed: float
    memory_used: float
    memory_committed_peak: float
    nodes_used: int
    complete: bool
    curve: list[Point]
    nodes: list[NodeUse]
    cpu_over: float = 0.0
    """The fraction of time in which a node's tasks demanded more CPU than the node has."""
    evicted: int = 0
    """The number of evictions that took place before memory ran out."""
    waiting: int = 0
    """The number of displaced tasks that were still waiting at the end."""
    away_s: float = 0.0
    """The total time that displaced tasks spent not running."""
    landed: Sequence[Landed] = ()
    """The last node of each task, if requested."""


def overcommit(
    specs: Sequence[NodeSpec],
    visits: Sequence[Visit],
    policy: str,
    ratios: Ratios = NO_OVERCOMMIT,
    usage: Usage | None = None,
    outages: Sequence[Outage] = (),
    notice_s: float = 30.0,
    seed: int = 0,
    watch: Watch | None = None,
    landed: bool = False,
) -> OvercommitResult:
    """Replay `visits`, which must be sorted by arrival, on overcommitted nodes.

    Raises BadValue if the policy is unknown or a ratio is out of range.
    """
    run = _Run(specs, [visit.demand for visit in visits], policy, ratios, usage or FullUsage(), seed)
    run.landed = [] if landed else None
    run.begin(visits[0].arrive_s if visits else 0.0)
    complete = run.play(visits, outages, notice_s, watch or (lambda _done, _now: True))
    return run.result(complete)


def fill(
    specs: Sequence[NodeSpec],
    source: Recordings,
    until_s: float,
    policy: str,
    ratios: Ratios = NO_OVERCOMMIT,
    usage: Usage | None = None,
    seed: int = 0,
    watch: Watch | None = None,
    landed: bool = False,
) -> OvercommitResult:
    """Keep the nodes as full as they permit from time 0 until `until_s`.

    Raises BadValue if the policy is unknown or a ratio is out of range.
    """
    run = _Run(specs, [source.task(number)[0] for number in range(SAMPLE)], policy, ratios, usage or FullUsage(), seed)
    run.landed = [] if landed else None
    run.begin(0.0)
    complete = run.fill(source, until_s, watch or (lambda _done, _now: True))
    return run.result(complete)


def check_ratios(ratios: Ratios) -> Ratios:
    """Return `ratios` unchanged, or raise BadValue if a ratio is out of range."""
    for name, ratio in zip(ratios._fields, ratios, strict=True):
        if isinstance(ratio, float | int) and not 0 < ratio <= RATIO_MAX:
            raise BadValue(f"{name} ratio", ratio, f"The ratio must be greater than 0 and at most {RATIO_MAX:g}.")
    return ratios


@dataclass(slots=True, eq=False)
class _Task:
    """A task's placement, current usage and upcoming usage steps."""

    number: int
    demand: Demand
    leave_s: float
    placement: Placement | None = None
    cpu: float = 0.0
    memory: float = 0.0
    begun_s: float = 0.0
    stopped_s: float = 0.0
    steps: Iterator[Step] = field(default_factory=lambda: iter(()))
    next: Step | None = None
    starts: int = 0
    kills: int = 0


# The indexes into `_Meter.values` and `_Meter.areas`.
_CPU_COMMITTED, _CPU_USED, _MEMORY_COMMITTED, _MEMORY_USED, _CPU_SHORTAGE = range(5)


class _Meter:
    """Integrates committed and used resources over time, for one node or for the whole cluster.

    `values` holds the current values, and `areas` holds their integrals. The order is committed CPU, used CPU,
    committed memory, used memory and CPU shortage. For a single node, the last value is 1 during a shortage and 0
    otherwise.
    """

    __slots__ = ("areas", "kills", "now_s", "values")

    def __init__(self, now_s: float) -> None:
        self.areas = [0.0] * 5
        self.values = [0.0] * 5
        self.now_s = now_s
        self.kills = 0

    def advance_to(self, now_s: float) -> None:
        passed_s = now_s - self.now_s
        if passed_s:
            self.areas = [area + passed_s * value for area, value in zip(self.areas, self.values, strict=True)]
            self.now_s = now_s


class _Run:
    def __init__(
        self, specs: Sequence[NodeSpec], demands: list[Demand], policy: str, ratios: Ratios, usage: Usage, seed: int
    ) -> None:
        check_ratios(ratios)
        self.specs = specs
        self.policy = policy
        self.ratios = ratios
        self.usage = usage
        cpu, memory = (1.0 if isinstance(ratio, str) else ratio for ratio in ratios)
        permitted_specs = [
            spec._replace(cpu_milli=int(spec.cpu_milli * cpu), memory_mib=int(spec.memory_mib * memory))
            for spec in specs
        ]
        self.fleet = make_fleet(permitted_specs, demands, policy, seed)
        self._permitted_specs = permitted_specs
        self._by_headroom: HeadroomFleet | None = None
        if ratios != NO_OVERCOMMIT:
            self._by_headroom = HeadroomFleet(
                self.fleet, specs, self._free_capacity, self._used, overcommits_cpu=ratios.cpu != 1
            )
        learns = any(isinstance(ratio, str) for ratio in ratios)
        self.limits = [NodeLimits(spec, *ratios) for spec in specs] if learns else []
        self.gossip = UsageGossip(self.limits) if AUTO in ratios else None
        self.evicted = 0
        self.on_node: list[dict[int, _Task]] = [{} for _ in specs]
        self.cpu_used = [0.0] * len(specs)
        self.memory_used = [0.0] * len(specs)
        self.short = [0.0] * len(specs)
        self.tasks = self.refused = self.oom_kills = self.outages = self.lost = self.restarted = 0
        self.memory_peak = 0.0
        self.away_s = 0.0
        self.landed: list[Landed] | None = None
        self.ever_used: set[int] = set()
        self._waiting: dict[int, _Task] = {}
        self._waiting_by_demand: dict[Demand, list[int]] = {}
        self._retry_scheduled = False
        self.curve: list[Point] = []
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()
        self._closed = [0] * len(specs)
        self._cpu = sum(spec.cpu_milli for spec in specs) or 1
        self._memory = sum(spec.memory_mib for spec in specs) or 1

    # --- Event loop

    def begin(self, now_s: float) -> None:
        self.began_s = self.now_s = now_s
        self.meter = _Meter(now_s)
        self.node_meters = [_Meter(now_s) for _ in self.specs]
        if self.limits:
            self._at(now_s + STEP_S, self._learn)

    def fill(self, source: Recordings, until_s: float, watch: Watch) -> bool:
        """Start new tasks at every step until the next task does not fit. Return False if `watch` stopped the run."""
        number = 0
        (demand, life_s) = source.task(0)
        every_s = until_s / POINTS
        while self.now_s < until_s:
            lost = self.oom_kills + self.evicted
            # Stop adding tasks for this step once a new task has caused a kill or an eviction.
            while lost == self.oom_kills + self.evicted and self._try_start(_Task(number, demand, self.now_s + life_s)):
                number += 1
                demand, life_s = source.task(number)
            self.tasks = number
            if not self.curve or self.now_s - self.curve[-1].time_s >= every_s:
                self.curve.append(self._point())
            if requests_stop(watch(number, self.now_s)):
                return False
            self._advance_to(self.now_s + STEP_S)
        return True

    def play(self, visits: Sequence[Visit], outages: Sequence[Outage], notice_s: float, watch: Watch) -> bool:
        for outage in outages:
            self._at(outage.down_s, partial(self._fail_node, outage, notice_s))
        last_s = visits[-1].arrive_s if visits else 0.0
        every_s = (last_s - self.began_s) / POINTS
        for number, visit in enumerate(visits):
            self._advance_to(visit.arrive_s)
            task = _Task(number, visit.demand, visit.leave_s)
            self.tasks += 1
            if not self._try_start(task):
                self.refused += 1
                if self.landed is not None:
                    self.landed.append(Landed(self.now_s, task.leave_s, task.demand, ""))
            if not self.curve or visit.arrive_s - self.curve[-1].time_s >= every_s:
                self.curve.append(self._point())
            if number % WATCH_EVERY == 0 and requests_stop(watch(number, self.now_s)):
                return False
        return True

    def _advance_to(self, now_s: float) -> None:
        events = self._events
        while events and events[0][0] <= now_s:
            self.now_s, _, callback = heappop(events)
            callback()
        self.now_s = now_s

    def _at(self, when_s: float, callback: Callable[[], None]) -> None:
        if when_s < inf:
            heappush(self._events, (max(when_s, self.now_s), next(self._order), callback))

    def _learn(self) -> None:
        """Update every node's learned overcommit limits with the usage of the step that has just ended."""
        step = int(self.now_s // STEP_S)
        for node, limits in enumerate(self.limits):
            limits.learn(step, {task.number: (task.cpu, task.memory) for task in self.on_node[node].values()})
        if self.gossip is not None:
            self.gossip.exchange(step)
        for node in range(len(self.limits)):
            self._update_free_capacity(node)
        self._schedule_retry()
        self._at(self.now_s + STEP_S, self._learn)

    def _update_free_capacity(self, node: int) -> None:
        if self._by_headroom is not None:
            self._by_headroom.changed.add(node)

    def _free_capacity(self, node: int) -> Resources | None:
        """Return a node's permitted free capacity, or None while it is down.

        A node that learns its memory ratio accepts nothing while nearly full.
        """
        if self._closed[node]:
            return None
        if self.limits:
            is_full = self.ratios.memory == AUTO and self.memory_used[node] > NEARLY_FULL * self.specs[node].memory_mib
            return Resources() if is_full else Resources(*self.limits[node].free())
        permitted = self._permitted_specs[node]
        cpu_milli, _, memory_mib, *_ = self.node_meters[node].values
        return Resources(permitted.cpu_milli - round(cpu_milli), permitted.memory_mib - round(memory_mib))

    def _used(self, node: int) -> Resources:
        return Resources(round(min(self.cpu_used[node], self.specs[node].cpu_milli)), round(self.memory_used[node]))

    # --- Tasks

    def _place(self, task: _Task) -> Placement | None:
        if self._by_headroom is None:
            return self.fleet.place(task.demand)
        placement = self._by_headroom.place(self.now_s, task.number, task.demand)
        if placement is not None:
            self._at(self.now_s + SETTLE_S, partial(self._update_free_capacity, placement[0]))
        return placement

    def _try_start(self, task: _Task) -> bool:
        placement = self._place(task)
        if placement is None:
            return False
        task.placement = placement
        task.starts += 1
        task.begun_s = self.now_s
        node, _ = placement
        self.on_node[node][task.number] = task
        self.ever_used.add(node)
        self._commit(node, task.demand, sign=1)
        if self.landed is not None:
            self._record_placement(task, self.specs[node].name)
        if self.limits:
            self.limits[node].reserve(task.number, task.demand, relatives_of(self.usage, task.number))
        task.steps = self.usage.of(task.number, self.now_s)
        task.next = next(task.steps)
        self._at(task.leave_s, partial(self._leave, task, task.starts))
        self._step(task, task.starts, self.now_s)
        return True

    def _record_placement(self, task: _Task, node: str) -> None:
        """Record a task's node. Tasks are numbered in arrival order, so the task number is the index of its record."""
        assert self.landed is not None
        if task.starts == 1:
            self.landed.append(Landed(self.now_s, task.leave_s, task.demand, node))
        else:
            self.landed[task.number] = self.landed[task.number]._replace(node=node)

    def _leave(self, task: _Task, start: int) -> None:
        if task.placement is not None and task.starts == start:
            self._remove_from_node(task)

    def _remove_from_node(self, task: _Task) -> None:
        assert task.placement is not None
        node, _ = task.placement
        self._set_usage(task, node, 0.0, 0.0)
        del self.on_node[node][task.number]
        if self._by_headroom is not None:
            self._by_headroom.remove(node, task.number)
            self.fleet.set_free(node, 0, 0)  # Keep the release within the fleet's capacity.
        self.fleet.release(task.demand, task.placement)
        self._commit(node, task.demand, sign=-1)
        task.placement = None
        task.stopped_s = self.now_s
        if self.limits:
            self.limits[node].release(task.number, task.demand)
        self._schedule_retry()

    def _restart(self, task: _Task) -> None:
        """Restart a killed or lost task, unless its departure time has passed. If it fits nowhere, queue it."""
        if self.now_s >= task.leave_s:
            self.away_s += task.leave_s - task.stopped_s
        elif self._try_start(task):
            self.restarted += 1
            self.away_s += self.now_s - task.stopped_s
        else:
            self._waiting[task.number] = task
            heappush(self._waiting_by_demand.setdefault(task.demand, []), task.number)
            self._at(task.leave_s, partial(self._give_up, task.number))

    def _give_up(self, number: int) -> None:
        """Count a task as rejected if it is still waiting at its departure time."""
        task = self._waiting.pop(number, None)
        if task is not None:
            self.refused += 1
            self.away_s += self.now_s - task.stopped_s

    def _schedule_retry(self) -> None:
        """Schedule a retry of the waiting tasks after all other events at the current time."""
        if self._waiting and not self._retry_scheduled:
            self._retry_scheduled = True
            self._at(self.now_s, self._retry_waiting)

    def _retry_waiting(self) -> None:
        """Start the waiting tasks that fit, in arrival order.

        If a task does not fit, skip all tasks with the same demand.
        """
        self._retry_scheduled = False
        firsts = [(numbers[0], demand) for demand, numbers in self._waiting_by_demand.items()]
        heapify(firsts)
        while firsts:
            number, demand = heappop(firsts)
            task = self._waiting.get(number)
            if task is not None:
                if not self._try_start(task):
                    continue
                del self._waiting[number]
                self.restarted += 1
                self.away_s += self.now_s - task.stopped_s
            numbers = self._waiting_by_demand[demand]
            heappop(numbers)
            if numbers:
                heappush(firsts, (numbers[0], demand))
            else:
                del self._waiting_by_demand[demand]

    def _step(self, task: _Task, start: int, begun_s: float) -> None:
        """Apply the task's next usage step."""
        if task.placement is None or task.starts != start or task.next is None:
            return
        step, task.next = task.next, next(task.steps, None)
        node, _ = task.placement
        self._set_usage(task, node, step.cpu * task.demand.cpu_milli, step.memory * task.demand.memory_mib)
        if task.next is not None:
            self._at(begun_s + task.next.age_s, partial(self._step, task, start, begun_s))
        self._relieve_memory_pressure(node)

    def _set_usage(self, task: _Task, node: int, cpu: float, memory: float) -> None:
        self._update_free_capacity(node)
        self.cpu_used[node] += cpu - task.cpu
        self.memory_used[node] += memory - task.memory
        meter = self.node_meters[node]
        cluster_meter = self.meter
        meter.advance_to(self.now_s)
        cluster_meter.advance_to(self.now_s)
        cluster_meter.values[_CPU_USED] += cpu - task.cpu
        cluster_meter.values[_MEMORY_USED] += memory - task.memory
        task.cpu = cpu
        task.memory = memory
        meter.values[_CPU_USED] = min(self.cpu_used[node], self.specs[node].cpu_milli)
        meter.values[_MEMORY_USED] = self.memory_used[node]
        shortage = max(0.0, self.cpu_used[node] - self.specs[node].cpu_milli)
        meter.values[_CPU_SHORTAGE] = float(shortage > 0)
        cluster_meter.values[_CPU_SHORTAGE] += shortage - self.short[node]
        self.short[node] = shortage

    def _relieve_memory_pressure(self, node: int) -> None:
        """Simulate the OOM killer until the node's memory suffices.

        A node that learns its memory ratio evicts tasks first.
        """
        if self.ratios.memory == AUTO:
            self._evict(node)
        while self.memory_used[node] > self.specs[node].memory_mib and self.on_node[node]:
            victim = max(
                self.on_node[node].values(),
                key=lambda task: (max(0.0, task.memory - task.demand.memory_mib), task.memory, task.number),
            )
            self.oom_kills += 1
            self.node_meters[node].kills += 1
            self._remove_from_node(victim)
            victim.kills += 1
            pause_s = RESTART_S * 2.0 ** min(victim.kills - 1, RESTART_DOUBLINGS_MAX)
            self._at(self.now_s + pause_s, partial(self._restart, victim))

    def _evict(self, node: int) -> None:
        capacity_mib = self.specs[node].memory_mib
        while NEARLY_FULL * capacity_mib < self.memory_used[node] <= capacity_mib and self.on_node[node]:
            candidates = (
                EvictionCandidate(
                    task.number, task.memory - task.demand.memory_mib, 0, (self.now_s - task.begun_s) * task.cpu
                )
                for task in self.on_node[node].values()
            )
            chosen = choose_victim(candidates)
            assert chosen is not None, "the node has tasks, and all of them are evictable"
            victim = self.on_node[node][chosen.key]  # type: ignore[index]
            self.evicted += 1
            self._remove_from_node(victim)
            self._at(self.now_s + RESTART_S, partial(self._restart, victim))

    def _commit(self, node: int, demand: Demand, sign: int) -> None:
        for meter in (self.node_meters[node], self.meter):
            meter.advance_to(self.now_s)
            meter.values[_CPU_COMMITTED] += sign * demand.cpu_milli
            meter.values[_MEMORY_COMMITTED] += sign * demand.memory_mib
        self.memory_peak = max(self.memory_peak, self.meter.values[_MEMORY_COMMITTED])

    # --- Nodes

    def _fail_node(self, outage: Outage, notice_s: float) -> None:
        self.outages += 1
        lost_tasks = list(self.on_node[outage.node].values())
        self.lost += len(lost_tasks)
        for task in lost_tasks:
            self._remove_from_node(task)
            self._at(self.now_s + notice_s, partial(self._restart, task))
        self._closed[outage.node] += 1
        if self._closed[outage.node] == 1:
            self.fleet.close(outage.node)
            self._update_free_capacity(outage.node)
        self._at(outage.up_s, partial(self._recover_node, outage.node))

    def _recover_node(self, node: int) -> None:
        self._closed[node] -= 1
        if not self._closed[node]:
            self.fleet.open(node)
            self._update_free_capacity(node)
            self._schedule_retry()

    # --- Results

    def _point(self) -> Point:
        committed, used, memory_committed, memory_used, short = self.meter.values
        cpu = self._cpu
        memory = self._memory
        return Point(self.now_s, committed / cpu, (used - short) / cpu, memory_committed / memory, memory_used / memory)

    def result(self, complete: bool) -> OvercommitResult:
        self.meter.advance_to(self.now_s)
        span_s = self.now_s - self.began_s
        means = [area / span_s if span_s else 0.0 for area in self.meter.areas]
        nodes = [self._node_use(number, span_s) for number in range(len(self.specs))]
        return OvercommitResult(
            policy=self.policy,
            ratios=self.ratios,
            tasks=self.tasks,
            refused=self.refused,
            oom_kills=self.oom_kills,
            outages=self.outages,
            lost=self.lost,
            restarted=self.restarted,
            cpu_committed=means[_CPU_COMMITTED] / self._cpu,
            cpu_used=(means[_CPU_USED] - means[_CPU_SHORTAGE]) / self._cpu,
            cpu_short=means[_CPU_SHORTAGE] / means[_CPU_USED] if means[_CPU_USED] else 0.0,
            memory_committed=means[_MEMORY_COMMITTED] / self._memory,
            memory_used=means[_MEMORY_USED] / self._memory,
            memory_committed_peak=self.memory_peak / self._memory,
            nodes_used=len(self.ever_used),
            complete=complete,
            curve=self.curve,
            nodes=nodes,
            cpu_over=sum(node.cpu_over for node in nodes) / (len(nodes) or 1),
            evicted=self.evicted,
            waiting=len(self._waiting),
            away_s=self.away_s + sum(self.now_s - task.stopped_s for task in self._waiting.values()),
            landed=self.landed or (),
        )

    def _node_use(self, number: int, span_s: float) -> NodeUse:
        spec = self.specs[number]
        meter = self.node_meters[number]
        meter.advance_to(self.now_s)
        wholes = (spec.cpu_milli, spec.cpu_milli, spec.memory_mib, spec.memory_mib, 1)
        shares = [
            area / span_s / whole if span_s and whole else 0.0 for area, whole in zip(meter.areas, wholes, strict=True)
        ]
        return NodeUse(
            name=spec.name,
            cpu_committed=shares[_CPU_COMMITTED],
            cpu_used=shares[_CPU_USED],
            memory_committed=shares[_MEMORY_COMMITTED],
            memory_used=shares[_MEMORY_USED],
            oom_kills=meter.kills,
            cpu_over=shares[_CPU_SHORTAGE],
        )
