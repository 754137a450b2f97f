"""Measure the time and memory of `fofoca sim plan` for 26 weeks of a site with 500 nodes and three node types.

    python -m benchmarks.sim.plan_half_year [--jobs 500000] [--days 182] [--keep DIRECTORY] [OPTIONS OF SIM PLAN]

The site is a larger version of the one in `site_week.py`. Its record comes from a replay with random holds, which the
planner is not told. Only the plan is measured. Its memory is the highest sum of the proportional set sizes of its
processes, so that a shared page counts once.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from random import Random

import psutil

from benchmarks.sim import site_week
from fofoca_cli.sim.scenario_files import read_scenario
from sim.purchase.calibration import WaitModel
from sim.replay.fast_queue import JobCache
from sim.replay.workload import DAY_S

NODES = {"c[001-200]": "c[001-424]", "c[101-200]": "c[213-424]", "m[01-12]": "m[01-26]", "g[01-24]": "g[01-50]"}
LOAD = 1.8
"""The demand relative to the capacity of the site in `site_week.py`. It equals a load of 0.85 on 500 nodes."""
HELD_SHARE = 0.1
MEAN_HOLD_S = 3600
SAMPLE_S = 1.0
PLAN = (
    "dump", "--slurm-conf", "slurm.conf", "--assoc", "assoc", "--growth", "30%", "--target", "p95_wait<2h",
    "--node-type", "cpu:cpu=64,memory=256G,price=9000", "--node-type", "fat:cpu=96,memory=1536G,price=25000",
    "--node-type", "gpu:cpu=48,memory=384G,gpus=4,price=60000", "--report", "plan.html", "--json",
)  # fmt: skip


def write_site(directory: Path, jobs: int, days: int) -> None:
    """Write the files slurm.conf, assoc and dump."""
    conf = site_week.CONF
    for fewer, more in NODES.items():
        conf = conf.replace(fewer, more)
    site_week.write_site(directory, jobs, LOAD, days * DAY_S, conf)
    assoc = directory / "assoc"
    assoc.write_text(assoc.read_text().replace("cpu=6000", "cpu=12000").replace("||200", "||400"))
    record_starts(directory)


def record_starts(directory: Path) -> None:
    """Replace the dump's start times with a schedule that fits the site's nodes and limits."""
    dump = directory / "dump"
    scenario = read_scenario(str(dump), slurm_conf=str(directory / "slurm.conf"), assoc=str(directory / "assoc"))
    rng = Random(1)
    holds_s = [round(rng.expovariate(1 / MEAN_HOLD_S)) if rng.random() < HELD_SHARE else 0 for _ in range(10_000)]
    starts_s = WaitModel(delays_s=holds_s).starts(scenario._replace(fast=JobCache()))
    starts_by_id = dict(zip(scenario.source.workload.ids, starts_s, strict=True))
    header, *rows = (line.split("|") for line in dump.read_text().splitlines())
    column = header.index("Start")
    for row in rows:
        row[column] = str(round(scenario.source.begin_unix_s + starts_by_id[int(row[0])]))
    dump.write_text("".join("|".join(row) + "\n" for row in (header, *rows)))


def total_memory_bytes(parent: psutil.Process) -> int:
    total = 0
    for process in (parent, *parent.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):  # The workers exit after each batch of replays.
            total += process.memory_full_info().pss
    return total


def measure(directory: Path, options: list[str]) -> str:
    """Run the command in a separate process, and return its recommendation and its resource usage."""
    result = directory / "plan.json"
    command = [sys.executable, "-m", "fofoca_cli", "sim", "plan", *PLAN, *options]
    began = time.perf_counter()
    peak_bytes = 0
    with result.open("wb") as out, subprocess.Popen(command, cwd=directory, stdout=out) as process:
        while process.returncode is None:
            peak_bytes = max(peak_bytes, total_memory_bytes(psutil.Process(process.pid)))
            with suppress(subprocess.TimeoutExpired):
                process.wait(SAMPLE_S)
    wall_s = time.perf_counter() - began
    cpu_s = os.times().children_user + os.times().children_system
    if not result.stat().st_size:
        sys.exit(f"The plan failed with exit code {process.returncode}.")
    plan = json.loads(result.read_text())
    best = plan["recommendation"]
    return (
        f"{plan['verdict']}  add {best['add']}  cost {best['cost']:.0f}  wall_s {wall_s:.0f}  cpu_s {cpu_s:.0f}  "
        f"peak_mib {peak_bytes >> 20}  cores {len(os.sched_getaffinity(0))}  load {os.getloadavg()[0]:.1f}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=500_000)
    parser.add_argument("--days", type=int, default=182)
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="Directory in which to keep the files.")
    options, others = parser.parse_known_args()
    with tempfile.TemporaryDirectory(prefix="fofoca-bench-") as scratch:
        directory = options.keep or Path(scratch)
        directory.mkdir(parents=True, exist_ok=True)
        write_site(directory, options.jobs, options.days)
        print(measure(directory, others))


if __name__ == "__main__":
    main()
