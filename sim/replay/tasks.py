"""Replay the placement of tasks on individual nodes. Each arriving task is placed by the policy or rejected.

With `place`, tasks arrive and never leave, as in the experiment of Weng et al. (ATC 2023). The pods of a trace arrive
in random order, and more are sampled from the trace until the total demand reaches a given fraction of the cluster's
GPUs (or its CPU, if it has no GPUs). The allocated fraction at the end shows how well a policy avoids fragmentation.

With `visit`, tasks arrive and leave at the times in the trace. Departures are processed before arrivals with the same
timestamp, and tasks never wait.

The fleet selects the nodes. The same seed always produces the same run.
"""

import csv
import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from heapq import heappop, heappush
from math import inf
from typing import IO, Any, NamedTuple, Self

from scheduler.overcommit.relatives import Relatives
from sim.errors import BadValue
from sim.replay.fleet import Fleet, make_fleet
from sim.replay.fragmentation import Fragmentation, TaskKind
from sim.replay.nodes import WHOLE_MILLI, Demand, Node, NodeSpec, Placement
from sim.replay.watching import requests_stop
from sim.values import csv_text

WATCH_EVERY = 64
SHAPES_MAX = 1000
ARRIVALS_PERCENT_MAX = 10_000

Watch = Callable[[int, float], bool | None]


class Visit(NamedTuple):
    """A task with an arrival and a departure time. `leave_s` is infinity if the task never leaves.

    Callers unpack this tuple, so do not add fields.
    """

    arrive_s: float
    leave_s: float
    demand: Demand


class MeasuredVisit(Visit):
    """A `Visit` with measured usage.

    `used` holds the mean fractions of the requested CPU and memory that the task used. `relatives` holds the keys that
    group tasks with similar behaviour.
    """

    used: tuple[float, float] = (1.0, 1.0)
    relatives: Relatives = ()

    def with_usage(self, used: tuple[float, float], relatives: Relatives = ()) -> Self:
        self.used = used
        self.relatives = relatives
        return self

    def _replace(self, **changes: Any) -> Self:
        return super()._replace(**changes).with_usage(self.used, self.relatives)


class Allocated(NamedTuple):
    """The allocated fraction of each resource in the cluster, or 0 for a resource that the cluster lacks."""

    cpu: float
    memory: float
    gpu: float


class Landed(NamedTuple):
    """The placement of one task.

    `node` is "" if the task was rejected, and `leave_s` is infinity if it never leaves.
    """

    arrive_s: float
    leave_s: float
    demand: Demand
    node: str


class PlacementOutcome(NamedTuple):
    """The result of a placement replay.

    The *main resource* is GPUs, or CPU if the nodes have no GPUs.
    """

    policy: str
    seed: int
    timed: bool
    pods: int
    placed: int
    refused: int
    allocated: Allocated
    allocated_fraction: float
    """The allocated fraction of the main resource.

    This is the final value if tasks never leave, and otherwise the mean between the first and last arrival.
    """
    peak_fraction: float
    arrived_fraction: float
    nodes_used: int
    complete: bool
    curve: list[tuple[float, float]]
    """One point for each percent of the arrivals: (fraction arrived or time, fraction allocated)."""
    fill: list[tuple[str, float]]
    """The allocated fraction of each node at the end."""
    fragmented_fraction: float = 0.0
    """The fraction of the free main resource at the end that a random task could not use.

    For GPUs, this is the measure F of `sim.replay.fragmentation`. For CPU, it is the free CPU on nodes where the task
    does not fit.
    """
    tasks: Sequence[Landed] = ()
    """The placement of each task, if requested with `landed`."""
    mean_fill: Sequence[tuple[str, float]] = ()
    """The time-averaged allocated fraction of each node, if tasks leave and `landed` was requested."""


def inflate(pods: Sequence[Demand], specs: Sequence[NodeSpec], percent: float, seed: int) -> list[Demand]:
    """Return the pods in random order, dropping or resampling pods until their demand is `percent` of the cluster."""
    if not 0 < percent <= ARRIVALS_PERCENT_MAX:
        raise BadValue(
            "arrivals", percent, f"The percentage must be greater than 0 and at most {ARRIVALS_PERCENT_MAX}."
        )
    has_gpus = any(spec.gpus for spec in specs)
    wanted = _main_capacity(specs) * percent / 100
    sizes = [_main_demand(pod, has_gpus) for pod in pods]
    if not any(sizes):
        raise BadValue(
            "pods",
            "no demand",
            f"At least one pod must request {'GPUs' if has_gpus else 'CPU'}, the main resource of the nodes.",
        )
    rng = random.Random(f"arrivals {seed}")
    order = list(range(len(pods)))
    rng.shuffle(order)
    total = 0
    count = 0
    while count < len(order) and total < wanted:
        total += sizes[order[count]]
        count += 1
    del order[count:]
    while total < wanted:
        order.append(rng.randrange(len(pods)))
        total += sizes[order[-1]]
    rng.shuffle(order)
    return [pods[index] for index in order]


