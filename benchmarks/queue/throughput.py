"""Measure the throughput of an array of short jobs on eight nodes, compared with Slurm, HyperQueue and raw LXC.

    python benchmarks/queue/throughput.py [--jobs 10000] [--containers 1000] [--rounds 3] [--counts] [--json]
        [--runtimes process,lxc,sbatch,sweeps] [--kinds array,separate,reuse,no-network] [--hyperqueue PYTHON]

Every job runs /bin/true on one processor, and each node has 16. The time is measured from submission until the last job
finishes.

- Fofoca receives one array through the API of the first of eight agents, which are highly available unless
  FOFOCA_LAB_HA is 0. The array is durable before the response. With LXC, --kinds selects the rows. `array` gives each
  task a new container with the default network, and `no-network` omits the network.
  `separate` submits each task as its own job, with
  one request per job. `reuse` runs the array with --reuse, which allows no network.
- The posix_spawn limit is the rate of loops that do nothing but start /bin/true.
- Slurm is tuned for short jobs. It is compared with Fofoca's `sbatch --array` of an empty script, run by an
  unprivileged account on four nodes with LXC. workflows.py measures separate `sbatch` commands.
- `sweeps` times `fofoca submit --wait` with default settings on four nodes, as an array and with --each-line: for
  an unprivileged account beside `sbatch --array`, for root with and without an image, and with plain processes.
- HyperQueue runs its server and eight workers in the given Python, which must have its package. It has no journal, so a
  crash loses its queue. Its client polls once a second, so the comparison needs at least 10,000 tasks. Its output
  files are turned off, because Fofoca creates none for a silent task either. The client has its own process, because
  the workers fork their process for each task and would otherwise copy the client's memory.
- Raw LXC runs `lxc-execute` eight at a time, with the configuration that Fofoca's runtime writes (overlay, limits,
  seccomp, a veth pair on a bridge). Everything else is prepared beforehand.

The systems run one after the other. The rounds with containers alternate between Fofoca and raw LXC, because a virtual
machine's speed drifts within minutes. The idle agents cost raw LXC about 2% of the machine. The output shows the
median rate and three CPU times per task: of Fofoca's agents, of all the system's processes, and of the whole machine.
Only the last includes kernel threads, and only the last depends much on background load. Systems that are not installed
are skipped with a message. --counts also prints the agents' system calls, commits, messages and thread hand-offs per
task (see counts.py), which slows the agents down.
Requires root. Slurm requires slurm-wlm and munge.
"""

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
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path

import slurm
import steps
import trio
from counts import EVENTS, counted
from goals import Goal, as_json, show
from lab import Client, agents_cpu_s, command, host_cpu_s, job, lab

from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import ContainerSpec
from node.containers.runtime.supervisor import build
from node.host.cgroups import remove_tree
from node.network.bridges import ensure_bridge, remove_interface

sys.path.append(str(Path(__file__).parents[1] / "runtime"))
from start_overhead import BRIDGE, make_image, raw_lxc_runtime, spec

NODES = 8
SBATCH_NODES = 4
CPUS = 16
AT_ONCE = 8
CONTAINER: dict[str, object] = {"image": "busybox"}
RAW_COUNT = 320
"""The number of containers in a round of raw LXC. All of them are prepared at once."""
SCRIPTS = 1000
"""The number of tasks for `sbatch`, at which a round of Slurm takes about 20 s."""
HYPERQUEUE_JOBS_MIN = 10_000
WARM_UP = NODES * CPUS
"""Enough tasks to reach every node."""
SETTLE_S = 1.0
"""The time that the agents get to clean up after the last tasks."""
CPU_COLUMNS = ("agents_cpu_ms_per_job", "cpu_ms_per_job", "host_cpu_ms_per_job")
HYPERQUEUE_CLIENT = """
import sys, time
from hyperqueue import Client, Job
client, array = Client(sys.argv[1]), Job()
for _ in range(int(sys.argv[2])):
    array.program(["/bin/true"], stdout=None, stderr=None)
begin = time.monotonic()
client.wait_for_jobs([client.submit(array)])
print(time.monotonic() - begin)
"""
HYPERQUEUE_CLUSTER = """
import os, subprocess, sys
from hyperqueue import LocalCluster
from hyperqueue.cluster import WorkerConfig
client, jobs, rounds, nodes, cpus = sys.argv[1], *map(int, sys.argv[2:])
def run(count):
    command, before_s = [sys.executable, "-c", client, os.getcwd(), str(count)], sum(os.times()[:4])
    output = subprocess.check_output(command, env={**os.environ, "TQDM_DISABLE": "1"})
    return float(output.split()[-1]), sum(os.times()[:4]) - before_s
with LocalCluster(os.getcwd()) as cluster:
    for _ in range(nodes):
        cluster.start_worker(WorkerConfig(cores=cpus))
    run(10)
    for _ in range(rounds):
        print("took", *run(jobs), flush=True)
"""

