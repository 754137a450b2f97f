"""Measure how many admission rejections stale cluster views cause, with one home and with ten.

    python benchmarks/queue/stale_views.py [--json] [--jobs N]

The cluster has 100 real schedulers with 64 cores and 256 GiB each, and 1 ms of latency. Jobs arrive at 200 per second
and keep 85 % of the cores busy. Their sizes are those of the openb pods that fit in half a node (benchmarks/traces.py).

Gossip is delayed by one second. Busy nodes report every 3, 31 or 312 s, as in a cluster of 100, 1,000 or 10,000 nodes.
A refusal is a task that a node did not admit. A job is late if it did not start within 50 ms.

There are two baselines. The first is a single home, whose view includes all placements. The second, argmax, models ten
uncoordinated homes without messages. Each picks the best fit in its last view and tries the next node after a refusal.
"""

import argparse
import csv
import heapq
import json
import platform
import random
import time
from pathlib import Path
from typing import Any

from goals import Goal, as_json, show

from benchmarks.traces import OPENB, require_trace
from scheduler import SchedulerConfig
from scheduler.model.codec import decode
from scheduler.model.events import MemberUp, SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.messages import Refused
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId
from sim.agents.machines import Host, Links, Machines

ROOT = Path(__file__).parents[2]
PODS = OPENB / "openb_pod_list_default.csv"
NODE = Resources(64_000, 256 << 30)
NODES = 100
PER_SECOND = 200.0
LOAD = 0.85
LATE_S = 0.05
REFUSALS = "refusals_per_placement"

Row = dict[str, Any]


def sizes() -> list[Resources]:
    """Return the requests of all pods that fit in half a node."""
    with PODS.open() as lines:
        pods = [(int(row["cpu_milli"]), int(row["memory_mib"]) << 20) for row in csv.DictReader(lines)]
    return [
        Resources(max(1, cpu), max(1 << 20, memory)) for cpu, memory in pods if cpu <= 32_000 and memory <= 128 << 30
    ]


class Arrivals(Machines):
    """A stream of single-task jobs, each submitted to a random home."""

    def __init__(self, homes: int, jobs: int, requests: list[Resources], paced_as: int, seed: int = 1) -> None:
        self.rng = random.Random(f"stale views {seed}")
        self.requests = [self.rng.choice(requests) for _ in range(jobs)]
        mean_cpu_milli = sum(request.cpu_milli for request in requests) / len(requests)
        self.run_s = LOAD * NODES * NODE.cpu_milli / (PER_SECOND * mean_cpu_milli)
        self.submitted_s: list[float] = []
        self.waited_s: dict[int, float] = {}
        self.refusals = 0
        names = [f"n{number}" for number in range(1, homes + 1)]
        pace = SchedulerConfig().reports_per_second * NODES / paced_as
        config = SchedulerConfig(history_jobs=100, reports_per_second=pace)
        hosts = [Host(f"n{number}", number, NODE, config=config) for number in range(1, NODES + 1)]
        super().__init__(hosts, names, Links(seed=seed))
        self.homes = [self.hosts[name] for name in names]

    def play(self) -> None:
        """Submit all jobs and let them start."""
        self.start_all()
        at_s = 5.0
        for job in range(len(self.requests)):
            at_s += self.rng.expovariate(PER_SECOND)
            self.submitted_s.append(at_s)
            self.kernel.at(at_s, self._submit, job, self.rng.choice(self.homes))
        self.kernel.run_until(at_s + 10.0)

    def introduce_all(self) -> None:
        """Introduce all nodes to each other, so that each has the correct cluster size."""
        for host in self.hosts.values():
            for other in self.hosts.values():
                if other is not host:
                    self.post(host, MemberUp(other.name, other.number, 1))

    def _submit(self, job: int, home: Host) -> None:
        spec = JobSpec(f"j{job}", ("run",), self.requests[job], time_limit_s=10 * self.run_s)
        self.post(home, SubmitJob("user", spec, self.kernel.now))

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        """Record the job's wait and draw an exponential run time."""
        job = int(spec.name[1:])
        self.waited_s.setdefault(job, self.kernel.now - self.submitted_s[job])
        return self.rng.expovariate(1 / self.run_s)

    def _send(self, host: Host, to: str, message: bytes) -> None:
        if b"refused" in message:
            items = decode(message, len(message))
            self.refusals += sum(len(item.tasks) for item in items if isinstance(item, Refused))
        super()._send(host, to, message)