def place(
    specs: Sequence[NodeSpec],
    arrivals: Sequence[Demand],
    policy: str,
    seed: int = 0,
    watch: Watch | None = None,
    landed: bool = False,
) -> PlacementOutcome:
    """Place the tasks in order. The tasks never leave.

    `watch(arrived, time)` is called periodically, and the replay stops if it returns False. With `landed`, the outcome
    includes the placement of each task.

    Raises BadValue for an unknown policy.
    """
    return _play(_Run(specs, arrivals, policy, seed), [Visit(0.0, inf, demand) for demand in arrivals], watch, landed)


def visit(
    specs: Sequence[NodeSpec],
    visits: Sequence[Visit],
    policy: str,
    seed: int = 0,
    watch: Watch | None = None,
    landed: bool = False,
) -> PlacementOutcome:
    """Replay tasks that arrive and leave.

    `visits` must be sorted by arrival. The other parameters are as for `place`.
    """
    run = _Run(specs, [visit.demand for visit in visits], policy, seed, timed=True)
    return _play(run, visits, watch, landed)


def _play(run: _Run, visits: Sequence[Visit], watch: Watch | None, landed: bool) -> PlacementOutcome:
    leaving: list[tuple[float, int, Demand, Placement]] = []
    for arrive_s, leave_s, demand in visits:
        while leaving and leaving[0][0] <= arrive_s:
            when_s, _, departed, placement = heappop(leaving)
            run.advance_to(when_s)
            run.leave(departed, placement)
        run.advance_to(arrive_s)
        slot = run.arrive(demand)
        if landed:
            node_name = run.specs[slot[0]].name if slot else ""
            run.tasks.append(Landed(arrive_s, leave_s, demand, node_name))
        if slot is not None and leave_s < inf:
            heappush(leaving, (max(leave_s, arrive_s), run.count, demand, slot))
        if run.is_sample_due(len(visits)):
            passed = arrive_s if run.timed else run.arrived / run.capacity
            run.curve.append((passed, run.held / run.capacity))
        if watch is not None and run.count % WATCH_EVERY == 0 and requests_stop(watch(run.count, arrive_s)):
            break
    return run.outcome(len(visits))


