"""Measure the CPU time and peak memory of complete replay processes.

    python benchmarks/sim/bench_replay.py [--json] [--only NAME,...] [--pyss FOLDER [--pyss-python python2]]

The rows cover a published trace (benchmarks/traces.py), two Lublin-Feitelson workloads, the agents' queue, pods on GPU
nodes, and a million arriving and departing containers. Further rows show how the cost of one event grows with the
number of running and waiting jobs, compared with logarithmic growth. Background load also affects CPU time, so compare
only results from the same run.

`--pyss FOLDER` is a checkout of the Python Scheduler Simulator (pyss, which needs Python 2). pyss then replays the same
jobs, and Fofoca's rows show the speedup in CPU time.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from math import log2
from pathlib import Path
from random import Random
from typing import Any

from benchmarks.traces import KTH, OPENB
from sim.replay.jobs import replay_jobs
from sim.replay.nodes import Demand, NodeSpec
from sim.replay.tasks import Visit, visit
from sim.replay.workload import Workload, lublin, services
from sim.results.measures import summarise
from sim.traces.swf import read_swf, write_swf

ROOT = Path(__file__).parents[2]

Row = dict[str, Any]
OWN_JOBS = 200_000


# This script runs in a small helper process, because a child's peak memory includes its parent's memory at the fork.
MEASURE = """
import json, os, subprocess, sys
process = subprocess.Popen(sys.argv[1:], stdout=subprocess.PIPE)
text = process.stdout.read().decode()
result = json.loads(text) if text.startswith("{") else {}
_, status, usage = os.wait4(process.pid, 0)
print(json.dumps([status, usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024, result]))
"""


def measure(name: str, count: int, *words: object) -> Row:
    """Run `fofoca sim run` in a separate process and return its resource usage."""
    row, result = _process(name, count, [sys.executable, "-m", "fofoca_cli", "sim", "run", *map(str, words), "--json"])
    main = result.get("avg_bounded_slowdown", result.get("allocated_fraction"))
    return {**row, "result": round(main, 4)}


def _process(name: str, count: int, command: list[str], directory: Path = ROOT) -> tuple[Row, dict[str, Any]]:
    measure = [sys.executable, "-S", "-c", MEASURE, *command]
    began = time.perf_counter()
    done = subprocess.run(measure, stdout=subprocess.PIPE, check=True, cwd=directory)
    status, cpu_s, memory_mb, result = json.loads(done.stdout)
    assert status == 0, command
    row = {
        "name": name,
        "count": count,
        "cpu_s": round(cpu_s, 2),
        "wall_s": round(time.perf_counter() - began, 2),
        "per_cpu_s": round(count / cpu_s),
        "memory_mb": round(memory_mb),
    }
    return row, result


PYSS = {
    "fcfs": "FcfsScheduler",
    "easy": "EasyBackfillScheduler",
    "sjbf": "EasySJBFScheduler",
    "conservative": "ConservativeScheduler",
}


class Pyss:
    """The location of pyss, and the comparison with it."""

    directory: Path | None = None
    python = "python2"

    @classmethod
    def compare(cls, ours: Row, work: Workload, processors: int, policy: str, directory: Path) -> Iterator[Row]:
        """Yield Fofoca's row, followed by pyss's row for the same jobs if pyss is available."""
        if cls.directory is None:
            yield ours
            return
        trace = directory / "pyss.swf"
        with trace.open("w") as out:
            write_swf(out, work, processors, [None] * len(work))
        options = [f"--num-processors={processors}", f"--input-file={trace}", f"--scheduler={PYSS[policy]}"]
        command = [cls.python, "-O", "run_simulator.py", *options]
        theirs, _ = _process(f"  pyss: {ours['name']}", len(work), command, cls.directory / "src")
        yield {**ours, "faster_than_pyss": round(theirs["cpu_s"] / ours["cpu_s"], 1)}
        yield theirs


def kth(directory: Path) -> Iterator[Row]:
    """Replay KTH-SP2 under every policy."""
    for policy in ("fcfs", "easy", "sjbf", "conservative") if KTH.exists() else ():
        options = ("--processors", 100, "--filter", "strong", "--policy", policy, "--schedule", directory / "out.swf")
        ours = measure(f"KTH-SP2 {policy}", 28_481, KTH, *options)
        work = read_swf(KTH, 100, strong=True).workload if Pyss.directory else Workload("")
        yield from Pyss.compare(ours, work, 100, policy, directory)


def model(directory: Path) -> Iterator[Row]:
    """Replay two workloads from the Lublin-Feitelson model."""
    for jobs, processors in ((230_000, 1152), (295_000, 80_640)):
        path = directory / f"lublin-{jobs}.swf"
        work = lublin(jobs, processors, 1, load=0.7)
        with path.open("w") as out:
            write_swf(out, work, processors, [None] * jobs)
        for policy in ("easy", "sjbf"):
            options = ("--policy", policy, "--schedule", directory / "out.swf")
            ours = measure(f"Lublin {jobs} on {processors} {policy}", jobs, path, *options)
            # Compare only one row, because pyss takes many minutes on the largest cluster.
            if policy == "easy" and processors < 10_000:
                yield from Pyss.compare(ours, work, processors, policy, directory)
            else:
                yield ours


def agents_queue(directory: Path) -> Iterator[Row]:
    """Replay with the agents' queue, on processor pools and on nodes where most jobs fit on a single node."""
    if KTH.exists():
        yield measure("KTH-SP2 fofoca", 28_481, KTH, "--processors", 100, "--filter", "strong", "--policy", "fofoca")
    cluster = directory / "cluster.toml"
    trace = directory / "own.swf"
    cluster.write_text('[[node]]\nname = "n"\ncount = 100\ncpu = 32\nmemory = "128G"\n')
    for name, largest, shape in (("3,200 processors", 3200, ()), ("100 nodes of 32", 128, ("--cluster", cluster))):
        work = lublin(OWN_JOBS, largest, 1, load=0.85)
        work.submit_s = [submit_s * largest / 3200 for submit_s in work.submit_s]  # Scale the load to the cluster.
        with trace.open("w") as out:
            write_swf(out, work, 3200, [None] * OWN_JOBS)
        yield measure(f"fofoca on {name}", OWN_JOBS, trace, "--policy", "fofoca", *shape)


