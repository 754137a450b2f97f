"""Run the headline comparisons, print their figures, and redraw the chart of the manual's benchmark page.

    python benchmarks/headline.py [--hyperqueue PYTHON] [--chart FILE]

`make bench` runs this script. It takes about 20 minutes on two cores, and needs root and an otherwise idle machine.
A comparison is left out if the other system is not installed. The script then fails at the end, and does not replace
the manual's chart with an incomplete one.
"""

import argparse
import json
import os
import platform
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
from chart import Comparison, draw

HERE = Path(__file__).resolve().parent
CHART = HERE.parent / "docs/reference/benchmarks.svg"
THROUGHPUT = "queue/throughput.py --rounds 3 --kinds array,separate,reuse"
SBATCH_LOOP = "queue/workflows.py --rounds 3"
LATENCY = "queue/single.py --rounds 50"
GOSSIP = "gossip/compare.py --agents 60 --rounds 9"
"""A crash is detected at the next probe, so single rounds differ by a factor of ten."""
# The title, the keys of Fofoca's and the other system's figures, and the other system's name.
RATES = (
    ("Short array tasks as plain processes", "fofoca, process", "hyperqueue", "HyperQueue"),
    ("Plain processes, against only starting them", "fofoca, process", "posix_spawn limit", "posix_spawn"),
    ("Short array tasks in one container each", "fofoca, lxc", "raw lxc-execute", "lxc-execute"),
    ("Separate jobs in one container each", "fofoca, lxc, separate jobs", "raw lxc-execute", "lxc-execute"),
    ("Elements of sbatch --array", "fofoca, sbatch", "slurm", "Slurm"),
)
LATENCIES = (
    ("Submission to a running process", "fofoca, process", "srun", "srun"),
    ("Submission to a running container", "fofoca, lxc", "raw lxc-execute", "lxc-execute"),
)
GOSSIP_TIMES = (
    ("60 agents detect an agent crash", "agent crash"),
    ("60 agents detect a host failure", "host failure"),
    ("60 agents receive a changed tag", "tag"),
)
COMPARISON_COUNT = len((*RATES, SBATCH_LOOP, *LATENCIES, *GOSSIP_TIMES))


def run(command: str, *more: str) -> dict[str, Any]:
    """Run a benchmark script and return its results."""
    script, *arguments = command.split()
    print(f"running {command}", file=sys.stderr, flush=True)
    words = [sys.executable, str(HERE / script), *arguments, *more, "--json"]
    done = subprocess.run(words, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{command} failed with exit code {done.returncode}.")
    results: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    # The benchmark page also has figures that the chart omits.
    print(json.dumps(results, indent=1), file=sys.stderr, flush=True)
    return results


def comparisons(hyperqueue: str | None) -> Iterator[Comparison]:
    rates = run(THROUGHPUT, *(["--hyperqueue", hyperqueue] if hyperqueue else []))
    for title, ours, theirs, rival in RATES:
        if (figure := rates.get(f"{theirs}: jobs_per_s")) is not None:
            yield Comparison(title, rates[f"{ours}: jobs_per_s"], rival, figure, "tasks/s", True)
    loop = run(SBATCH_LOOP)
    if "slurm" in loop:
        our_rate = loop["fofoca"]["jobs_per_s"]
        yield Comparison("Separate sbatch commands", our_rate, "Slurm", loop["slurm"]["jobs_per_s"], "tasks/s", True)
    times = run(LATENCY)
    for title, ours, theirs, rival in LATENCIES:
        if theirs in times:
            yield Comparison(title, times[ours]["p50_ms"], rival, times[theirs]["p50_ms"], "ms", False)
    gossip = run(GOSSIP)
    for title, key in GOSSIP_TIMES if "serf" in gossip else ():
        yield Comparison(title, gossip["fofoca"][key], "Serf", gossip["serf"][key], "s", False)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hyperqueue", metavar="PYTHON", help="Python interpreter with the hyperqueue package.")
    parser.add_argument("--chart", type=Path, help="Write the chart to this file, even if it is incomplete.")
    options = parser.parse_args()
    memory_gib = psutil.virtual_memory().total / 2**30
    hardware = f"{os.cpu_count()} {platform.machine()} cores, {memory_gib:.0f} GiB of memory"
    print(f"{hardware}, load average {os.getloadavg()[0]:.1f}", flush=True)
    began_s = time.monotonic()
    measured = []
    for comparison in comparisons(options.hyperqueue):
        print(f"{comparison.title:48}{comparison.ratio:6.2f} x   {comparison.figures}", flush=True)
        measured.append(comparison)
    if not options.chart and len(measured) < COMPARISON_COUNT:
        raise SystemExit("The chart was not redrawn, because it needs HyperQueue, Slurm and Serf. Use --chart FILE.")
    chart = options.chart or CHART
    chart.write_text(draw(measured, hardware))
    print(f"wrote {chart} after {time.monotonic() - began_s:.0f} s")


if __name__ == "__main__":
    main()