def simulate(homes: int, jobs: int, requests: list[Resources], paced_as: int = NODES) -> Row:
    """Simulate `homes` homes, with the report rate of a cluster of `paced_as` nodes."""
    began = time.process_time()
    run = Arrivals(homes, jobs, requests, paced_as)
    run.play()
    waits = sorted(run.waited_s.values())
    return {
        "homes": homes,
        "paced_as_nodes": paced_as,
        "jobs": jobs,
        "refusals_per_placement": round(run.refusals / max(1, len(waits)), 4),
        "unplaced": jobs - len(waits),
        "late_percent": round(100 * sum(wait_s > LATE_S for wait_s in waits) / max(1, len(waits)), 2),
        "p50_ms": round(1000 * waits[len(waits) // 2], 1),
        "p99_ms": round(1000 * waits[len(waits) * 99 // 100], 1),
        "messages_per_job": round(run.figures["messages"] / jobs, 1),
        "cpu_s": round(time.process_time() - began, 1),
    }


def argmax(homes: int, jobs: int, requests: list[Resources], seed: int = 1) -> Row:
    """Simulate the baseline in which each home tries the tightest fit in a view that is up to one second old."""
    began = time.process_time()
    rng = random.Random(f"stale views {seed}")
    mean_cpu_milli = sum(request.cpu_milli for request in requests) / len(requests)
    run_s = LOAD * NODES * NODE.cpu_milli / (PER_SECOND * mean_cpu_milli)
    free = [(NODE.cpu_milli, NODE.memory_bytes)] * NODES
    views = [list(free) for _ in range(homes)]
    refreshed_s = [home / homes for home in range(homes)]
    running: list[tuple[float, int, int, int]] = []
    now = 0.0
    refusals = 0
    unplaced = 0
    for _ in range(jobs):
        now += rng.expovariate(PER_SECOND)
        while running and running[0][0] <= now:
            _, node, cpu, memory = heapq.heappop(running)
            free[node] = free[node][0] + cpu, free[node][1] + memory
        home = rng.randrange(homes)
        need = rng.choice(requests)
        if now >= refreshed_s[home] + 1:
            views[home], refreshed_s[home] = list(free), now - (now - refreshed_s[home]) % 1
        cpu = need.cpu_milli
        memory = need.memory_bytes
        fitting = [(c / NODE.cpu_milli + m / NODE.memory_bytes, at) for at, (c, m) in enumerate(views[home])
                   if c >= cpu and m >= memory]  # fmt: skip
        for _, node in sorted(fitting):
            if free[node][0] >= cpu and free[node][1] >= memory:
                free[node] = free[node][0] - cpu, free[node][1] - memory
                heapq.heappush(running, (now + rng.expovariate(1 / run_s), node, cpu, memory))
                break
            refusals += 1
        else:
            unplaced += 1
    row: Row = {"homes": f"{homes}, argmax", "jobs": jobs}
    row[REFUSALS] = round(refusals / max(1, jobs - unplaced), 4)
    return {**row, "unplaced": unplaced, "cpu_s": round(time.process_time() - began, 1)}


def main() -> None:
    """Print a table, or one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--jobs", type=int, default=8000)
    options = parser.parse_args()
    require_trace(PODS)
    requests = sizes()
    rows = [simulate(1, options.jobs, requests)]
    rows += [simulate(10, options.jobs, requests, paced_as) for paced_as in (NODES, 1000, 10_000)]
    rows.append(argmax(10, options.jobs, requests))
    goals = [
        Goal("refusals per placement", rows[1][REFUSALS], 0.1, f"argmax {rows[-1][REFUSALS]}"),
        Goal("the same at the report rate of 10,000 nodes", rows[3][REFUSALS], 0.1, f"argmax {rows[-1][REFUSALS]}"),
        Goal("unplaced", rows[1]["unplaced"], rows[0]["unplaced"], "one home"),
    ]
    if options.json:
        print(json.dumps({"python": platform.python_version(), "rows": rows, "goals": as_json(goals)}))
        return
    print(
        f"{NODES} nodes, {PER_SECOND:.0f} jobs/s, load {LOAD:.0%}, gossip 1 s late, Python {platform.python_version()}"
    )
    print("".join(f"{key:>24}" for key in rows[0]))
    for row in rows:
        print("".join(f"{row.get(key, ''):>24}" for key in rows[0]))
    show(goals)


if __name__ == "__main__":
    main()