def openb(directory: Path) -> Iterator[Row]:
    """Place pods on GPU nodes until the demand reaches 130 %."""
    if OPENB.exists():
        nodes = OPENB / "openb_node_list_all_node.csv"
        pods = OPENB / "openb_pod_list_default.csv"
        for policy in ("best-fit", "fragmentation"):
            yield measure(f"openb {policy}", 10_750, "--nodes", nodes, "--pods", pods, "--policy", policy)


def containers(directory: Path) -> Iterator[Row]:
    """Replay a million arriving and departing containers on 10,000 nodes."""
    nodes = directory / "nodes.csv"
    pods = directory / "pods.csv"
    count = 1_000_000
    with nodes.open("w") as out:
        out.write("sn,cpu_milli,memory_mib\n")
        out.writelines(f"n{index},{64_000 if index % 3 else 96_000},262144\n" for index in range(10_000))
    with pods.open("w") as out:
        out.write("cpu_milli,memory_mib,creation_time,deletion_time\n")
        for service in services(count, per_second=100, mean_stay_s=2500, seed=1):
            gone_s = service.arrive_s + service.stay_s
            out.write(f"{service.cpu_milli},{service.memory_mib},{service.arrive_s:.3f},{gone_s:.3f}\n")
    options = ("--nodes", nodes, "--pods", pods, "--arrivals", "trace", "--policy", "best-fit")
    yield measure("containers on 10,000 nodes", count, *options)


def steady(running: int, load: float, seed: int = 1) -> tuple[Workload, int]:
    """Generate small jobs of which about `running` run at any time. Job sizes are independent of the cluster size."""
    rng = Random(seed)
    processors = int(running * 4.5 / min(load, 1))
    work = Workload("steady")
    now = 0.0
    for job in range(max(20_000, 4 * running)):
        now += rng.expovariate(load * processors / (4.5 * 1000))
        run_s = rng.expovariate(1 / 1000) + 1
        work.ids.append(job)
        work.submit_s.append(now)
        work.run_s.append(run_s)
        work.estimate_s.append(run_s * rng.uniform(1, 5))
        work.needs.append(rng.randint(1, 8))
        work.users.append(0)
    return work, processors


