"""Compare a queue shared by five homes with a central EASY planner, on KTH-SP2 with 100 single-processor nodes.

    python benchmarks/queue/many_homes.py [--json] [--rows NAME,...] [--jobs 3000 | --whole] [--at-once 2]

The baseline is `sim.replay`, which has a perfect view, sends no messages and reproduces the published slowdown of
92.5765. Fofoca runs 100 real schedulers with 1 ms of latency and a gossip delay of one second.

The rows replay the trace at its original speed and 100 and 1000 times faster, which makes the gossip delay significant.
Further rows lose 5 % of all messages, or kill the leader's agent every 100 jobs. A killed agent is detected after one
second and restarts after six.

Times are printed in trace time. A wide job requests at least 32 processors. The output shows the mean wait of wide
jobs, and how many of them waited more than 10 % and more than ten minutes longer. The absolute threshold excludes jobs
with very short waits.

A row takes about one CPU minute for 3,000 jobs and ten for the whole trace. `--at-once` rows run in parallel. See
benchmarks/traces.py for where to put the trace.
"""

import argparse
import json
import platform
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from goals import Goal, as_json, show

from benchmarks.traces import KTH, require_trace
from sim.agents.many_homes import ManyHomes, ManyHomesConfig
from sim.replay.jobs import replay_jobs
from sim.replay.workload import Workload
from sim.results.measures import bounded_slowdown
from sim.traces.swf import read_swf

ROOT = Path(__file__).parents[2]
WIDE = 32
LONGER = 1.1
LONGER_S = 600.0
ROWS = {
    "/ 1": ManyHomesConfig(),
    "/ 100": ManyHomesConfig(faster=100),
    "/ 1000": ManyHomesConfig(faster=1000),
    "/ 100, 5 % lost": ManyHomesConfig(faster=100, loss=0.05),
    "/ 1000, 5 % lost": ManyHomesConfig(faster=1000, loss=0.05),
    "/ 100, leader killed": ManyHomesConfig(faster=100, kill_every=100),
    "/ 1000, leader killed": ManyHomesConfig(faster=1000, kill_every=100),
}

Row = dict[str, Any]


def workload(jobs: int) -> Workload:
    """Return the first jobs of the trace, shifted to start at time 0."""
    work = read_swf(KTH, processors=100, strong=True).workload
    for column in ("ids", "submit_s", "run_s", "estimate_s", "needs", "users"):
        setattr(work, column, getattr(work, column)[:jobs])
    first_s = work.submit_s[0]
    work.submit_s = [submit_s - first_s for submit_s in work.submit_s]
    return work


def figures(work: Workload, waits_s: Sequence[float]) -> Row:
    """Return the mean bounded slowdown (with a 10 s bound) and the mean waits, in trace seconds."""
    wide = [wait_s for job, wait_s in enumerate(waits_s) if work.needs[job] >= WIDE]
    return {
        "slowdown": sum(bounded_slowdown(max(0.0, w), work.run_s[j]) for j, w in enumerate(waits_s)) / len(waits_s),
        "wait_s": sum(waits_s) / len(waits_s),
        "wide_wait_s": sum(wide) / max(1, len(wide)),
    }


def waits(work: Workload, starts_s: Sequence[float | None], faster: float) -> list[float]:
    """Return each job's wait in trace seconds."""
    missing = [job for job, start_s in enumerate(starts_s) if start_s is None]
    assert not missing, f"{len(missing)} jobs never started, the first is {missing[0]}"
    started = [start_s * faster for start_s in starts_s if start_s is not None]
    return [start_s - work.submit_s[job] for job, start_s in enumerate(started)]


def central_waits(work: Workload) -> list[float]:
    """Return each job's wait under the central planner."""
    return waits(work, replay_jobs(work, 100, "easy").starts_s, 1)


