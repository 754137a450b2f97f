"""Break down the time of a short task by program, in milliseconds.

    python benchmarks/queue/shares.py [--jobs 1000] [--kinds sbatch,lxc,raw,site]

The kinds sbatch, lxc and raw profile the arrays of `throughput.py`: `sbatch --array`, one container per task, and raw
`lxc-execute`. `perf` (from linux-perf) samples every core 2,000 times per second. Processes that this script started
are grouped by program name, and kernel threads are grouped as `kernel`.

The kind site measures the cold start of a new site, as in gateway/compare.py. It shows the time from the request to the
start of each program, and then to the response.

Requires root.
"""

import argparse
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import psutil
import steps
import throughput
from lab import agents, lab

sys.path.insert(0, str(Path(__file__).parents[1] / "gateway"))
from compare import run_client

SAMPLE_MS = 0.5
SMALL_MS = 0.05
KERNEL_THREADS = 2
"""The PID of the parent of all kernel threads."""
LINE = re.compile(r"\s*(.+?)\s+(-?\d+)\s+(?!0\.0+:)([\d.]+):\s*(?:PERF_RECORD_(\w+)(?:\((\d+):\d+\):\((\d+):)?)?")
"""Matches a line of `perf script`: program, PID, time, and the event unless it is a sample.

Preexisting processes have time 0.
"""
SITES = 20
SITE_PROGRAMS = ("supervise", "lxc-execute", "sh")
"""The programs in start order. The last is the application."""


class PerfEvent(NamedTuple):
    """A CPU sample of a program or, if `starts` is set, its start. `at_s` is on the monotonic clock."""

    program: str
    at_s: float
    starts: bool


@contextmanager
def recorded(roots: list[psutil.Process]) -> Iterator[list[PerfEvent]]:
    """Profile the given processes, their descendants and the kernel.

    The yielded list is filled when the block exits.
    """
    ours = {process.pid for root in roots for process in (root, *root.children(recursive=True))}
    kernel = {KERNEL_THREADS, *(child.pid for child in psutil.Process(KERNEL_THREADS).children())}
    named = {root.pid: "agents" for root in roots if root.pid != os.getpid()}
    events: list[PerfEvent] = []
    with tempfile.TemporaryDirectory(prefix="fofoca-bench.") as directory:
        data = str(Path(directory) / "perf.data")
        period_ns = str(int(SAMPLE_MS * 1e6))
        record = ["perf", "record", "-q", "-a", "-k", "monotonic", "-e", "cpu-clock", "-c", period_ns, "-o", data]
        with subprocess.Popen(record) as perf:
            try:
                time.sleep(1.0)
                yield events
            finally:
                perf.send_signal(signal.SIGINT)
        script = ["perf", "script", "-i", data, "--show-task-events", "-F", "comm,pid,time"]
        lines = subprocess.run(script, capture_output=True, text=True, errors="replace", check=True).stdout
    for line in filter(None, map(LINE.match, lines.splitlines())):
        program, pid, at_s, event, child, parent = line[1], int(line[2]), float(line[3]), *line.groups()[3:]
        if event == "FORK" and child != parent:
            for family in (ours, kernel):
                (family.add if int(parent) in family else family.discard)(int(child))
        elif event in (None, "COMM") and pid != perf.pid and (pid in ours or pid in kernel):
            events.append(PerfEvent("kernel" if pid in kernel else named.get(pid, program), at_s, event == "COMM"))


@contextmanager
def profiled(title: str, tasks: int, roots: list[psutil.Process]) -> Iterator[None]:
    """Profile the block and print each program's CPU time per task."""
    with recorded(roots) as events:
        begin_s = time.monotonic()
        yield
        end_s = time.monotonic()
    samples = Counter(event.program for event in events if not event.starts and begin_s <= event.at_s <= end_s)
    shares = {program: count * SAMPLE_MS / tasks for program, count in samples.most_common()}
    rest_ms = (end_s - begin_s) * 1000 * len(os.sched_getaffinity(0)) / tasks - sum(shares.values())
    show(f"{title}, {tasks / (end_s - begin_s):.0f} per second", shares)
    print(f"  {'(idle, or others)':34}{rest_ms:6.2f}")


def show(title: str, shares: dict[str, float]) -> None:
    print(f"{title}: {sum(shares.values()):.2f} ms each")
    for name, ms in shares.items():
        if ms >= SMALL_MS:
            print(f"  {name:34}{ms:6.2f}")


def elements(jobs: int) -> None:
    with steps.fofoca_lab(throughput.SBATCH_NODES, throughput.CPUS) as (run, directory):
        sbatch = throughput.empty_array_command(directory, jobs)
        run(sbatch)
        with profiled("sbatch --array", jobs, [*agents(), psutil.Process()]):
            run(sbatch)


def own_containers(jobs: int) -> None:
    with lab(throughput.NODES, throughput.CPUS, "lxc") as client:
        throughput.run_array(client, 64, throughput.CONTAINER)
        with profiled("each in its own container", jobs, agents()):
            throughput.run_array(client, jobs, throughput.CONTAINER)


def sites() -> None:
    with lab(3, 4, "lxc"):
        run_client("cold", 2)  # Distribute the image to the nodes.
        with recorded(agents()) as events:
            spans = run_client("cold-spans", SITES)
    rounds = []
    for begin_s, end_s in spans:
        started = (event for event in events if event.starts and begin_s <= event.at_s <= end_s)
        start_times = [
            next(event.at_s for event in started if event.program.startswith(name)) for name in SITE_PROGRAMS
        ]
        rounds.append(
            [1000 * (to - since) for since, to in zip([begin_s, *start_times], [*start_times, end_s], strict=True)]
        )
    names = [f"until {name}" for name in (*SITE_PROGRAMS, "the response")]
    show("cold start of a new site", dict(zip(names, map(statistics.median, zip(*rounds, strict=True)), strict=True)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=1000)
    parser.add_argument("--kinds", default="sbatch,lxc,raw,site")
    options = parser.parse_args()
    kinds = options.kinds.split(",")
    if "sbatch" in kinds:
        elements(options.jobs)
    if "lxc" in kinds:
        own_containers(min(options.jobs, throughput.RAW_COUNT))
    if "raw" in kinds:
        throughput.raw_lxc(1, lambda: profiled("raw lxc-execute", throughput.RAW_COUNT, [psutil.Process()]))
    if "site" in kinds:
        sites()


if __name__ == "__main__":
    main()