Row = dict[str, float]
Cases = dict[str, tuple[steps.Run, list[str], int]]
"""The submission host, the command and the number of tasks of each row."""
Watched = Callable[[], AbstractContextManager[None]]


def main() -> None:
    options = parse_options()
    rows: dict[str, Row] = {}
    runtimes = options.runtimes.split(",")
    rounds = options.rounds
    kinds = options.kinds.split(",")
    containers = min(options.jobs, options.containers)
    scripts = min(options.jobs, SCRIPTS)
    if "process" in runtimes:
        with lab(NODES, CPUS, "process") as client:
            rows["fofoca, process"] = ours(
                partial(run_array, client, fields={}), options.jobs, rounds, counts=options.counts
            )
        rows["posix_spawn limit"] = spawn_limit(options.jobs, rounds)
    if options.hyperqueue:
        rows["hyperqueue"] = hyperqueue(options.hyperqueue, options.jobs, rounds)
    if "lxc" in runtimes:
        with lab(NODES, CPUS, "lxc"):
            rows |= measure_lxc(kinds, options.jobs, containers, rounds, counts=options.counts)
    if "sbatch" in runtimes:
        rows |= measure_sbatch(scripts, rounds)
        rows |= measure_slurm(scripts, rounds)
    if "sweeps" in runtimes:
        rows |= measure_sweeps(scripts, containers, rounds)
    report(rows, options.jobs, options.json)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=HYPERQUEUE_JOBS_MIN, help="Maximum number of tasks in a round.")
    parser.add_argument("--containers", type=int, default=1000, help="Number of tasks if each has a new container.")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--runtimes", default="process,lxc,sbatch", help="Groups of rows, also `sweeps`.")
    parser.add_argument("--kinds", default="array,separate,reuse", help=f"Rows for LXC, from {', '.join(LXC_KINDS)}.")
    parser.add_argument("--hyperqueue", metavar="PYTHON", help="Python interpreter with the hyperqueue package.")
    parser.add_argument("--counts", action="store_true", help="Count the agents' kernel events with perf.")
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    if options.hyperqueue and options.jobs < HYPERQUEUE_JOBS_MIN:
        parser.error(f"--hyperqueue needs at least {HYPERQUEUE_JOBS_MIN} jobs, because its client polls once a second")
    if unknown := set(options.kinds.split(",")) - LXC_KINDS.keys():
        parser.error(f"--kinds: {', '.join(sorted(unknown))} is not one of {', '.join(LXC_KINDS)}")
    return options


def measure_lxc(kinds: list[str], jobs: int, containers: int, rounds: int, *, counts: bool) -> dict[str, Row]:
    """Measure the rows with a new container per task and raw `lxc-execute`, one round of each in turn.

    Container reuse comes last, because its warm containers would slow down the other rows. Each round has a new
    connection, because the agent closes an idle one during a round of raw LXC.
    """
    results: dict[str, list[Row]] = defaultdict(list)
    for number in range(rounds):
        for name, run, fields in (LXC_KINDS[kind] for kind in kinds if kind != "reuse"):
            results[name].append(
                ours(partial(run, Client(), fields=fields), containers, 1, warm_up=number == 0, counts=counts)
            )
        results["raw lxc-execute"].append(raw_lxc(1, count=min(containers, RAW_COUNT)))
    rows = {name: combined(round_results) for name, round_results in results.items()}
    if "reuse" in kinds:
        name, run, fields = LXC_KINDS["reuse"]
        rows[name] = ours(partial(run, Client(), fields=fields), jobs, rounds, counts=counts)
    return rows


