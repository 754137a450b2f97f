"""Measure the throughput of an array of short jobs on eight nodes, compared with Slurm, HyperQueue and raw LXC.

    python benchmarks/queue/throughput.py [--jobs 1000] [--rounds 3] [--runtimes process,lxc,sbatch]
                                          [--hyperqueue PYTHON] [--json]

Every job runs /bin/true on one processor, and each node has 16. The time is measured from submission until the last job
finishes.

- Fofoca receives one array through the API of the first of eight agents, each with a ledger on disk. The array is
  durable before the response. Containers are also measured with --reuse.
- Slurm is tuned for short jobs. It is compared with Fofoca's `sbatch --array` of an empty script, run by an
  unprivileged account on four nodes with LXC.
- HyperQueue runs its server and eight workers in the given Python, which must have its package. It has no journal, so a
  crash loses its queue.
- Raw LXC runs `lxc-execute` eight at a time, with the configuration that Fofoca's runtime writes (overlay, limits,
  seccomp, no network). Everything else is prepared beforehand.

The systems run one after the other. The output shows the median rate, the machine's load average, and the total CPU
time per job, which does not depend on background load. Systems that are not installed are skipped with a message.
Requires root. Slurm requires slurm-wlm and munge.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path

import slurm
import steps
import trio
from goals import Goal, as_json, show
from lab import Client, agents_cpu_s, job, lab

from node.base.host.cgroups import remove_tree
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import ContainerSpec
from node.containers.runtime.supervisor import build

sys.path.append(str(Path(__file__).parents[1] / "runtime"))
from start_overhead import make_image, raw_lxc_runtime, spec

NODES, SBATCH_NODES, CPUS = 8, 4, 16
AT_ONCE = 8
CONTAINER: dict[str, object] = {"image": "busybox", "network": "none"}
RAW_COUNT = 320
"""The number of jobs in runs where each job has its own container."""
HYPERQUEUE = """
import os, resource, sys, tempfile, time
os.environ["TQDM_DISABLE"] = "1"
from hyperqueue import Job, LocalCluster
from hyperqueue.cluster import WorkerConfig
jobs, rounds, nodes, cpus = map(int, sys.argv[1:])
os.chdir(tempfile.mkdtemp(dir=sys.path[0] or None))
def cpu_s():
    return sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
def work(count):
    job = Job()
    for _ in range(count):
        job.program(["/bin/true"])
    return job
with LocalCluster() as cluster:
    for _ in range(nodes):
        cluster.start_worker(WorkerConfig(cores=cpus))
    client = cluster.client()
    client.wait_for_jobs([client.submit(work(10))])
    for _ in range(rounds):
        array = work(jobs)
        begin, before_s = time.monotonic(), cpu_s()
        client.wait_for_jobs([client.submit(array)])
        print("took", time.monotonic() - begin, cpu_s() - before_s, flush=True)
