"""Compare Fofoca's overcommit estimator with fixed ratios, N-sigma rules and percentile rules.

    python benchmarks/overcommit/rules.py FOLDER... [--days 30] [--seed 7] [--seeds 1] [--ours] [--json]

The benchmark replays PlanetLab CPU recordings (one file per machine, with a percentage of one core for every five
minutes of a day) on a 32-core node with unlimited demand. Each task requests one core and lives for half a day on
average. Machines of the same PlanetLab slice are grouped, like the tasks of one job.

There are four workloads: as recorded, with a shared daily cycle, with synchronized bursts, and with slowly growing
tasks.

`usable` is the mean ratio of committed to physical cores. `over` is the fraction of time in which demand exceeded
capacity. An oracle that has every task's future usage gives the upper bound for any rule without risk.
"""

import argparse
import json
import random
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from itertools import product
from math import sin, tau
from pathlib import Path
from statistics import fmean
from typing import Any

from scheduler.overcommit.cpu_peak import STEPS_PER_DAY
from sim.replay.nodes import Demand, NodeSpec
from sim.replay.overcommit_rules import AUTO, Amount, NodeLimits
from sim.replay.recorded import Machine
from sim.traces.machines import read_machines

CORES = 32
ONE = Demand(1000, 0)
LIFE_STEPS = 144.0
LIFE_STEPS_MAX = 3 * STEPS_PER_DAY
Shape = Callable[[int, int], float]

WORKLOADS: dict[str, Shape] = {
    "as recorded": lambda _step, _age: 1.0,
    "daily swing": lambda step, _age: 1 + 0.5 * sin(tau * step / STEPS_PER_DAY),
    "bursts of all": lambda step, _age: 3.0 if step % 97 < 2 else 1.0,
    "slow growth": lambda _step, age: 0.6 + age / STEPS_PER_DAY,
}
ORACLE = "oracle"
OURS = "learned (auto), risk 0.1 %"
RULES: dict[str, Amount] = {
    OURS: AUTO,
    **{f"fixed ratio {ratio}": float(ratio) for ratio in (2, 3, 4, 5, 6, 7)},
    "sum of 90 % percentiles": "p90",
    "sum of 99 % percentiles": "p99",
    "mean + 2 sigma": "2sigma",
    "mean + 5 sigma": "5sigma",
    "greater of 5 sigma, 99 %": "5sigma+p99",
}


class Task:
    """A task that replays a machine's recording for `life` steps."""

    __slots__ = ("life", "machine", "number", "offset", "start_step")

    def __init__(self, number: int, start_step: int, machine: Machine, rng: random.Random) -> None:
        self.number = number
        self.start_step = start_step
        self.machine = machine
        self.offset = rng.randrange(STEPS_PER_DAY)
        self.life = int(min(LIFE_STEPS_MAX, max(3, rng.expovariate(1 / LIFE_STEPS))))

    def at(self, step: int, shape: Shape) -> float:
        age = step - self.start_step
        return min(1.0, shape(step, age) * self.machine.cpu[(self.offset + age) % STEPS_PER_DAY])


def play(rule: Amount, machines: Sequence[Machine], shape: Shape, steps: int, seed: int) -> tuple[float, float]:
    """Simulate a rule, and return the mean overcommit ratio and the fraction of overloaded steps."""
    rng = random.Random(seed)
    live = list[Task]()
    number = 0
    over = 0
    committed = 0
    node = NodeLimits(NodeSpec("n1", CORES * 1000, 1 << 20), rule, 1.0)
    for step in range(steps):
        for task in live:
            if step - task.start_step >= task.life:
                node.release(task.number, ONE)
        live = [task for task in live if step - task.start_step < task.life]
        used = {task.number: (1000 * task.at(step, shape), 0.0) for task in live}
        over += sum(cpu for cpu, _ in used.values()) > CORES * 1000
        committed += len(live)
        node.learn(step, used)
        while node.free().cpu_milli >= ONE.cpu_milli:  # A new task needs its full request.
            live.append(Task(number, step, rng.choice(machines), rng))
            node.reserve(number, ONE, live[-1].machine.relatives)
            number += 1
    return committed / steps / CORES, over / steps