def combined(rounds: list[Row]) -> Row:
    medians = {key: statistics.median(result[key] for result in rounds) for key in rounds[0]}
    return medians | summary([result["jobs_per_s"] for result in rounds], int(medians["tasks"]))


def summary(rates: list[float], count: int) -> Row:
    return {"tasks": count, "jobs_per_s": statistics.median(rates), "slowest": min(rates), "fastest": max(rates)}


def ours(run: Callable[[int], float], count: int, rounds: int, *, counts: bool, warm_up: bool = True) -> Row:
    """Measure one row in the running lab. `run` runs a number of tasks and returns their rate."""
    if warm_up:
        run(min(count, WARM_UP))  # Transfer the image and open the connections.
    time.sleep(SETTLE_S)
    with counted(count * rounds) if counts else nullcontext(Row()) as events:
        before = agents_cpu_s(), agents_cpu_s(with_children=True), host_cpu_s()
        rates = [run(count) for _ in range(rounds)]
        time.sleep(SETTLE_S)
        after = agents_cpu_s(), agents_cpu_s(with_children=True), host_cpu_s()
    used_ms = ((end - begin) * 1000 / (count * rounds) for begin, end in zip(before, after, strict=True))
    return {**summary(rates, count), **dict(zip(CPU_COLUMNS, used_ms, strict=True)), **events}


