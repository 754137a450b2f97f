"""Replay recorded usage and GPU jobs through the placement code of the working tree and of an earlier commit.

    python benchmarks/overcommit/placement_replay.py [--before COMMIT] [--seeds 3]

Usage: the CPU and memory series are recorded, from 1,600 jobs of Google's 2011 trace (benchmarks/traces.py). They have
one value for every five minutes of a day. Everything else is generated: arrivals, run times, sizes and requests. A task
requests its series' peak, padded so that tasks use a given share of their requests on average. It reaches its recorded
usage one step after it starts. Its node reports once per step, and evicts its youngest tasks at the memory guard's
threshold. An evicted task is placed again at once, on another node. The cluster view and the headroom estimate are the
agents' own code. The guard is a model, and there is no network.

GPUs: the pods of Alibaba's openb trace arrive in random order on its nodes and never finish. Shared GPUs are rounded up
to whole ones. With "CPU pods x4", each pod without GPUs arrives four times.

A decision is what a home does for a new task: choose a node, find the runners-up, and claim the capacity.
"""

import argparse
import csv
import json
import os
import random
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.traces import GOOGLE_USAGE, OPENB, require_trace
from scheduler.executor.memory_guard import CRITICAL_FREE
from scheduler.model.report import Report
from scheduler.model.resources import NOTHING, Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.engine import NO_NODES
from scheduler.placement.node import Membership
from scheduler.placement.score import POLICIES

HAS_HEADROOM = hasattr(Report, "headroom")
if HAS_HEADROOM:
    from scheduler.executor.headroom import HeadroomEstimator

ROOT = Path(__file__).parents[2]
RELEASE_0_6 = "ca3f6de2"
GIB = 1 << 30
NODE_SIZES = [Resources(cores * 1000, cores * 2 * GIB) for cores in (16, 32, 64)] * 20
TASK_GIB = (1, 2, 4, 8)
STEP_S = 60
SAMPLE_S = 300
STEPS = 360
WARM_UP_STEPS = 120
MEAN_RUN_STEPS = 120
SCENARIOS = ((2, 0.72, 0.45), (2, 0.72, 0.5), (2, 0.72, 0.55), (1, 0.4, 0.5))
"""The overcommit ratio, the share of all memory that tasks need, and the share of its request that a task uses."""

Series = list[tuple[float, ...]]
Measures = dict[str, float]