def run_row(name: str, jobs: int) -> Row:
    """Replay one row and compare it with the central planner."""
    work = workload(jobs)
    setting = ROWS[name]
    baseline_waits = central_waits(work)
    central = figures(work, baseline_waits)
    began = time.process_time()
    result = ManyHomes(work, setting)
    result.run()
    waits_s = waits(work, result.starts_s, setting.faster)
    ours = figures(work, waits_s)
    longer = [
        job
        for job, (ours_s, theirs_s) in enumerate(zip(waits_s, baseline_waits, strict=True))
        if work.needs[job] >= WIDE and ours_s > LONGER * theirs_s and ours_s > theirs_s + LONGER_S
    ]
    return {
        "name": name,
        **{key: round(value, 4) for key, value in ours.items()},
        "slowdown_percent": round(100 * (ours["slowdown"] / central["slowdown"] - 1), 2),
        "wide_wait_percent": round(100 * (ours["wide_wait_s"] / central["wide_wait_s"] - 1), 2),
        "wide_longer": len(longer),
        "messages_per_task": round(result.figures["messages"] / max(1, result.figures["containers"]), 1),
        "cpu_s": round(time.process_time() - began, 1),
    }


def goals(rows: Sequence[Row]) -> list[Goal]:
    """Require a slowdown within 1 % of the central planner's, or within 3 % if messages are lost or leaders are
    killed.
    """
    goals = []
    for row in rows:
        bound = 3.0 if ROWS[row["name"]].loss or ROWS[row["name"]].kill_every else 1.0
        goals.append(Goal(f"{row['name']}: slowdown, % more", row["slowdown_percent"], bound, "central EASY"))
        goals.append(Goal(f"{row['name']}: wide jobs' mean wait, % more", row["wide_wait_percent"], 10, "central EASY"))
    return goals


def main() -> None:
    """Print a table, or one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--rows", default=",".join(ROWS).replace(", ", "; "), help="Comma-separated rows to run.")
    parser.add_argument("--jobs", type=int, default=3000, help="Number of jobs to replay.")
    parser.add_argument("--whole", action="store_true", help="Replay the whole trace.")
    parser.add_argument("--at-once", type=int, default=2, help="Number of rows to run in parallel.")
    options = parser.parse_args()
    require_trace(KTH)
    jobs = 1_000_000 if options.whole else options.jobs
    work = workload(jobs)
    central = {"name": "central", **{key: round(v, 4) for key, v in figures(work, central_waits(work)).items()}}
    wanted = [name.strip().replace("; ", ", ") for name in options.rows.split(",")]
    with ProcessPoolExecutor(options.at_once) as pool:
        rows = list(pool.map(run_row, wanted, [jobs] * len(wanted)))
    if options.json:
        document = {"jobs": len(work), "python": platform.python_version(), "rows": [central, *rows]}
        print(json.dumps({**document, "goals": as_json(goals(rows))}))
    else:
        table(len(work), [central, *rows])
        show(goals(rows))


def table(jobs: int, rows: Sequence[Row]) -> None:
    print(f"{jobs} jobs of {KTH.name}, EASY, Python {platform.python_version()}, {platform.machine()}")
    print(
        f"{'':24}{'slowdown':>10}{'':>9}{'wait s':>9}{'wide wait s':>13}{'':>9}{'longer':>8}{'messages/task':>15}"
        f"{'CPU s':>8}"
    )
    for row in rows:
        slower, wider = (
            f"{row[key]:+.2f} %" if key in row else "" for key in ("slowdown_percent", "wide_wait_percent")
        )
        print(
            f"{row['name']:24}{row['slowdown']:10.4f}{slower:>9}{row['wait_s']:9.0f}{row['wide_wait_s']:13.0f}"
            f"{wider:>9}{row.get('wide_longer', ''):>8}{row.get('messages_per_task', ''):>15}{row.get('cpu_s', ''):>8}"
        )


if __name__ == "__main__":
    main()
