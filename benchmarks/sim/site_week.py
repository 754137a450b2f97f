"""Measure the run time of `fofoca sim site` for a busy week of a synthetic site, with all scenarios.

    python -m benchmarks.sim.site_week [--jobs 25000] [--load 1.0] [--keep FOLDER]

The site has 236 nodes of three types in five partitions, and 150 users in 12 accounts with limits. Memory and GPUs
affect placement. A few users submit most jobs, partly in arrays and mostly during the day. `--load` is the ratio of
demand to capacity.

`waits` in the output is a digest of all results. A pure optimization must not change it.
"""

import argparse
import hashlib
import json
import math
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import NamedTuple

from sim.replay.workload import DAY_S, ROUND_ESTIMATES_S

CONF = """\
ClusterName=week
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
PriorityType=priority/multifactor
PriorityWeightFairshare=10000
PriorityWeightAge=1000
NodeName=c[001-200] CPUs=64 RealMemory=256000
NodeName=m[01-12] CPUs=96 RealMemory=1500000
NodeName=g[01-24] CPUs=48 RealMemory=384000 Gres=gpu:4
PartitionName=batch Nodes=c[001-200] Default=YES MaxTime=3-00:00:00
PartitionName=short Nodes=c[001-200],m[01-12] MaxTime=04:00:00 PriorityTier=2
PartitionName=long Nodes=c[101-200] MaxTime=7-00:00:00
PartitionName=bigmem Nodes=m[01-12] MaxTime=3-00:00:00
PartitionName=gpu Nodes=g[01-24] MaxTime=3-00:00:00
"""
USERS = 150
ACCOUNTS = 12
WEEK_S = 7 * DAY_S
MONDAY_UNIX_S = 1_793_577_600
PROCESSORS = {"batch": 8000, "short": 1800, "long": 3000, "bigmem": 1000, "gpu": 900}
"""The mean number of processors that each partition's jobs demand at a load of 1."""
JOBS = {"batch": 50, "short": 28, "long": 4, "bigmem": 5, "gpu": 13}
LONGEST_S = {"batch": 3 * DAY_S, "short": 4 * 3600, "long": 7 * DAY_S, "bigmem": 3 * DAY_S, "gpu": 3 * DAY_S}


class SyntheticJob(NamedTuple):
    submit_s: int
    user: int
    partition: str
    run_s: float
    cpus: int
    nodes: int
    memory_mib: int
    gpus: int


def _size(rng: Random, partition: str) -> tuple[int, int, int, int]:
    """Draw a job's processors, nodes, memory and GPUs."""
    if partition == "gpu":
        gpus = rng.choice((1, 1, 1, 2, 4))
        return gpus * rng.choice((4, 8, 12)), 1, gpus * rng.choice((16_000, 32_000, 64_000)), gpus
    if partition == "bigmem":
        return rng.choice((4, 16, 24, 48)), 1, rng.choice((100, 200, 300, 500)) * 1000, 0
    if rng.random() < 0.12:
        nodes = rng.choice((2, 2, 2, 4, 4, 8, 16, 32))
        return 64 * nodes, nodes, nodes * rng.choice((64_000, 128_000, 240_000)), 0
    cpus = rng.choice((1, 1, 1, 2, 4, 4, 8, 8, 12, 16, 20, 32, 64))
    return cpus, 1, cpus * rng.choice((500, 1000, 2000, 3000, 4000)), 0


def _generate_jobs(rng: Random, span_s: int) -> Iterator[SyntheticJob]:
    while True:
        submit_s = rng.randrange(span_s)
        if rng.random() > 0.6 - 0.4 * math.cos(2 * math.pi * (submit_s / DAY_S - 0.1)):
            continue
        user = int(USERS * rng.random() ** 3)
        (partition,) = rng.choices(list(JOBS), list(JOBS.values()))
        size = _size(rng, partition)
        typical_s = rng.lognormvariate(7.5, 1.6)
        elements = rng.choice((5, 10, 20, 100)) if size[1] == 1 and rng.random() < 0.05 else 1
        for _ in range(elements):
            yield SyntheticJob(submit_s, user, partition, typical_s * rng.uniform(0.7, 1.3), *size)