def cost_us(work: Workload, processors: int) -> tuple[float, int]:
    """Return the microseconds per event under EASY (best of three runs) and the number of events."""
    spent_s = []
    events = 0
    for _ in range(3):
        began = time.process_time()
        events = replay_jobs(work, processors, "easy").events
        spent_s.append(time.process_time() - began)
    return min(spent_s) / events * 1e6, events


def curve(directory: Path) -> Iterator[Row]:
    """Yield the cost of an event by the number of running and waiting jobs, compared with logarithmic growth."""
    first = 0.0
    for running in (100, 1000, 10_000, 100_000):
        micros, events = cost_us(*steady(running, 0.98))
        first = first or micros
        yield _point(f"event, {running} running", events, micros / first, micros, log2(running) / log2(100))
    first = 0.0
    base_waiting = 1
    for load in (1.02, 1.2, 2.0, 5.0):
        work, processors = steady(1000, load)
        micros, events = cost_us(work, processors)
        waiting = summarise(replay_jobs(work, processors, "easy")).mean_queue
        first, base_waiting = first or micros, max(base_waiting, 1) if first else max(1, waiting)
        yield _point(
            f"event, {waiting:.0f} waiting", events, micros / first, micros, log2(waiting) / log2(base_waiting)
        )


def nodes(directory: Path) -> Iterator[Row]:
    """Yield the cost of a container's arrival and departure by the number of nodes, at constant load."""
    first = 0.0
    for count in (100, 1000, 10_000):
        specs = [NodeSpec(f"n{index}", 64_000, 262_144) for index in range(count)]
        per_second = count / 100
        visits = [
            Visit(service.arrive_s, service.arrive_s + service.stay_s, Demand(service.cpu_milli, service.memory_mib))
            for service in services(10 * count + 20_000, per_second, mean_stay_s=1500, seed=1, day_swing=0)
        ]
        began = time.process_time()
        visit(specs, visits, "best-fit")
        micros = (time.process_time() - began) / len(visits) * 1e6
        first = first or micros
        yield _point(f"container, {count} nodes", len(visits), micros / first, micros, log2(count) / log2(100))


def _point(name: str, events: int, growth: float, micros: float, log_growth: float) -> Row:
    return {
        "name": name,
        "count": events,
        "us_per_event": round(micros, 2),
        "growth": round(growth, 2),
        "log2_growth": round(log_growth, 2),
    }


PARTS: dict[str, Callable[[Path], Iterator[Row]]] = {
    "kth": kth, "model": model, "own": agents_queue, "openb": openb, "containers": containers, "curve": curve,
    "nodes": nodes,
}  # fmt: skip


def main() -> None:
    """Run the selected parts and print a table or one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    parser.add_argument("--only", default=",".join(PARTS), help=f"Comma-separated parts to run: {', '.join(PARTS)}.")
    parser.add_argument("--pyss", type=Path, help="Checkout of pyss to compare with.")
    parser.add_argument("--pyss-python", default="python2", help="Python 2 interpreter for pyss.")
    options = parser.parse_args()
    Pyss.directory = options.pyss.absolute() if options.pyss else None
    Pyss.python = options.pyss_python
    if Pyss.directory is not None and not (Pyss.directory / "src" / "run_simulator.py").exists():
        parser.error(f"--pyss: {options.pyss} has no src/run_simulator.py")
    rows = []
    with tempfile.TemporaryDirectory(prefix="fofoca-bench-") as directory:
        for name in options.only.split(","):
            for row in PARTS[name](Path(directory)):
                rows.append(row)
                if not options.json:
                    print("  ".join(f"{key} {value}" if key != "name" else f"{value:34}" for key, value in row.items()))
    if options.json:
        print(json.dumps({"benchmark": "sim", "load": os.getloadavg()[0], "rows": rows}))


if __name__ == "__main__":
    main()