@dataclass(eq=False)
class Task:
    number: int
    request: Resources
    series: Series
    scale: float
    end_step: float
    avoided: frozenset[str] = NO_NODES

    def usage(self, step: int) -> Resources:
        cpu, memory = self.series[step * STEP_S // SAMPLE_S % len(self.series)]
        request = self.request
        return Resources(int(request.cpu_milli * cpu * self.scale), int(request.memory_bytes * memory * self.scale))


class Host:
    def __init__(self, number: int, size: Resources, ratio: int) -> None:
        self.number = number
        self.size = size
        self.ratio = ratio
        self.tasks: list[Task] = []
        self._estimator = HeadroomEstimator() if HAS_HEADROOM else None

    def start(self, task: Task, step: int) -> None:
        self.tasks.append(task)
        if self._estimator is not None:
            self._estimator.add(task, task.request)
            self._estimator.on_started(step * STEP_S, task)

    def stop(self, task: Task) -> None:
        self.tasks.remove(task)
        if self._estimator is not None:
            self._estimator.remove(task)

    def advance(self, step: int) -> tuple[Report, list[Task]]:
        """Return the node's next report and the tasks that it has evicted."""
        for task in [task for task in self.tasks if task.end_step <= step]:
            self.stop(task)
        used = sum((task.usage(step) for task in self.tasks), NOTHING)
        evicted = []
        while used.memory_bytes > (1 - CRITICAL_FREE) * self.size.memory_bytes:
            youngest = self.tasks[-1]
            self.stop(youngest)
            used -= youngest.usage(step)
            youngest.avoided = frozenset({f"n{self.number}"})
            evicted.append(youngest)
        fields: dict[str, Any] = {"cpu_ratio_permille": self.ratio * 1000, "memory_ratio_permille": self.ratio * 1000}
        if self._estimator is not None:
            self._estimator.measure(step * STEP_S, used)
            headroom = self._estimator.headroom(self.size, overcommits_cpu=self.ratio > 1)
            fields["spare"] = (headroom.cpu_milli, headroom.memory_bytes)
        committed = sum((task.request for task in self.tasks), NOTHING)
        return Report(f"n{self.number}", self.number, 1, step, self.size, self.size, committed, used, **fields), evicted


class Home:
    """Places tasks and measures the CPU time of the decisions."""

    def __init__(self, sizes: list[Resources], **fields: Any) -> None:
        self.view = ClusterView("n1", 1, POLICIES["best-fit"], 5)
        self.costs_us: list[float] = []
        for number, size in enumerate(sizes, 1):
            self.view.set_membership(f"n{number}", Membership.ALIVE, number)
            self.view.update_report(Report(f"n{number}", number, 1, 0, size, size, **fields))

    def place(self, number: int, request: Resources, avoid: frozenset[str] = NO_NODES) -> str | None:
        began_s = time.process_time()
        placed = self.view.place(request, (), 1, number, avoid=avoid)
        for name in placed:
            self.view.runners_up(request, (), number, (), placed)
            self.view.claim(number, name, request)
        if avoid is NO_NODES:
            self.costs_us.append((time.process_time() - began_s) * 1e6)
        return next(iter(placed), None)


def read_series() -> Iterator[Series]:
    """Yield each job's CPU and memory usage as shares of its peaks."""
    with tarfile.open(GOOGLE_USAGE) as archive:
        for file in filter(None, map(archive.extractfile, archive)):
            rows = [tuple(map(float, line.split())) for line in file.read().splitlines()]
            cpu_peak, memory_peak = map(max, zip(*rows, strict=True))
            yield [(cpu / cpu_peak, memory / memory_peak) for cpu, memory in rows]


def arrivals(recordings: list[Series], load: float, use: float, seed: int) -> Iterator[list[Task]]:
    """Yield the new tasks of each step, which keep the number of tasks constant."""
    draw = random.Random(seed)
    scale = use / fmean(memory for series in recordings for _, memory in series)
    wanted = load * sum(size.memory_bytes for size in NODE_SIZES) / (use * fmean(TASK_GIB) * GIB)
    live: list[Task] = []
    number = 0
    for step in range(1, STEPS + 1):
        live = [task for task in live if task.end_step > step]
        former = len(live)
        while len(live) < wanted * min(1, 2 * step / WARM_UP_STEPS):
            number += 1
            gib = draw.choice(TASK_GIB)
            request = Resources(gib * draw.choice((250, 500)), gib * GIB)
            end_step = step + draw.expovariate(1 / MEAN_RUN_STEPS)
            live.append(
                Task(number, request, draw.choice(recordings), min(1, scale * draw.uniform(0.5, 1.5)), end_step)
            )
        yield live[former:]


def replay_usage(steps: Iterator[list[Task]], ratio: int) -> Measures:
    home = Home(NODE_SIZES)
    hosts = {f"n{number}": Host(number, size, ratio) for number, size in enumerate(NODE_SIZES, 1)}
    waiting: list[Task] = []
    reports: list[Report] = []
    evictions = 0
    for step, new in enumerate(steps, 1):
        ready = [task for task in waiting + new if task.end_step > step]
        waiting = []
        for host in hosts.values():
            report, evicted = host.advance(step)
            home.view.update_report(report)
            ready += evicted
            if step > WARM_UP_STEPS:
                evictions += len(evicted)
                reports.append(report)
        for task in ready:
            if name := home.place(task.number, task.request, task.avoided):
                hosts[name].start(task, step)
            else:
                waiting.append(task)
        for task in ready:
            home.view.release(task.number)
    occupied = [report for report in reports if report.committed != NOTHING]
    total_bytes = sum(report.capacity.memory_bytes for report in reports)
    return {
        "evictions": evictions,
        "nodes in use": len(occupied) / (STEPS - WARM_UP_STEPS),
        "their share of all memory, %": 100 * sum(report.capacity.memory_bytes for report in occupied) / total_bytes,
        "real load, %": 100 * sum(report.used.memory_bytes for report in reports) / total_bytes,
        "us per decision": fmean(home.costs_us),
    }


def read_openb(name: str, gpu_column: str) -> Iterator[Resources]:
    with (OPENB / name).open() as file:
        for row in csv.DictReader(file):
            gpus = int(row[gpu_column])
            yield Resources(int(row["cpu_milli"]), int(row["memory_mib"]) << 20, (("gpu", gpus),) if gpus else ())


def replay_gpus(cpu_copies: int, reserve: Resources | None, seed: int) -> Measures:
    sizes = list(read_openb("openb_node_list_all_node.csv", "gpu"))
    pods = list(read_openb("openb_pod_list_default.csv", "num_gpu"))
    pods += [pod for pod in pods if not pod.extra] * (cpu_copies - 1)
    random.Random(seed).shuffle(pods)
    home = Home(sizes, gpu_reserve=reserve) if HAS_HEADROOM else Home(sizes)
    placed = [pod for number, pod in enumerate(pods) if home.place(number, pod)]
    return {
        "idle GPUs": sum(size.get("gpu") for size in sizes) - sum(pod.get("gpu") for pod in placed),
        "pods not placed": len(pods) - len(placed),
        "us per decision": fmean(home.costs_us),
    }


def measure(seeds: range) -> dict[str, list[Measures]]:
    recordings = list(read_series())
    results = {}
    for ratio, load, use in SCENARIOS:
        runs = [replay_usage(arrivals(recordings, load, use, seed), ratio) for seed in seeds]
        results[f"ratio {ratio}, tasks use {use:.0%}"] = runs
    results["openb"] = [replay_gpus(1, None, seed) for seed in seeds]
    results["openb, CPU pods x4"] = [replay_gpus(4, None, seed) for seed in seeds]
    results["the same, 8 cores reserved per GPU"] = [replay_gpus(4, Resources(8000), seed) for seed in seeds]
    return results


def measure_commit(commit: str, seeds: int) -> Any:
    """Run this script with the `scheduler` package of another commit."""
    with tempfile.TemporaryDirectory() as directory:
        package = subprocess.check_output(["git", "archive", commit, "scheduler"], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", directory], input=package, check=True)
        environment = {**os.environ, "PYTHONPATH": f"{directory}{os.pathsep}{ROOT}"}
        command = [sys.executable, __file__, "--json", "--seeds", str(seeds)]
        return json.loads(subprocess.check_output(command, env=environment))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", default=RELEASE_0_6, metavar="COMMIT", help="the baseline, by default release 0.6")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="print only the working tree's results, as JSON")
    arguments = parser.parse_args()
    require_trace(GOOGLE_USAGE)
    require_trace(OPENB)
    after = measure(range(arguments.seeds))
    if arguments.json:
        print(json.dumps(after))
        return
    before = measure_commit(arguments.before, arguments.seeds)
    print("| Scenario | Measure | Before | After | Ratio |\n|---|---|---|---|---|")
    for scenario, runs in after.items():
        for name in runs[0]:
            old = fmean(run[name] for run in before[scenario])
            new = fmean(run[name] for run in runs)
            ratio = f"{new / old:.2f}" if old else ""
            print(f"| {scenario} | {name} | {old:.1f} | {new:.1f} | {ratio} |")


if __name__ == "__main__":
    main()
