"""Measure the speed and packing quality of the placement engine, compared with a vectorised NumPy scan of all nodes.

    python benchmarks/queue/placement.py [--json] [--seeds 3] [--numpy PYTHON]

The input is the CPU and memory of the nodes and pods in Alibaba's openb trace (benchmarks/traces.py). The baselines run
in a separate process with the Python given by --numpy, which defaults to this one. They are skipped if it cannot import
numpy. All measurements use one core.

Speed is decisions per CPU second, on 1,523 nodes and on 10,000 nodes where a fifth of the tasks require a label. Each
node starts up to 90 % full. A decision is one `place` call and one claim. `view` is the cluster view that agents use,
and `engine` is the index beneath it. `array` places 20 identical tasks at once, as homes and the queue leader do.

Growth is the cost of one placement and one release, from 1,000 to 50,000 nodes. Each task is released after a few
hundred later placements, which keeps the load constant.

Packing is the number of nodes needed for the whole trace, relative to the lower bound of 884, when a node is added
whenever a pod fits nowhere. It also includes the CPU allocated at the first rejection on 1,523 nodes. The decision
rates of both sides are measured on the same sequence, from empty nodes to far beyond the first rejection.
"""

import argparse
import csv
import json
import random
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from itertools import islice
from math import log2
from pathlib import Path
from typing import Any

from goals import Goal, as_json, show

from benchmarks.traces import OPENB
from scheduler.model.job import Constraint, Operator
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.engine import PlacementEngine
from scheduler.placement.node import Membership, Node
from scheduler.placement.score import POLICIES

ROOT = Path(__file__).parents[2]
LOWER_BOUND = 884
GROWN = Resources(96_000, 360_448)
EXACT = 1_000_000
LABELS = 8
DECISIONS = 5000
RUNNING = 300
SPEED_NODES = ((1523, False), (10_000, True))
"""The cluster sizes for decision rates, and whether some tasks have constraints."""
GROWTH_NODES = (1000, 10_000, 50_000)
ROWS_MAX = None
"""The number of rows to read from each file, or None for all."""

Row = dict[str, Any]


def read(name: str) -> list[Resources]:
    """Return the CPU and memory (MiB) of each row of an openb file."""
    with (OPENB / name).open() as file:
        return [
            Resources(int(row["cpu_milli"]), int(row["memory_mib"])) for row in islice(csv.DictReader(file), ROWS_MAX)
        ]


def node_of(number: int, size: Resources) -> Node:
    """Return an empty node with one of a few zone labels."""
    labels = (("zone", str(number % LABELS)),)
    node = Node(f"n{number}", number, Membership.ALIVE)
    node.set_report(Report(node.name, number, 1, 1, size, size, labels=labels))
    return node


class Cluster:
    """A placement engine and its nodes, without a `ClusterView`."""

    def __init__(self, policy: str, steps: int, sizes: list[Resources]) -> None:
        self.engine = PlacementEngine(POLICIES[policy], steps, drawn=steps != EXACT)
        self.nodes: dict[str, Node] = {}
        for size in sizes:
            self.add(size)

    def add(self, size: Resources) -> None:
        node = node_of(len(self.nodes) + 1, size)
        self.nodes[node.name] = node
        self.engine.update_node(node)

    def place(self, request: Resources, constraints: tuple[Constraint, ...] = (), seed: int = 0) -> bool:
        """Place one task permanently, and return whether it fit."""
        for name in self.engine.place(request, constraints, 1, seed):
            node = self.nodes[name]
            node.free = node.free - request
            self.engine.update_free(node)
            return True
        return False


# --- Packing


def over_bound_percent(policy: str, pods: list[Resources]) -> float:
    """Return the percentage by which the number of nodes needed exceeds the lower bound."""
    cluster = Cluster(policy, EXACT, [])
    for pod in pods:
        if not cluster.place(pod):
            cluster.add(GROWN)
            assert cluster.place(pod)
    return 100 * (len(cluster.nodes) / LOWER_BOUND - 1)


def first_reject_percent(policy: str, nodes: list[Resources], pods: list[Resources]) -> float:
    """Return the percentage of CPU that is allocated when the first pod is rejected."""
    cluster = Cluster(policy, EXACT, nodes)
    placed = 0
    for pod in pods:
        if not cluster.place(pod):
            break
        placed += pod.cpu_milli
    return 100 * placed / sum(node.cpu_milli for node in nodes)


def fill_per_s(policy: str, nodes: list[Resources], pods: list[Resources]) -> float:
    """Return decisions per second while the nodes fill up, on the same sequence as the baselines."""
    cluster = Cluster(policy, EXACT, nodes)
    began = time.process_time()
    for pod in pods:
        cluster.place(pod)
    return len(pods) / (time.process_time() - began)