"""

Row = dict[str, float]
Watched = Callable[[], AbstractContextManager[None]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--runtimes", default="process,lxc,sbatch")
    parser.add_argument("--hyperqueue", metavar="PYTHON", help="Python interpreter with the hyperqueue package.")
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    rows: dict[str, Row] = {}
    runtimes = options.runtimes.split(",")
    for runtime in runtimes:
        measure = measure_sbatch if runtime == "sbatch" else partial(ours, runtime)
        rows |= measure(options.jobs, options.rounds)
    if "sbatch" in runtimes:
        if reason := slurm.missing():
            print(f"skipping Slurm: {reason}", file=sys.stderr)
        else:
            with slurm.slurm(SBATCH_NODES, CPUS) as slurm_cluster:
                rows["slurm"] = summary(
                    [options.jobs / slurm_cluster.array(options.jobs) for _ in range(options.rounds)]
                )
    if options.hyperqueue:
        rows["hyperqueue"] = hyperqueue(options.hyperqueue, options.jobs, options.rounds)
    if "lxc" in runtimes:
        rows["raw lxc-execute"] = raw_lxc(options.rounds)
    report(rows, options.jobs, options.json)


def summary(rates: list[float]) -> Row:
    return {"jobs_per_s": statistics.median(rates), "slowest": min(rates), "fastest": max(rates)}


def ours(runtime: str, jobs: int, rounds: int) -> dict[str, Row]:
    """Measure Fofoca with one runtime. With LXC, also measure container reuse."""
    kinds: dict[str, dict[str, object]] = {f"fofoca, {runtime}": {}}
    if runtime == "lxc":
        kinds = {"fofoca, lxc": CONTAINER, "fofoca, lxc, --reuse": {**CONTAINER, "reuse": True}}
    figures = {}
    with lab(NODES, CPUS, runtime) as client:
        for name, fields in kinds.items():
            run_array(client, 64, fields)  # Warm up images and connections.
            count = min(jobs, RAW_COUNT) if fields == CONTAINER else jobs
            cpu_s, all_s = agents_cpu_s(), agents_cpu_s(with_children=True)
            rates = [run_array(client, count, fields) for _ in range(rounds)]
            time.sleep(1.0)  # Include the cleanup after the last jobs.
            figures[name] = {
                **summary(rates),
                "agents_cpu_ms_per_job": (agents_cpu_s() - cpu_s) * 1000 / (count * rounds),
                "cpu_ms_per_job": (agents_cpu_s(with_children=True) - all_s) * 1000 / (count * rounds),
            }
    return figures


def measure_sbatch(jobs: int, rounds: int) -> dict[str, Row]:
    with steps.fofoca_lab(SBATCH_NODES, CPUS) as (run, directory):
        sbatch = empty_array_command(directory, jobs)
        return {"fofoca, sbatch": summary([jobs * 1000 / took_ms for took_ms in steps.times_ms(run, rounds, sbatch)])}


def empty_array_command(directory: Path, jobs: int) -> list[str]:
    """Write an empty batch script, and return the command that submits it as an array and waits."""
    # Below 30M, an element's memory limit exceeds its request, which prevents it from running in a range.
    (directory / "nothing.sh").write_text("#!/bin/sh\nexit 0\n")
    return ["sbatch", "-Q", "--wait", f"--array=1-{jobs}", "-o", "/dev/null", "--mem=64M", "nothing.sh"]


def run_array(client: Client, jobs: int, fields: dict[str, object]) -> float:
    """Run an array and return jobs per second."""
    body = job(["/bin/true"], array=f"0-{jobs - 1}", **fields)
    begin = time.monotonic()
    state = client.wait(client.submit(body))
    assert state == "succeeded", state
    return jobs / (time.monotonic() - begin)


def hyperqueue(python: str, jobs: int, rounds: int) -> Row:
    with tempfile.TemporaryDirectory(prefix="fofoca-bench.") as directory:
        script = Path(directory) / "rival.py"
        script.write_text(HYPERQUEUE)
        arguments = [str(number) for number in (jobs, rounds, NODES, CPUS)]
        done = subprocess.run([python, script, *arguments], capture_output=True, text=True, check=True)
    took = [line.split()[1:] for line in done.stdout.splitlines() if line.startswith("took ")]
    cpu_s = sum(float(cpu_s) for _, cpu_s in took)
    return {**summary([jobs / float(wall_s) for wall_s, _ in took]), "cpu_ms_per_job": cpu_s * 1000 / (jobs * rounds)}


def raw_lxc(rounds: int, watched: Watched = nullcontext) -> Row:
    """Measure raw `lxc-execute`. The context manager from `watched` is active while the containers run."""
    top = Path(tempfile.mkdtemp(prefix="fofoca-bench."))
    top.chmod(0o711)
    try:
        rates, cpu_s = zip(*trio.run(_raw_rounds, top, rounds, watched), strict=True)
        return {**summary(list(rates)), "cpu_ms_per_job": sum(cpu_s) * 1000 / (RAW_COUNT * rounds)}
    finally:
        shutil.rmtree(top)


async def _raw_rounds(top: Path, rounds: int, watched: Watched) -> list[tuple[float, float]]:
    image = make_image(top / "image")
    runtime = raw_lxc_runtime(top / "run", build(top / "bin"), f"fofoca-bench-{os.getpid()}")
    try:
        return [await _raw_round(runtime, image, number, watched) for number in range(rounds)]
    finally:
        await runtime.purge()


async def _raw_round(runtime: LxcRuntime, image: Path, number: int, watched: Watched) -> tuple[float, float]:
    """Return one round's containers per second and CPU time, excluding preparation and cleanup."""
    containers = [spec(f"r.{number}.{index}", image, network=False) for index in range(RAW_COUNT)]
    for container in containers:
        await runtime.prepare(container)
    begin, before = time.monotonic(), resource.getrusage(resource.RUSAGE_CHILDREN)
    with watched(), ThreadPoolExecutor(AT_ONCE) as pool:
        codes = list(pool.map(lambda container: _execute(runtime, container), containers))
    rate, after = RAW_COUNT / (time.monotonic() - begin), resource.getrusage(resource.RUSAGE_CHILDREN)
    assert not any(codes), codes
    for container in containers:
        for path in runtime._cgroups.directories(container.name):
            remove_tree(path)
        await runtime.remove(container.name)
    return rate, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _execute(runtime: LxcRuntime, container: ContainerSpec) -> int:
    directory = runtime._directory(container.name)
    command, env = runtime._command(container, directory)
    ready = os.open(directory.path / "ready", os.O_RDONLY | os.O_NONBLOCK)  # The hook signals readiness.
    try:
        done = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=False)
        return done.returncode
    finally:
        os.close(ready)


def goals(rows: dict[str, Row]) -> list[Goal]:
    """Return the goals relative to Slurm, HyperQueue and raw LXC, for the systems that were measured."""

    def compare(ours: str, rival: str, times: float) -> list[Goal]:
        if ours not in rows or rival not in rows:
            return []
        bound = times * rows[rival]["jobs_per_s"]
        return [Goal(f"{ours}, jobs/s", rows[ours]["jobs_per_s"], bound, f"{times:g} x {rival}", at_least=True)]

    return [
        *compare("fofoca, process", "hyperqueue", 2.0),
        *compare("fofoca, lxc, --reuse", "hyperqueue", 1.5),
        *compare("fofoca, sbatch", "slurm", 10.0),
        *compare("fofoca, lxc", "raw lxc-execute", 0.9),
    ]


def report(rows: dict[str, Row], jobs: int, in_json: bool) -> None:
    if in_json:
        figures = {f"{system}: {metric}": round(v, 1) for system, row in rows.items() for metric, v in row.items()}
        print(json.dumps({"jobs": jobs, **figures, "goals": as_json(goals(rows))}))
        return
    print(f"{jobs} short jobs as one array, eight nodes; load before {os.getloadavg()[2]:.1f}")
    print(f"{'':22}{'jobs/s':>9}{'slowest':>9}{'fastest':>9}{'agents ms/job':>15}{'CPU ms/job':>12}")
    for system, row in rows.items():
        cpu_ms = f"{row['agents_cpu_ms_per_job']:15.2f}" if "agents_cpu_ms_per_job" in row else " " * 15
        cpu_ms += f"{row['cpu_ms_per_job']:12.2f}" if "cpu_ms_per_job" in row else ""
        print(f"{system:22}{row['jobs_per_s']:9.1f}{row['slowest']:9.1f}{row['fastest']:9.1f}{cpu_ms}")
    show(goals(rows))


if __name__ == "__main__":
    main()
