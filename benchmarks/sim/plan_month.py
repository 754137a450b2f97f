"""Measure the run time of `fofoca sim plan` for one month of a synthetic site with 500 nodes and three node types.

    python -m benchmarks.sim.plan_month [--jobs 100000] [--days 30] [--keep DIRECTORY] [OPTIONS OF SIM PLAN]

The site is a larger version of the one in `site_week.py`. Its record comes from a replay with random holds, which the
planner is not told. Only the plan is timed.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path
from random import Random

from benchmarks.sim import site_week
from node.cli.sim.scenario_files import read_scenario
from sim.purchase.calibration import WaitModel
from sim.replay.fast_queue import JobCache
from sim.replay.workload import DAY_S

NODES = {"c[001-200]": "c[001-424]", "c[101-200]": "c[213-424]", "m[01-12]": "m[01-26]", "g[01-24]": "g[01-50]"}
LOAD = 1.8
"""The demand relative to the capacity of the site in `site_week.py`. It equals a load of 0.85 on 500 nodes."""
HELD_SHARE, MEAN_HOLD_S = 0.1, 3600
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


def measure(directory: Path, options: list[str]) -> str:
    """Run the command in a separate process, and return its recommendation and its resource usage."""
    output, usage = site_week.run_sim(directory, ["plan", *PLAN, *options])
    (directory / "plan.json").write_bytes(output)
    plan = json.loads(output)
    best = plan["recommendation"]
    return f"{plan['verdict']}  add {best['add']}  cost {best['cost']:.0f}  {usage}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--days", type=int, default=30)
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="Directory in which to keep the files.")
    options, others = parser.parse_known_args()
    with tempfile.TemporaryDirectory(prefix="fofoca-bench-") as scratch:
        directory = options.keep or Path(scratch)
        directory.mkdir(parents=True, exist_ok=True)
        write_site(directory, options.jobs, options.days)
        print(measure(directory, others))


if __name__ == "__main__":
    main()