def orders(pods: list[Resources], seed: int) -> list[list[Resources]]:
    """Return three random orders of the pods: one for growing a cluster and two for overfilling one."""
    rng = random.Random(seed)
    return [rng.sample(pods, len(pods)) for _ in range(3)]


def packing(seeds: int) -> Iterator[Row]:
    """Yield the packing results of each policy."""
    nodes = read("openb_node_list_all_node.csv")
    pods = read("openb_pod_list_default.csv")
    for policy in POLICIES:
        grown = []
        rejected = []
        speeds = []
        for seed in range(seeds):
            one, two, three = orders(pods, seed)
            small = [pod for pod in one if pod.cpu_milli <= GROWN.cpu_milli and pod.memory_bytes <= GROWN.memory_bytes]
            grown.append(over_bound_percent(policy, small))
            rejected.append(first_reject_percent(policy, nodes, two + three))
            speeds.append(fill_per_s(policy, nodes, two + three))
        row = packing_row(policy, sum(grown) / seeds, sum(rejected) / seeds)
        yield {**row, "per_s_1523_nodes": round(sum(speeds) / seeds)}


def packing_row(policy: str, over_percent: float, reject_percent: float) -> Row:
    return {
        "policy": policy,
        "over_bound_pct": round(over_percent, 2),
        "first_reject_cpu_pct": round(reject_percent, 2),
    }


# --- Speed


def workload(count: int, some_constrained: bool, seed: int) -> list[tuple[Resources, tuple[Constraint, ...]]]:
    """Sample requests from the trace. With `some_constrained`, a fifth of them have a zone constraint."""
    rng = random.Random(seed)
    pods = read("openb_pod_list_default.csv")
    where = [(Constraint("zone", Operator.IN, (str(zone),)),) for zone in range(LABELS)]
    return [
        (rng.choice(pods), rng.choice(where) if some_constrained and rng.random() < 0.2 else ()) for _ in range(count)
    ]


def sizes(count: int) -> list[Resources]:
    """Return the capacities of `count` nodes from the trace."""
    nodes = read("openb_node_list_all_node.csv")
    return random.Random(1).choices(nodes, k=count) if count > len(nodes) else nodes[:count]


def taken_shares() -> Iterator[tuple[float, float]]:
    """Yield the initially used fractions of a node's CPU and memory, each drawn independently up to 0.9."""
    rng = random.Random(3)
    while True:
        yield rng.uniform(0.0, 0.9), rng.uniform(0.0, 0.9)


def part(size: Resources, share: tuple[float, float]) -> Resources:
    """Scale a node's CPU and memory by the given fractions."""
    return Resources(int(size.cpu_milli * share[0]), int(size.memory_bytes * share[1]))


def partly_taken(policy: str, nodes: int, steps: int = 200) -> Cluster:
    """Return a cluster whose nodes are partially used."""
    cluster = Cluster(policy, steps, sizes(nodes))
    for node, share in zip(cluster.nodes.values(), taken_shares(), strict=False):
        node.free = node.free - part(node.free, share)
        cluster.engine.update_free(node)
    return cluster


def engine_per_s(policy: str, nodes: int, some_constrained: bool) -> float:
    """Return the engine's decisions per second."""
    cluster = partly_taken(policy, nodes)
    work = workload(DECISIONS, some_constrained, 2)
    for constraints in dict.fromkeys(constraints for _, constraints in work):
        cluster.engine.place(Resources(1, 1), constraints, 1, 0)
    began = time.process_time()
    for seed, (request, constraints) in enumerate(work):
        cluster.place(request, constraints, seed)
    return len(work) / (time.process_time() - began)


