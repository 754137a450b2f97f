"""Tasks on nodes that promise more than they have, and nodes that fail: what overcommit costs, and what it saves.

Tasks arrive and leave at the trace's times (`overcommit`), or come whenever there is room (`fill`), and are placed by
what they ask for, against what each node permits: a fixed ratio of what it has, or what a rule has learnt
(`overcommit_rules.py`). What they use is another matter (`usage.py`):

    memory  when a node's tasks together use more than it has, the kernel kills: here the task that is furthest above
            what it asked for (if none is, the largest); it is started again where it fits, a little later
            each time. A node that learns its memory's ratio has one leave before it comes to that
    CPU     when they want more than there is, all run slower; the core seconds wanted and not had are the shortage

A node that fails loses its tasks; after `notice_s` they are started again elsewhere. What had to go and fits nowhere
waits for room, in the order of arrival, for as long as it would have stayed; what arrives and fits nowhere is refused
and does not wait. Owns these rules and the measures; which node, the fleet decides. Same seed, same run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf
from typing import NamedTuple

from scheduler.overcommit.relief import EvictionCandidate, choose_victim
from sim.errors import BadValue
from sim.replay.fleet import Placement, make_fleet
from sim.replay.nodes import Demand, NodeSpec
from sim.replay.outages import Outage
from sim.replay.overcommit_rules import AUTO, STEP_S, Amount, NodeLimits, UsageGossip
from sim.replay.recorded import Recordings
from sim.replay.tasks import Landed, Visit, Watch
from sim.replay.usage import FullUsage, Step, Usage, relatives_of

WATCH_EVERY = 512
RATIO_MAX = 100.0
POINTS = 800
SAMPLE = 1000
"""So many of endless tasks tell a policy what is asked for."""
NEARLY_FULL = 0.95
RESTART_S, RESTART_DOUBLINGS_MAX = 10.0, 6
"""As the agents' homes do: what is killed again and again comes back more and more slowly."""


class Ratios(NamedTuple):
    """How far each resource may be promised beyond what there is: a ratio, or the name of a rule that learns it."""

    cpu: Amount = 1.0
    memory: Amount = 1.0

    def __str__(self) -> str:
        return ":".join(each if isinstance(each, str) else f"{each:g}" for each in self)


NO_OVERCOMMIT = Ratios()


class Point(NamedTuple):
    """At a time: shares of the cluster's CPU and memory that are promised, and that are used."""

    time_s: float
    cpu_committed: float
    cpu_used: float
    memory_committed: float
    memory_used: float


class NodeUse(NamedTuple):
    """A node over the run: shares of what it has, means over time; tasks killed for its memory."""

    name: str
    cpu_committed: float
    cpu_used: float
    memory_committed: float
    memory_used: float
    oom_kills: int
    cpu_over: float = 0.0


class Result(NamedTuple):
    """How a run went; shares from 0 to 1 (committed ones above 1 where more is promised than there is).

    `cpu_over`: the share of time in which a node's tasks wanted more CPU than it has; `evicted`: had to leave before
    memory ran out; `refused`: fitted nowhere when they came, or found no place again before their time was over;
    `waiting`: had to go, and still waited for room at the end; `away_s`: what all that had to go lost, until they
    started again; `landed`, when asked for: where each arrival was last.
    """

    policy: str
    ratios: Ratios
    tasks: int
    refused: int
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
    evicted: int = 0
    waiting: int = 0
    away_s: float = 0.0
    landed: Sequence[Landed] = ()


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
) -> Result:
    """Play visits, in order of arrival; raises BadValue for an unknown policy or a ratio out of bounds."""
    run = _Run(specs, [visit.demand for visit in visits], policy, ratios, usage or FullUsage(), seed)
    run.landed = [] if landed else None
    run.begin(visits[0].arrive_s if visits else 0.0)
    complete = run.play(visits, outages, notice_s, watch or (lambda _done, _now: True))
    return run.result(complete)


def fill(
    specs: Sequence[NodeSpec], source: Recordings, until_s: float, policy: str, ratios: Ratios = NO_OVERCOMMIT,
    usage: Usage | None = None, seed: int = 0, watch: Watch | None = None, landed: bool = False,
) -> Result:  # fmt: skip
    """Keep the nodes as full as they permit, from time 0 on; raises BadValue."""
    run = _Run(specs, [source.task(number)[0] for number in range(SAMPLE)], policy, ratios, usage or FullUsage(), seed)
    run.landed = [] if landed else None
    run.begin(0.0)
    complete = run.fill(source, until_s, watch or (lambda _done, _now: True))
    return run.result(complete)


def check_ratios(ratios: Ratios) -> Ratios:
    """Return them; BadValue."""
    for name, ratio in zip(ratios._fields, ratios, strict=True):
        if isinstance(ratio, float | int) and not 0 < ratio <= RATIO_MAX:
            raise BadValue(f"{name} ratio", ratio, f"The ratio must be greater than 0 and at most {RATIO_MAX:g}.")
    return ratios