def spawn_limit(jobs: int, rounds: int) -> Row:
    """Measure loops that only start /bin/true and wait for it. No scheduler of plain processes can be faster."""
    loops = 2 * len(os.sched_getaffinity(0))
    share = -(-jobs // loops)
    rates = []
    cpu_s = 0.0
    with ProcessPoolExecutor(loops) as pool:
        list(pool.map(_spawn_loop, [1] * loops))
        host_s = host_cpu_s()
        for _ in range(rounds):
            begin = time.monotonic()
            cpu_s += sum(pool.map(_spawn_loop, [share] * loops))
            rates.append(share * loops / (time.monotonic() - begin))
        return {**summary(rates, jobs), **cpu_columns(cpu_s, host_cpu_s() - host_s, share * loops * rounds)}


def _spawn_loop(count: int) -> float:
    """Run /bin/true `count` times, and return the CPU time that this took."""
    before = os.times()
    for _ in range(count):
        os.waitpid(os.posix_spawn("/bin/true", ["true"], {}), 0)
    return sum(os.times()[:4]) - sum(before[:4])


def cpu_columns(own_s: float, host_s: float, tasks: int) -> Row:
    return {"cpu_ms_per_job": own_s * 1000 / tasks, "host_cpu_ms_per_job": host_s * 1000 / tasks}


def measure_sbatch(jobs: int, rounds: int) -> dict[str, Row]:
    with steps.fofoca_lab(SBATCH_NODES, CPUS) as (run, directory):
        return {"fofoca, sbatch": measure_command(run, empty_array_command(directory, jobs), jobs, rounds)}


def measure_sweeps(jobs: int, containers: int, rounds: int) -> dict[str, Row]:
    """Measure arrays and sweeps of commands. The rounds of a lab's rows alternate."""

    def as_root(words: Sequence[str]) -> str:
        return subprocess.run(words, stdout=subprocess.PIPE, text=True, check=True, cwd=project).stdout

    def array_and_sweep(name: str, run: steps.Run, directory: Path, count: int, *options: str) -> Cases:
        table = directory / f"{count}.txt"
        table.write_text("".join(f"value-{number}\n" for number in range(count)))
        table.chmod(0o644)
        submit = [command(), "submit", "--wait", *options]
        return {
            f"{name}, array": (run, [*submit, "--array", f"1-{count}", "--", "true"], count),
            f"{name}, sweep": (run, [*submit, "--each-line", str(table), "--", "true", "{}"], count),
        }

    with tempfile.TemporaryDirectory(prefix="fofoca-bench.") as name:
        project = Path(name)
        with steps.fofoca_lab(SBATCH_NODES, CPUS) as (as_account, home):
            rows = measure_in_turn(
                rounds,
                {"account, sbatch": (as_account, empty_array_command(home, jobs), jobs)}
                | array_and_sweep("account", as_account, home, jobs)
                | array_and_sweep("root", as_root, project, jobs)
                | array_and_sweep("root, image", as_root, project, containers, "--image", "busybox"),
            )
        with lab(SBATCH_NODES, CPUS, "process"):
            return rows | measure_in_turn(rounds, array_and_sweep("processes", as_root, project, jobs))


def measure_in_turn(rounds: int, cases: Cases) -> dict[str, Row]:
    def rate(run: steps.Run, words: list[str], count: int) -> float:
        return measure_command(run, words, count, 1)["jobs_per_s"]

    results: dict[str, list[Row]] = defaultdict(list)
    for _ in range(rounds):
        for name, (run, words, count) in cases.items():
            results[name].append(ours(partial(rate, run, words), count, 1, counts=False, warm_up=False))
    return {name: combined(round_results) for name, round_results in results.items()}


def measure_slurm(jobs: int, rounds: int) -> dict[str, Row]:
    if reason := slurm.missing():
        print(f"skipping Slurm: {reason}", file=sys.stderr)
        return {}
    with slurm.slurm(SBATCH_NODES, CPUS) as cluster:
        return {"slurm": summary([jobs / cluster.array(jobs) for _ in range(rounds)], jobs)}


def measure_command(run: steps.Run, words: list[str], jobs: int, rounds: int) -> Row:
    return summary([jobs * 1000 / took_ms for took_ms in steps.times_ms(run, rounds, words)], jobs)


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


def run_separately(client: Client, jobs: int, fields: dict[str, object]) -> float:
    """Run separate jobs with one task each, and return jobs per second."""
    body = job(["/bin/true"], **fields)
    begin = time.monotonic()
    unfinished = [client.submit(body) for _ in range(jobs)]
    while unfinished:  # A request for each job would add a tenth to the agents' work.
        client.wait(unfinished[-1])
        unfinished = [job["id"] for job in client.call("GET", "/v1/jobs?name=bench&state=pending,running")]
    rate = jobs / (time.monotonic() - begin)
    assert not (failed := client.call("GET", "/v1/jobs?name=bench&state=failed,cancelled,lost")), failed
    return rate


LXC_KINDS = {
    "array": ("fofoca, lxc", run_array, CONTAINER),
    "no-network": ("fofoca, lxc, no network", run_array, {**CONTAINER, "network": "none"}),
    "separate": ("fofoca, lxc, separate jobs", run_separately, CONTAINER),
    "reuse": ("fofoca, lxc, --reuse", run_array, {**CONTAINER, "network": "none", "reuse": True}),
}
"""The name, runner and job fields of each row that uses LXC."""


def hyperqueue(python: str, jobs: int, rounds: int) -> Row:
    with tempfile.TemporaryDirectory(prefix="fofoca-bench.") as directory:
        arguments = [str(number) for number in (jobs, rounds, NODES, CPUS)]
        host_s = host_cpu_s()
        words = [python, "-c", HYPERQUEUE_CLUSTER, HYPERQUEUE_CLIENT, *arguments]
        done = subprocess.run(words, cwd=directory, capture_output=True, text=True, check=True)
        host_s = host_cpu_s() - host_s
    took = [line.split()[1:] for line in done.stdout.splitlines() if line.startswith("took ")]
    cpu_s = sum(float(cpu_s) for _, cpu_s in took)
    return {**summary([jobs / float(wall_s) for wall_s, _ in took], jobs), **cpu_columns(cpu_s, host_s, jobs * rounds)}


def raw_lxc(rounds: int, watched: Watched = nullcontext, count: int = RAW_COUNT) -> Row:
    """Measure raw `lxc-execute`. The context manager from `watched` is active while the containers run."""
    top = Path(tempfile.mkdtemp(prefix="fofoca-bench."))
    top.chmod(0o711)
    ensure_bridge(BRIDGE, "10.213.0.1/16")
    try:
        rates, cpu_s, host_s = zip(*trio.run(_raw_rounds, top, rounds, watched, count), strict=True)
        return {**summary(list(rates), count), **cpu_columns(sum(cpu_s), sum(host_s), count * rounds)}
    finally:
        remove_interface(BRIDGE)
        shutil.rmtree(top)


async def _raw_rounds(top: Path, rounds: int, watched: Watched, count: int) -> list[tuple[float, float, float]]:
    image = make_image(top / "image")
    runtime = raw_lxc_runtime(top / "run", build(top / "bin"), f"fofoca-bench-{os.getpid()}")
    try:
        return [await _raw_round(runtime, image, number, watched, count) for number in range(rounds)]
    finally:
        await runtime.purge()


async def _raw_round(
    runtime: LxcRuntime, image: Path, number: int, watched: Watched, count: int
) -> tuple[float, float, float]:
    """Return one round's rate, its own CPU time and the machine's, excluding preparation and cleanup."""
    addresses = (f"10.213.{1 + index // 250}.{1 + index % 250}/16" for index in range(count))
    containers = [spec(f"r.{number}.{index}", image, True, address=address) for index, address in enumerate(addresses)]
    for container in containers:
        await runtime.prepare(container)
    begin = time.monotonic()
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    host_s = host_cpu_s()
    with watched(), ThreadPoolExecutor(AT_ONCE) as pool:
        codes = list(pool.map(lambda container: _execute(runtime, container), containers))
    rate = count / (time.monotonic() - begin)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    host_s = host_cpu_s() - host_s
    assert not any(codes), codes
    for container in containers:
        for path in runtime._cgroups.directories(container.name):
            remove_tree(path)
        await runtime.remove(container.name)
    return rate, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, host_s


def _execute(runtime: LxcRuntime, container: ContainerSpec) -> int:
    directory = runtime._index.directory(container.name)
    words, env = runtime._command(container, directory)
    ready = os.open(directory.path / "ready", os.O_RDONLY | os.O_NONBLOCK)  # The hook signals readiness.
    try:
        done = subprocess.run(words, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=False)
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
        *compare("fofoca, process", "posix_spawn limit", 0.7),
        *compare("fofoca, process", "hyperqueue", 2.0),
        *compare("fofoca, lxc, --reuse", "hyperqueue", 1.5),
        *compare("fofoca, sbatch", "slurm", 10.0),
        *compare("fofoca, lxc", "raw lxc-execute", 1.1),
        *compare("fofoca, lxc, separate jobs", "raw lxc-execute", 0.9),
        *compare("account, sweep", "account, sbatch", 0.8),
        *compare("root, sweep", "root, array", 0.8),
        *compare("root, image, sweep", "root, image, array", 0.8),
        *compare("processes, sweep", "processes, array", 0.8),
        *compare("root, array", "root, image, array", 1.0),
    ]


def report(rows: dict[str, Row], jobs: int, in_json: bool) -> None:
    if in_json:
        figures = {f"{system}: {metric}": round(v, 1) for system, row in rows.items() for metric, v in row.items()}
        print(json.dumps({"jobs": jobs, **figures, "goals": as_json(goals(rows))}))
        return
    print(f"short tasks; load before {os.getloadavg()[2]:.1f}")
    print(f"{'':63}{'CPU ms per task':>27}")
    print(
        f"{'':27}",
        *(f"{heading:>8}" for heading in ("tasks", "tasks/s", "slowest", "fastest", "agents", "total", "machine")),
    )
    for system, row in rows.items():
        rates = (f"{row[column]:8.1f}" for column in ("jobs_per_s", "slowest", "fastest"))
        cpu_ms = (f"{row[column]:8.2f}" if column in row else " " * 8 for column in CPU_COLUMNS)
        print(f"{system:27}", f"{row['tasks']:8.0f}", *rates, *cpu_ms)
        if EVENTS.keys() <= row.keys():
            print("    per task:", ", ".join(f"{row[name]:.3f} {name}" for name in EVENTS))
    show(goals(rows))


if __name__ == "__main__":
    main()