def array_per_s(policy: str, nodes: int, some_constrained: bool, batch: int) -> float:
    """Return the engine's decisions per second when `batch` identical tasks are placed at once."""
    cluster = partly_taken(policy, nodes)
    work = workload(DECISIONS // batch, some_constrained, 2)
    for constraints in dict.fromkeys(constraints for _, constraints in work):
        cluster.engine.place(Resources(1, 1), constraints, 1, 0)
    began = time.process_time()
    for seed, (request, constraints) in enumerate(work):
        for name, times in cluster.engine.place(request, constraints, batch, seed).items():
            node = cluster.nodes[name]
            node.free = node.free - (request if times == 1 else request * times)
            cluster.engine.update_free(node)
    return len(work) * batch / (time.process_time() - began)


def steady_us(nodes: int) -> float:
    """Return the microseconds per placement and release in a steady state."""
    cluster = partly_taken("best-fit", nodes)
    work = workload(DECISIONS, True, 2)
    for constraints in dict.fromkeys(constraints for _, constraints in work):
        cluster.engine.place(Resources(1, 1), constraints, 1, 0)
    running: deque[tuple[Node, Resources]] = deque()
    began = time.process_time()
    for seed, (request, constraints) in enumerate(work):
        for name in cluster.engine.place(request, constraints, 1, seed):
            node = cluster.nodes[name]
            running.append((node, request))
            node.free = node.free - request
            cluster.engine.update_free(node)
        if len(running) > RUNNING:
            node, amount = running.popleft()
            node.free = node.free + amount
            cluster.engine.update_free(node)
    return 1e6 * (time.process_time() - began) / len(work)


def view_per_s(policy: str, nodes: int, some_constrained: bool, batch: int) -> float:
    """Return the decisions per second of a `ClusterView`, including claims."""
    view = ClusterView("n1", 1, POLICIES[policy], 5)
    for number, (size, share) in enumerate(zip(sizes(nodes), taken_shares(), strict=False), 1):
        labels = (("zone", str(number % LABELS)),)
        view.set_membership(f"n{number}", Membership.ALIVE, number)
        view.update_report(Report(f"n{number}", number, 1, 1, size, size, part(size, share), labels=labels))
    work = workload(DECISIONS // batch, some_constrained, 2)
    for constraints in dict.fromkeys(constraints for _, constraints in work):
        view.place(Resources(1, 1), constraints, 1, 0)
    began = time.process_time()
    for seed, (request, constraints) in enumerate(work):
        for name, times in view.place(request, constraints, batch, seed).items():
            view.claim((seed, name), name, request if times == 1 else request * times)
    return len(work) * batch / (time.process_time() - began)


def speed() -> Iterator[Row]:
    """Yield the decision rates for each policy and cluster size."""
    for policy in ("best-fit", "spread", "residue"):
        for nodes, constrained in SPEED_NODES:
            row: Row = {"policy": policy, "nodes": nodes, "constraints": "on a fifth" if constrained else "none"}
            row["engine_per_s"] = round(engine_per_s(policy, nodes, constrained))
            row["engine_array_per_s"] = round(array_per_s(policy, nodes, constrained, 20))
            row["view_per_s"] = round(view_per_s(policy, nodes, constrained, 1))
            row["view_array_per_s"] = round(view_per_s(policy, nodes, constrained, 20))
            yield row


def growth() -> Iterator[Row]:
    """Yield the cost of a decision by cluster size, compared with logarithmic growth."""
    first: float | None = None
    for nodes in GROWTH_NODES:
        cost_us = min(steady_us(nodes) for _ in range(3))
        first = first or cost_us
        yield {
            "nodes": nodes,
            "decision_and_end_us": round(cost_us, 1),
            "growth": round(cost_us / first, 2),
            "log_growth": round(log2(nodes) / log2(1000), 2),
        }


# --- Baselines

BASELINE_SCRIPT = """
import json, sys, time
import numpy as np
data = json.load(sys.stdin)
nodes, grown, bound = np.array(data["nodes"], float), np.array(data["grown"], float), data["bound"]
scores = {
    "numpy spread": lambda left, cap, need, free: (left / cap).sum(1),
    "numpy best fit": lambda left, cap, need, free: -(left / cap).sum(1),
    "numpy 10**free": lambda left, cap, need, free: -(10.0 ** (left / cap)).sum(1),
    "numpy dot product": lambda left, cap, need, free: ((free / cap) * (need / cap)).sum(1),
    "numpy norm": lambda left, cap, need, free: -((left / cap) ** 2).sum(1),
    "numpy best fit + balance": lambda left, cap, need, free:
        -(left / cap).sum(1) - np.abs((left / cap)[:, 0] - (left / cap)[:, 1]),
    "numpy first fit": None,
}
def choose(score, free, cap, need):
    fits = np.flatnonzero((free[:, 0] >= need[0]) & (free[:, 1] >= need[1]))
    if not fits.size: return -1
    if score is None: return fits[0]
    have = free[fits]
    return fits[int(np.argmax(score(have - need, cap[fits], need, have)))]
def grow(score, order):
    free, cap, used = np.zeros((len(order), 2)), np.tile(grown, (len(order), 1)), 0
    for need in order:
        at = choose(score, free[:used], cap[:used], need)
        if at < 0: at = used; free[at] = grown; used += 1
        free[at] -= need
    return 100 * (used / bound - 1)
def fill(score, order):
    free, placed, first = nodes.copy(), 0.0, None
    began = time.process_time()
    for need in order:
        at = choose(score, free, nodes, need)
        if at < 0:
            first = placed if first is None else first
            continue
        free[at] -= need; placed += need[0]
    return 100 * (placed if first is None else first) / nodes[:, 0].sum(), len(order) / (time.process_time() - began)
for name, score in scores.items():
    filled = [fill(score, np.array(order, float)) for order in data["fill"]]
    print(json.dumps([name, np.mean([grow(score, np.array(order, float)) for order in data["grow"]]),
                      np.mean([row[0] for row in filled]), np.mean([row[1] for row in filled])]), flush=True)
"""


def baselines(python: str, seeds: int) -> Iterator[Row]:
    """Yield the baselines' packing results for the same orders, and their decisions per second on 1,523 nodes."""
    if subprocess.run([python, "-c", "import numpy"], capture_output=True, check=False).returncode:
        return
    pods = read("openb_pod_list_default.csv")
    drawn = [orders(pods, seed) for seed in range(seeds)]
    pairs = [[[(pod.cpu_milli, pod.memory_bytes) for pod in order] for order in seed_orders] for seed_orders in drawn]
    data = {
        "nodes": [(node.cpu_milli, node.memory_bytes) for node in read("openb_node_list_all_node.csv")],
        "grown": (GROWN.cpu_milli, GROWN.memory_bytes),
        "bound": LOWER_BOUND,
        "grow": [
            [pod for pod in one if pod[0] <= GROWN.cpu_milli and pod[1] <= GROWN.memory_bytes] for one, _, _ in pairs
        ],
        "fill": [two + three for _, two, three in pairs],
    }
    done = subprocess.run(
        [python, "-c", BASELINE_SCRIPT], input=json.dumps(data), capture_output=True, text=True, check=True
    )
    for line in done.stdout.splitlines():
        name, over_percent, reject_percent, per_s = json.loads(line)
        yield {**packing_row(name, over_percent, reject_percent), "per_s_1523_nodes": round(per_s)}


def goals(parts: dict[str, list[Row]]) -> list[Goal]:
    """Require 100,000 decisions per second, more speed than NumPy, sublogarithmic growth and the tightest packing."""
    large = next(row for row in parts["speed"] if row["policy"] == "best-fit" and row["nodes"] == SPEED_NODES[-1][0])
    best = {row["policy"]: row for row in parts["packing"]}
    goals = []
    for metric in ("engine_per_s", "engine_array_per_s", "view_per_s", "view_array_per_s"):
        goals.append(Goal(f"10,000 nodes, {metric}", large[metric], 100_000, "the target", True))
    for row in parts["growth"][1:]:
        goals.append(Goal(f"growth to {row['nodes']:,} nodes", row["growth"], row["log_growth"], "logarithmic growth"))
    others = {row["policy"]: row for row in parts["rivals"]}
    if others:
        per_s = 1.1 * others["numpy best fit"]["per_s_1523_nodes"]
        ours = best["best-fit"]["per_s_1523_nodes"]
        goals.append(Goal("1,523 nodes, decisions/s", ours, per_s, "1.1 x numpy best fit", True))
        best_over_bound = min(row["over_bound_pct"] for row in others.values())
        best_first_reject = max(row["first_reject_cpu_pct"] for row in others.values())
        goals.append(
            Goal(
                "residue, nodes over the bound, %", best["residue"]["over_bound_pct"], best_over_bound, "best baseline"
            )
        )
        ours = best["residue"]["first_reject_cpu_pct"]
        goals.append(Goal("residue, CPU at the first reject, %", ours, best_first_reject, "best baseline", True))
    return goals


def table(title: str, rows: list[Row]) -> None:
    """Print rows as an aligned table."""
    print(f"\n{title}")
    names = list(rows[0]) if rows else []
    lines = [names, *([str(row.get(name, "")) for name in names] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        print("  ".join(text.ljust(width) for text, width in zip(line, widths, strict=True)).rstrip())


def main() -> None:
    """Run the measurements and print tables or one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    parser.add_argument("--seeds", type=int, default=3, help="Number of random arrival orders to average.")
    parser.add_argument("--numpy", default=sys.executable, help="Python interpreter with numpy, for the baselines.")
    options = parser.parse_args()
    parts = {
        "speed": list(speed()),
        "growth": list(growth()),
        "rivals": list(baselines(options.numpy, options.seeds)),
        "packing": list(packing(options.seeds)),
    }
    if options.json:
        document = {"benchmark": "placement", "seeds": options.seeds, **parts}
        print(json.dumps({**document, "goals": as_json(goals(parts))}))
    else:
        for title, rows in parts.items():
            table(title, rows)
        print()
        show(goals(parts))


if __name__ == "__main__":
    main()