class _Task:
    """A task that is placed: where, what it uses now, and how that goes on."""

    __slots__ = (
        "begun_s",
        "cpu",
        "demand",
        "kills",
        "leave_s",
        "memory",
        "next",
        "number",
        "placement",
        "starts",
        "steps",
        "stopped_s",
    )

    def __init__(self, number: int, demand: Demand, leave_s: float) -> None:
        self.number, self.demand, self.leave_s = number, demand, leave_s
        self.placement: Placement | None = None
        self.cpu = self.memory = self.begun_s = self.stopped_s = 0.0
        self.steps: Iterator[Step] = iter(())
        self.next: Step | None = None
        self.starts = self.kills = 0


class _Meter:
    """What tasks were promised and used, of a node or of all: `values` now, `areas` over time, both in the order CPU
    promised, CPU used, memory promised, memory used, and CPU that is short (of a node: whether it is)."""

    __slots__ = ("areas", "kills", "now_s", "values")

    def __init__(self, now_s: float) -> None:
        self.areas, self.values = [0.0] * 5, [0.0] * 5
        self.now_s, self.kills = now_s, 0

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
        self.specs, self.policy, self.ratios, self.usage = specs, policy, ratios, usage
        cpu, memory = (1.0 if isinstance(ratio, str) else ratio for ratio in ratios)
        permitted_specs = [
            spec._replace(cpu_milli=int(spec.cpu_milli * cpu), memory_mib=int(spec.memory_mib * memory))
            for spec in specs
        ]
        self.fleet = make_fleet(permitted_specs, demands, policy, seed)
        learns = any(isinstance(ratio, str) for ratio in ratios)
        self.limits = [NodeLimits(spec, *ratios) for spec in specs] if learns else []
        self.gossip = UsageGossip(self.limits) if AUTO in ratios else None
        self.evicted = 0
        self.on_node: list[dict[int, _Task]] = [{} for _ in specs]
        self.cpu_used, self.memory_used = [0.0] * len(specs), [0.0] * len(specs)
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

    # --- the loop

    def begin(self, now_s: float) -> None:
        self.began_s = self.now_s = now_s
        self.meter = _Meter(now_s)
        self.node_meters = [_Meter(now_s) for _ in self.specs]
        if self.limits:
            self._at(now_s + STEP_S, self._learn)

    def fill(self, source: Recordings, until_s: float, watch: Watch) -> bool:
        """Offer the next task as often as it fits, every few minutes."""
        number, (demand, life_s) = 0, source.task(0)
        every_s = until_s / POINTS
        while self.now_s < until_s:
            lost = self.oom_kills + self.evicted
            # Whoever came for nothing comes no more just now.
            while lost == self.oom_kills + self.evicted and self._try_start(_Task(number, demand, self.now_s + life_s)):
                number += 1
                demand, life_s = source.task(number)
            self.tasks = number
            if not self.curve or self.now_s - self.curve[-1].time_s >= every_s:
                self.curve.append(self._point())
            if not watch(number, self.now_s):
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
            if number % WATCH_EVERY == 0 and not watch(number, self.now_s):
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
        """A step is over: every node learns from it what it may promise."""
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
        """Say what a node permits; while memory that it learns to promise is short, it takes nothing new."""
        if self.limits and not self._closed[node]:
            short = self.ratios.memory == AUTO and self.memory_used[node] > NEARLY_FULL * self.specs[node].memory_mib
            self.fleet.set_free(node, *((0, 0) if short else self.limits[node].free()))

    # --- a task

    def _try_start(self, task: _Task) -> bool:
        placement = self.fleet.place(task.demand)
        if placement is None:
            return False
        task.placement = placement
        task.starts += 1
        task.begun_s = self.now_s
        self.on_node[placement[0]][task.number] = task
        self.ever_used.add(placement[0])
        self._commit(placement[0], task.demand, 1)
        if self.landed is not None:
            self._record_placement(task, self.specs[placement[0]].name)
        if self.limits:
            self.limits[placement[0]].reserve(task.number, task.demand, relatives_of(self.usage, task.number))
            self._update_free_capacity(placement[0])
        task.steps = self.usage.of(task.number, self.now_s)
        task.next = next(task.steps)
        self._at(task.leave_s, partial(self._leave, task, task.starts))
        self._step(task, task.starts, self.now_s)
        return True

    def _record_placement(self, task: _Task, node: str) -> None:
        """Tasks are numbered as they arrive, so that each one's line is at its number."""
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
        node = task.placement[0]
        self._set_usage(task, node, 0.0, 0.0)
        del self.on_node[node][task.number]
        if self.limits:
            self.fleet.set_free(node, 0, 0)  # what is offered may be more than the fleet would have free
        self.fleet.release(task.demand, task.placement)
        self._commit(node, task.demand, -1)
        task.placement = None
        task.stopped_s = self.now_s
        if self.limits:
            self.limits[node].release(task.number, task.demand)
            self._update_free_capacity(node)
        self._schedule_retry()

    def _restart(self, task: _Task) -> None:
        """Start again what was killed or lost, unless it would have left by now; without room, it waits."""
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
        """Its time is over: if it still waits, it has found no place again."""
        task = self._waiting.pop(number, None)
        if task is not None:
            self.refused += 1
            self.away_s += self.now_s - task.stopped_s

    def _schedule_retry(self) -> None:
        """There may be room again for those that wait, once all that happens now has happened."""
        if self._waiting and not self._retry_scheduled:
            self._retry_scheduled = True
            self._at(self.now_s, self._retry_waiting)

    def _retry_waiting(self) -> None:
        """Start what waits and fits, in the order of arrival; of those that ask for the same, one tells for all."""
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
        """Use what the task's series says from now on."""
        if task.placement is None or task.starts != start or task.next is None:
            return
        step, task.next = task.next, next(task.steps, None)
        node = task.placement[0]
        self._set_usage(task, node, step.cpu * task.demand.cpu_milli, step.memory * task.demand.memory_mib)
        if task.next is not None:
            self._at(begun_s + task.next.age_s, partial(self._step, task, start, begun_s))
        self._relieve_memory_pressure(node)

    def _set_usage(self, task: _Task, node: int, cpu: float, memory: float) -> None:
        self.cpu_used[node] += cpu - task.cpu
        self.memory_used[node] += memory - task.memory
        meter, whole = self.node_meters[node], self.meter
        meter.advance_to(self.now_s)
        whole.advance_to(self.now_s)
        whole.values[1] += cpu - task.cpu
        whole.values[3] += memory - task.memory
        task.cpu, task.memory = cpu, memory
        meter.values[1] = min(self.cpu_used[node], self.specs[node].cpu_milli)
        meter.values[3] = self.memory_used[node]
        short = max(0.0, self.cpu_used[node] - self.specs[node].cpu_milli)
        meter.values[4] = float(short > 0)
        whole.values[4] += short - self.short[node]
        self.short[node] = short

    def _relieve_memory_pressure(self, node: int) -> None:
        """The kernel kills until the node's memory is enough; one that learns has somebody leave before."""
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
            burdens = (
                EvictionCandidate(
                    task.number, task.memory - task.demand.memory_mib, 0, (self.now_s - task.begun_s) * task.cpu
                )
                for task in self.on_node[node].values()
            )
            chosen = choose_victim(burdens)
            assert chosen is not None, "the node has tasks, and all of them are evictable"
            victim = self.on_node[node][chosen.key]  # type: ignore[index]
            self.evicted += 1
            self._remove_from_node(victim)
            self._at(self.now_s + RESTART_S, partial(self._restart, victim))

    def _commit(self, node: int, demand: Demand, sign: int) -> None:
        for meter in (self.node_meters[node], self.meter):
            meter.advance_to(self.now_s)
            meter.values[0] += sign * demand.cpu_milli
            meter.values[2] += sign * demand.memory_mib
        self.memory_peak = max(self.memory_peak, self.meter.values[2])

    # --- a node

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
        self._at(outage.up_s, partial(self._recover_node, outage.node))

    def _recover_node(self, node: int) -> None:
        self._closed[node] -= 1
        if not self._closed[node]:
            self.fleet.open(node)
            self._update_free_capacity(node)
            self._schedule_retry()

    # --- what came of it

    def _point(self) -> Point:
        committed, used, memory_committed, memory_used, short = self.meter.values
        cpu, memory = self._cpu, self._memory
        return Point(self.now_s, committed / cpu, (used - short) / cpu, memory_committed / memory, memory_used / memory)

    def result(self, complete: bool) -> Result:
        self.meter.advance_to(self.now_s)
        span_s = self.now_s - self.began_s
        means = [area / span_s if span_s else 0.0 for area in self.meter.areas]
        nodes = [self._node_use(number, span_s) for number in range(len(self.specs))]
        return Result(
            policy=self.policy,
            ratios=self.ratios,
            tasks=self.tasks,
            refused=self.refused,
            oom_kills=self.oom_kills,
            outages=self.outages,
            lost=self.lost,
            restarted=self.restarted,
            cpu_committed=means[0] / self._cpu,
            cpu_used=(means[1] - means[4]) / self._cpu,
            cpu_short=means[4] / means[1] if means[1] else 0.0,
            memory_committed=means[2] / self._memory,
            memory_used=means[3] / self._memory,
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
        spec, meter = self.specs[number], self.node_meters[number]
        meter.advance_to(self.now_s)
        wholes = (spec.cpu_milli, spec.cpu_milli, spec.memory_mib, spec.memory_mib, 1)
        shares = [
            area / span_s / whole if span_s and whole else 0.0 for area, whole in zip(meter.areas, wholes, strict=True)
        ]
        return NodeUse(spec.name, shares[0], shares[1], shares[2], shares[3], meter.kills, shares[4])
