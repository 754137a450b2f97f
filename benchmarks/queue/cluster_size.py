"""Measure how a lab behaves as its agents saturate one machine.

    python benchmarks/queue/cluster_size.py [--agents 8 40 100 150] [--tasks 10000] [--rounds 3] [--json]

For each size, the script starts a lab with `--runtime process` and two task slots per node. It measures:

- the time of `fofoca lab up`, and the CPU time that each agent has used by then
- the time after that until the gossip about the joins has subsided, and the CPU that an idle agent then uses
- the throughput of an array of `true` tasks, and the agents' CPU time per task
- the slowest `fofoca jobs` while the array runs, with one call every two seconds
- the time from the submission of a gang over all nodes until it has finished

The last three are repeated, and the output shows their medians. The targets apply to 100 agents on two cores. Each
agent needs about 40 MB of memory.
"""

import argparse
import json
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psutil
from goals import Goal, as_json, show
from lab import Client, agents, command, job, lab

TARGET_AGENTS = 100
SLOTS = 2
LIST_EVERY_S = 2.0
QUIET_PERCENT, QUIET_TIMEOUT_S = 0.5, 60.0
"""The lab is quiet when an agent uses less than this share of a core on average."""
COLUMNS = {
    "up_s": "lab up, s",
    "start_cpu_s": "start, CPU s/agent",
    "quiet_s": "quiet after, s",
    "idle_percent": "idle, CPU %/agent",
    "tasks_per_s": "tasks/s",
    "agents_ms_per_task": "CPU ms/task",
    "jobs_s": "fofoca jobs, s",
    "gang_s": "gang, s",
}

Row = dict[str, float]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agents", type=int, nargs="+", default=[8, 40, 100, 150])
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--idle", type=float, default=3.0, help="Seconds for each measurement of the idle agents.")
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    output = sys.stderr if options.json else sys.stdout
    print("agents  " + "  ".join(COLUMNS.values()), file=output)
    rows: dict[int, Row] = {}
    for count in options.agents:
        row = rows[count] = measure(count, options.tasks, options.rounds, options.idle)
        cells = (f"{row[key]:{len(title)}.{0 if key == 'tasks_per_s' else 2}f}" for key, title in COLUMNS.items())
        print(f"{count:6}  " + "  ".join(cells), file=output, flush=True)
    goals = list(targets(rows[TARGET_AGENTS])) if TARGET_AGENTS in rows else []
    if options.json:
        print(json.dumps({"rows": rows, "goals": as_json(goals)}))
    else:
        show(goals)


def measure(count: int, tasks: int, rounds: int, idle_s: float) -> Row:
    with ExitStack() as stack:
        began_s = time.monotonic()
        stack.enter_context(lab(count, SLOTS, "process"))
        row = {"up_s": time.monotonic() - began_s}
        processes = agents()
        row["start_cpu_s"] = cpu_s(processes) / count
        row |= wait_until_quiet(processes, idle_s)
        loaded = [measure_load(processes, tasks) for _ in range(rounds)]
        print(f"rounds with {count} agents: {loaded}", file=sys.stderr)
        return row | {key: statistics.median(result[key] for result in loaded) for key in loaded[0]}


def wait_until_quiet(processes: list[psutil.Process], sample_s: float) -> Row:
    began_s = time.monotonic()
    while True:
        waited_s = time.monotonic() - began_s
        before_s = cpu_s(processes)
        time.sleep(sample_s)
        percent = 100 * (cpu_s(processes) - before_s) / sample_s / len(processes)
        if percent < QUIET_PERCENT or waited_s >= QUIET_TIMEOUT_S:
            return {"quiet_s": waited_s, "idle_percent": percent}


def measure_load(processes: list[psutil.Process], tasks: int) -> Row:
    done = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        before_s = cpu_s(processes)
        listing = pool.submit(slowest_list_s, done)
        try:
            array_s = run(job(["true"], array=f"0-{tasks - 1}"))
        finally:
            done.set()
        used_s = cpu_s(processes) - before_s
    return {
        "tasks_per_s": tasks / array_s,
        "agents_ms_per_task": 1000 * used_s / tasks,
        "jobs_s": listing.result(),
        "gang_s": run(job(["true"], gang={"nodes": len(processes)})),
    }


def run(request: dict[str, object]) -> float:
    """Run a job, and return the seconds from its submission until it has succeeded."""
    client = Client()
    began_s = time.monotonic()
    if (state := client.wait(client.submit(request))) != "succeeded":
        raise SystemExit(f"A job of the benchmark finished in the state {state}.")
    return time.monotonic() - began_s


def slowest_list_s(done: threading.Event) -> float:
    """Run `fofoca jobs` repeatedly until `done` is set, and return the longest duration."""
    durations: list[float] = []
    while not (done.wait(LIST_EVERY_S) and durations):
        began_s = time.monotonic()
        subprocess.run([command(), "jobs"], check=True, stdout=subprocess.DEVNULL)
        durations.append(time.monotonic() - began_s)
    return max(durations)


def cpu_s(processes: list[psutil.Process]) -> float:
    return float(sum(sum(process.cpu_times()[:2]) for process in processes))


def targets(row: Row) -> Iterator[Goal]:
    source = f"the target for {TARGET_AGENTS} agents"
    yield Goal("tasks per second", row["tasks_per_s"], 500, source, at_least=True)
    yield Goal("lab up, s", row["up_s"], 60, source)
    yield Goal("fofoca jobs under load, s", row["jobs_s"], 1, source)
    yield Goal("gang over all nodes, s", row["gang_s"], 5, source)


if __name__ == "__main__":
    main()