class _Run:
    def __init__(
        self, specs: Sequence[NodeSpec], demands: Sequence[Demand], policy: str, seed: int, timed: bool = False
    ) -> None:
        self.fleet: Fleet = make_fleet(specs, list(demands), policy, seed)
        self.specs = specs
        self.policy = policy
        self.seed = seed
        self.timed = timed
        self.tasks: list[Landed] = []
        self._demands = demands
        self.has_gpus = any(spec.gpus for spec in specs)
        self.capacity = _main_capacity(specs) or 1
        self.count = self.placed = self.arrived = self.held = self.peak = 0
        self.curve: list[tuple[float, float]] = []
        self._began_s: float | None = None
        self._now_s = self._area = 0.0

    def arrive(self, demand: Demand) -> Placement | None:
        self.count += 1
        size = _main_demand(demand, self.has_gpus)
        self.arrived += size
        placement = self.fleet.place(demand)
        if placement is not None:
            self.placed += 1
            self.held += size
            if self.held > self.peak:
                self.peak = self.held
        return placement

    def leave(self, demand: Demand, placement: Placement) -> None:
        self.fleet.release(demand, placement)
        self.held -= _main_demand(demand, self.has_gpus)

    def advance_to(self, now_s: float) -> None:
        if self._began_s is None:
            self._began_s = now_s
        else:
            self._area += (now_s - self._now_s) * self.held
        self._now_s = now_s

    def is_sample_due(self, total: int) -> bool:
        return self.count % max(1, total // 100) == 0

    def outcome(self, total: int) -> PlacementOutcome:
        nodes = self.fleet.nodes()
        allocated = _allocated(nodes)
        at_the_end = allocated.gpu if self.has_gpus else allocated.cpu
        passed_s = self._now_s - (self._began_s or 0.0)
        allocated_fraction = self._area / passed_s / self.capacity if self.timed and passed_s else at_the_end
        mean_fill = self._mean_fill(nodes) if self.timed and self.tasks and passed_s else ()
        return PlacementOutcome(
            policy=self.policy,
            seed=self.seed,
            timed=self.timed,
            pods=self.count,
            placed=self.placed,
            refused=self.count - self.placed,
            allocated=allocated,
            allocated_fraction=allocated_fraction,
            peak_fraction=self.peak / self.capacity,
            arrived_fraction=self.arrived / self.capacity,
            nodes_used=sum(node.cpu_milli < node.spec.cpu_milli or _used_gpu(node) > 0 for node in nodes),
            complete=self.count == total,
            curve=self.curve,
            fill=[(node.spec.name, _fill(node, self.has_gpus)) for node in nodes],
            fragmented_fraction=compute_fragmentation(nodes, self._demands[: self.count]),
            tasks=self.tasks,
            mean_fill=mean_fill,
        )

    def _mean_fill(self, nodes: Sequence[Node]) -> list[tuple[str, float]]:
        """Return each node's time-averaged allocated fraction of the main resource (of CPU, if the node has no GPU)."""
        areas: dict[str, float] = dict.fromkeys((node.spec.name for node in nodes), 0.0)
        by_gpu = {node.spec.name: self.has_gpus and node.spec.gpus > 0 for node in nodes}
        for arrive_s, leave_s, demand, node in self.tasks:
            if node:
                areas[node] += _main_demand(demand, by_gpu[node]) * (min(leave_s, self._now_s) - arrive_s)
        passed_s = self._now_s - (self._began_s or 0.0)
        capacities = {
            node.spec.name: node.spec.gpus * WHOLE_MILLI if by_gpu[node.spec.name] else node.spec.cpu_milli
            for node in nodes
        }
        return [(name, areas[name] / passed_s / size if size else 0.0) for name, size in capacities.items()]


def compute_fragmentation(nodes: Sequence[Node], demands: Sequence[Demand]) -> float:
    """Return the fraction of the free main resource that a random one of `demands` could not use."""
    shapes = Counter(demands).most_common(SHAPES_MAX)
    total = sum(weight for _, weight in shapes) or 1
    if any(node.spec.gpus for node in nodes):
        kinds = [TaskKind(weight, shape.cpu_milli, shape.gpus, shape.gpu_milli) for shape, weight in shapes]
        measure = Fragmentation(kinds).measure
        free = sum(sum(node.devices) for node in nodes)
        unusable = sum(measure(node.cpu_milli, node.devices) for node in nodes)
    else:
        free = sum(node.cpu_milli for node in nodes)
        unusable = 0.0
        for (cpu_milli, memory_mib), count in Counter((node.cpu_milli, node.memory_mib) for node in nodes).items():
            misfits = sum(
                weight for demand, weight in shapes if demand.cpu_milli > cpu_milli or demand.memory_mib > memory_mib
            )
            unusable += count * cpu_milli * misfits / total
    return unusable / free if free else 0.0


def write_csv(out: IO[str], outcome: PlacementOutcome | Sequence[Landed]) -> None:
    """Write one CSV row per task with its times, request and node. The node is empty if the task was rejected."""
    landed = outcome.tasks if isinstance(outcome, PlacementOutcome) else outcome
    writer = csv.writer(out, lineterminator="\n")
    writer.writerow(("task", "arrive_s", "leave_s", "node", "cpu_milli", "memory_mib", "gpus", "gpu_milli"))
    for number, (arrive_s, leave_s, demand, node) in enumerate(landed, 1):
        writer.writerow((number, arrive_s, "" if leave_s == inf else leave_s, csv_text(node), *demand[:4]))


def _main_demand(demand: Demand, has_gpus: bool) -> int:
    return demand.gpus * demand.gpu_milli if has_gpus else demand.cpu_milli


def _main_capacity(specs: Iterable[NodeSpec]) -> int:
    specs = list(specs)
    return sum(spec.gpus for spec in specs) * WHOLE_MILLI or sum(spec.cpu_milli for spec in specs)


def _used_gpu(node: Node) -> int:
    return node.spec.gpus * WHOLE_MILLI - sum(node.devices)


def _fill(node: Node, has_gpus: bool) -> float:
    if has_gpus and node.spec.gpus:
        return _used_gpu(node) / (node.spec.gpus * WHOLE_MILLI)
    if not node.spec.cpu_milli:
        return 0.0
    return 1 - node.cpu_milli / node.spec.cpu_milli


def _allocated(nodes: list[Node]) -> Allocated:
    def share(free: Iterable[int], whole: Iterable[int]) -> float:
        total = sum(whole)
        return 1 - sum(free) / total if total else 0.0

    return Allocated(
        cpu=share((node.cpu_milli for node in nodes), (node.spec.cpu_milli for node in nodes)),
        memory=share((node.memory_mib for node in nodes), (node.spec.memory_mib for node in nodes)),
        gpu=share((sum(node.devices) for node in nodes), (node.spec.gpus * WHOLE_MILLI for node in nodes)),
    )
