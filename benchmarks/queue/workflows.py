"""Measure the load that workflow tools put on a cluster, compared with Slurm.

    python benchmarks/queue/workflows.py [--jobs 1000] [--rounds 1] [--systems fofoca,slurm] [--json]
    python benchmarks/queue/workflows.py --snakemake PYTHON [--jobs 300]

The first form runs one `sbatch` command after another, each with a different script and its own output file. The second
runs a Snakemake workflow of short jobs. PYTHON must have the packages snakemake and
snakemake-executor-plugin-cluster-generic, and must be readable by all users and outside /tmp. That plugin is used
because Slurm runs without accounting here. The time ends when the last job has finished.

Each system has four nodes. Fofoca is highly available and has the settings of a new installation. Slurm is tuned for
short jobs, and has no containers. The CPU times include idle work during the run:

- `processes` covers the commands, the servers and the jobs.
- `machine` adds kernel threads, and is meaningful only on an otherwise idle machine.
- `agents` and `etcd` are parts of `processes`.

Requires root. Slurm requires slurm-wlm and munge.
"""

import argparse
import ctypes
import json
import os
import statistics
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

import psutil
import slurm
import steps
from goals import Goal, as_json, show
from lab import agents, host_cpu_s

NODES = 4
CPUS = 16
WARM_UP_JOBS = 20
SETTLE_S = 1.0
"""The time that the servers get to clean up after the last job."""
REAP_EVERY_S = 0.2
PR_SET_CHILD_SUBREAPER = 36
SBATCH_LOOP = """
cd "$(mktemp -d -p "$1")"
for number in $(seq "$2"); do
    printf '#!/bin/sh\\necho %s >>ran\\n' "$number" >job.sh
    sbatch -Q --mem=64M job.sh
done
while [ -n "$(squeue -h -o %i)" ]; do sleep 0.1; done
[ "$(sort -n ran)" = "$(seq "$2")" ]
"""
"""Submits $2 jobs below the directory $1, waits for them, and fails unless each script has run once."""
SNAKEMAKE = """
cd "$(mktemp -d -p "$1")"
cat >Snakefile <<END
rule all:
    input: expand("results/{number}", number=range($2))
rule write:
    output: "results/{number}"
    shell: "echo {wildcards.number} >{output}"
END
export XDG_CACHE_HOME="$PWD/cache"
"$3" -m snakemake --jobs 64 --scheduler greedy --executor cluster-generic \\
    --cluster-generic-submit-cmd 'sbatch --parsable --mem=400M' >log 2>&1 || { tail -n 30 log >&2; exit 1; }
[ "$(ls results | wc -l)" -eq "$2" ]
"""
"""Runs a workflow of $2 jobs below the directory $1 with the Python $3."""
Row = dict[str, float]


def main() -> None:
    options = parse_options()
    # Both systems detach processes, whose CPU time would otherwise go to the machine's init.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    rows = {}
    if "fofoca" in options.systems:
        with steps.fofoca_lab(NODES, CPUS) as (run, directory):
            rows["fofoca"] = measure(run, directory, options, agents())
    if "slurm" in options.systems:
        if reason := slurm.missing():
            print(f"skipping Slurm: {reason}", file=sys.stderr)
        else:
            with slurm.slurm(NODES, CPUS) as cluster:
                rows["slurm"] = measure(cluster.run, cluster.directory, options)
    report(rows, options)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, help="Number of jobs. The default is 1,000, or 300 with Snakemake.")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--systems", default="fofoca,slurm", choices=("fofoca,slurm", "fofoca", "slurm"))
    parser.add_argument("--snakemake", metavar="PYTHON", default="", help="Python interpreter with Snakemake.")
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    if options.jobs is None:
        options.jobs = 300 if options.snakemake else 1000
    return options


def measure(
    run: steps.Run, directory: Path, options: argparse.Namespace, agent_processes: Sequence[psutil.Process] = ()
) -> Row:
    run(["sh", "-ec", SBATCH_LOOP, "sh", str(directory), str(WARM_UP_JOBS)])
    script = SNAKEMAKE if options.snakemake else SBATCH_LOOP
    command = ["sh", "-ec", script, "sh", str(directory), str(options.jobs), options.snakemake]
    time.sleep(SETTLE_S)
    before = cpu_times_s(agent_processes)
    with ThreadPoolExecutor(1) as thread:
        rounds = thread.submit(steps.times_ms, run, options.rounds, command)
        while wait([rounds], REAP_EVERY_S).not_done:
            reap_detached()
    took_s = statistics.median(rounds.result()) / 1000
    time.sleep(SETTLE_S)
    row = {"seconds": took_s, "jobs_per_s": options.jobs / took_s}
    for part, after_s in cpu_times_s(agent_processes).items():
        row[f"{part}_cpu_ms_per_job"] = (after_s - before[part]) * 1000 / (options.jobs * options.rounds)
    return row


def reap_detached() -> None:
    """Reap the adopted processes that have exited. Slurm scans /proc for each job, so zombies would slow it down."""
    for child in psutil.Process().children():
        with suppress(ProcessLookupError, ChildProcessError):  # The measured command has just ended.
            if os.getsid(child.pid) != os.getsid(0):  # That command's exit code must reach its caller.
                os.waitpid(child.pid, os.WNOHANG)


def cpu_times_s(agent_processes: Sequence[psutil.Process]) -> Row:
    """Return the CPU time so far of this program's descendants, including those that have exited, and its parts."""
    reap_detached()
    reaped = os.times()
    totals = {"processes": reaped.children_user + reaped.children_system, "machine": host_cpu_s()}
    if agent_processes:
        totals |= {"agents": 0.0, "etcd": 0.0}
    for process in psutil.Process().children(recursive=True):
        try:
            times = process.cpu_times()
            part = "agents" if process in agent_processes else process.name()
        except psutil.NoSuchProcess:  # Its time has passed to its parent, which has already been counted.
            return cpu_times_s(agent_processes)
        totals["processes"] += times.user + times.system + times.children_user + times.children_system
        if part in totals:
            totals[part] += times.user + times.system
    return totals


def goals(rows: dict[str, Row]) -> list[Goal]:
    """Require Slurm's rate, with at most 1.5 times its CPU time."""
    if rows.keys() != {"fofoca", "slurm"}:
        return []
    ours = rows["fofoca"]
    theirs = rows["slurm"]
    return [
        Goal("jobs/s", ours["jobs_per_s"], theirs["jobs_per_s"], "Slurm's", at_least=True),
        Goal("CPU ms per job", ours["machine_cpu_ms_per_job"], 1.5 * theirs["machine_cpu_ms_per_job"], "1.5 x Slurm's"),
    ]


def report(rows: dict[str, Row], options: argparse.Namespace) -> None:
    checked_goals = [] if options.snakemake else goals(rows)
    if options.json:
        print(json.dumps({**rows, "goals": as_json(checked_goals)}))
        return
    for system, row in rows.items():
        print(f"{system:8}" + "   ".join(f"{metric} {value:.1f}" for metric, value in row.items()))
    show(checked_goals)


if __name__ == "__main__":
    main()