def write_site(directory: Path, count: int, load: float, span_s: int = WEEK_S, conf: str = CONF) -> None:
    """Write the files slurm.conf, assoc and dump. In the dump, every job starts immediately."""
    rng = Random(1)
    jobs = sorted(job for job, _ in zip(_generate_jobs(rng, span_s), range(count), strict=False))
    stretch = {
        name: load * processors * span_s / sum(job.run_s * job.cpus for job in jobs if job.partition == name)
        for name, processors in PROCESSORS.items()
        if any(job.partition == name for job in jobs)
    }
    lines = ["JobIDRaw|User|Account|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocCPUS|AllocTRES"]
    for number, job in enumerate(jobs, 1000):
        longest_s = LONGEST_S[job.partition]
        run_s = min(longest_s, math.ceil(job.run_s * stretch[job.partition]))
        limit_s = min(
            longest_s, next((estimate_s for estimate_s in ROUND_ESTIMATES_S if estimate_s > 2 * run_s), longest_s)
        )
        tres = f"cpu={job.cpus},{f'gres/gpu={job.gpus},' * bool(job.gpus)}mem={job.memory_mib}M,node={job.nodes}"
        owner = f"u{job.user}|a{job.user % ACCOUNTS}"
        unix_s = MONDAY_UNIX_S + job.submit_s
        lines.append(f"{number}|{owner}|{job.partition}|{unix_s}|{unix_s}|{run_s}|{limit_s // 60}|{job.cpus}|{tres}")
    associations = ["Cluster|Account|User|Share|GrpTRES|MaxJobs"]
    associations += [f"week|a{account}||{1 + account % 3}|cpu=6000|" for account in range(ACCOUNTS)]
    associations += [f"week|a{user % ACCOUNTS}|u{user}|1||200" for user in range(USERS)]
    (directory / "slurm.conf").write_text(conf)
    (directory / "assoc").write_text("\n".join(associations) + "\n")
    (directory / "dump").write_text("\n".join(lines) + "\n")


def run_sim(directory: Path, words: list[str]) -> tuple[bytes, str]:
    """Run `fofoca sim` in a separate process, and return its output and a summary of its resource usage."""
    began = time.perf_counter()
    command = [sys.executable, "-m", "fofoca_cli", "sim", *words]
    done = subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, check=False)
    is_plan_without_purchase = done.returncode == 2 and done.stdout
    if not is_plan_without_purchase:
        done.check_returncode()
    wall_s = time.perf_counter() - began
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return done.stdout, (
        f"wall_s {wall_s:.0f}  cpu_s {used.ru_utime + used.ru_stime:.0f}  "
        f"cores {len(os.sched_getaffinity(0))}  load {os.getloadavg()[0]:.1f}"
    )


def measure(directory: Path) -> str:
    """Run the command in a separate process, and return a summary of its resource usage."""
    words = ["site", "slurm.conf", "--assoc", "assoc", "--sacct", "dump", "--report", "week.html", "--json"]
    output, usage = run_sim(directory, words)
    waits = json.loads(output)["waits"]
    digest = hashlib.sha256(json.dumps(waits, sort_keys=True).encode()).hexdigest()[:12]
    return f"replays {len(waits) - 1}  {usage}  waits {digest}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=25_000)
    parser.add_argument("--load", type=float, default=1.0)
    parser.add_argument(
        "--keep", type=Path, metavar="FOLDER", help="Directory in which to keep the site's files and report."
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="fofoca-bench-") as scratch:
        directory = options.keep or Path(scratch)
        directory.mkdir(parents=True, exist_ok=True)
        write_site(directory, options.jobs, options.load)
        print(measure(directory))


if __name__ == "__main__":
    main()