def oracle_ratio(machines: Sequence[Machine], shape: Shape, steps: int, seed: int) -> float:
    """Return the mean overcommit ratio of an oracle that admits a task only if it fits at every step of its life."""
    rng = random.Random(seed)
    ends = list[int]()
    free = [float(CORES)] * (steps + LIFE_STEPS_MAX + 1)
    committed = 0
    waiting = Task(0, 0, rng.choice(machines), rng)
    for step in range(steps):
        ends = [end for end in ends if end > step]
        waiting.start_step = step
        while (demands := _fitting(waiting, shape, free)) is not None:
            for age, demand in enumerate(demands):
                free[step + age] -= demand
            ends.append(step + waiting.life)
            waiting = Task(0, step, rng.choice(machines), rng)
        committed += len(ends)
    return committed / steps / CORES


def _fitting(task: Task, shape: Shape, free: Sequence[float]) -> list[float] | None:
    """Return the task's demand at each step of its life, or None if it does not fit at some step."""
    demands = list[float]()
    for step in range(task.start_step, task.start_step + task.life):
        demands.append(task.at(step, shape))
        if demands[-1] > free[step]:
            return None
    return demands


def _run(work: tuple[Sequence[Path], str, str, int, int]) -> tuple[float, float]:
    """Run one rule, or the oracle, on one workload with one seed."""
    directories, workload, title, steps, seed = work
    machines = _machines(tuple(directories))
    shape = WORKLOADS[workload]
    if title == ORACLE:
        return oracle_ratio(machines, shape, steps, seed), 0.0
    return play(RULES[title], machines, shape, steps, seed)


@cache
def _machines(directories: tuple[Path, ...]) -> list[Machine]:
    return [
        machine
        for directory in directories
        for machine in read_machines(directory)[0]
        if len(machine.cpu) == STEPS_PER_DAY
    ]


def main() -> None:
    """Print one line per rule and workload, averaged over all seeds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folders", nargs="+", type=Path)
    parser.add_argument("--days", type=int, default=30)
    parser.add_argument("--workload", choices=WORKLOADS, action="append")
    parser.add_argument("--ours", action="store_true", help="Run only Fofoca's rule and the oracle.")
    parser.add_argument("--seed", type=int, default=7, help="First seed.")
    parser.add_argument("--seeds", type=int, default=1, help="Number of seeds. Single runs are noisy.")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    titles = [ORACLE, OURS] if options.ours else [ORACLE, *RULES]
    seeds = range(options.seed, options.seed + options.seeds)
    workloads = options.workload or list(WORKLOADS)
    steps = options.days * STEPS_PER_DAY
    works = [(options.folders, name, title, steps, seed) for name in workloads for title in titles for seed in seeds]
    with ProcessPoolExecutor() as pool:
        results = dict(zip([work[1:] for work in works], pool.map(_run, works), strict=True))
    rows = list[dict[str, Any]]()
    for name, title in product(workloads, titles):
        runs = [results[name, title, steps, seed] for seed in seeds]
        shares = [usable / results[name, ORACLE, steps, seed][0] for (usable, _), seed in zip(runs, seeds, strict=True)]
        usable, over = map(fmean, zip(*runs, strict=True))
        row = {"workload": name, "rule": title, "usable": usable, "of_best": fmean(shares), "over": over}
        rows.append({**row, "of_best_least": min(shares), "over_most": max(over for _, over in runs)})
    if options.json:
        print(json.dumps(rows, indent=2))
        return
    for row in rows:
        figures = f"usable {row['usable']:5.2f} ({row['of_best']:4.0%}, min {row['of_best_least']:4.0%})"
        risk = f"over {row['over']:7.3%} of the time (max {row['over_most']:.3%})"
        print(f"{row['workload']:14} {row['rule']:26} {figures}   {risk}")


if __name__ == "__main__":
    main()
