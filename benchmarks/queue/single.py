"""Measure the time from submission to a job's first instruction on an idle cluster, compared with srun and LXC.

    python benchmarks/queue/single.py [--rounds 100] [--runtimes process,lxc] [--json]

The cluster has three nodes. Jobs are submitted to n1 over a keep-alive connection and run wherever n1 places them. A
plain process prints its start time with `date`, also under Slurm. In a container, a static program prints
CLOCK_MONOTONIC. Containers use the image and limits of benchmarks/runtime/submit_to_running.py with the default
network, and are compared with `lxc-execute` of the same configuration, including a veth pair on a bridge.

The systems alternate where possible, so that background load affects them equally. Requires root.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import slurm
import trio
from goals import Goal, as_json, show
from lab import Client, job, lab, percentile

sys.path.append(str(Path(__file__).parents[1] / "runtime"))
from other_runtimes import make_stamp_image, timed
from start_overhead import BRIDGE, raw_lxc_runtime, spec

from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.supervisor import build
from node.host.cgroups import remove_tree
from node.network.bridges import ensure_bridge, remove_interface

Times = dict[str, list[float]]
PAUSE_S = 0.05
WARM_UP = 3


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--runtimes", default="process,lxc")
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    times: Times = {}
    if "process" in options.runtimes:
        times |= processes(options.rounds)
    if "lxc" in options.runtimes:
        times |= containers(options.rounds)
    report(times, options.json)


def take_turns(variants: dict[str, Callable[[], float]], rounds: int) -> Times:
    """Run the variants in rotation, and return the milliseconds of each run by variant."""
    times: Times = {name: [] for name in variants}
    for number in range(rounds + WARM_UP):
        for name, run in variants.items():
            took_ms = run()
            time.sleep(PAUSE_S)
            if number >= WARM_UP:
                times[name].append(took_ms)
    return times


def processes(rounds: int) -> Times:
    with ExitStack() as stack:
        client = stack.enter_context(lab(3, 16, "process"))
        variants = {"fofoca, process": lambda: time_process_start(client)}
        if reason := slurm.missing():
            print(f"skipping Slurm: {reason}", file=sys.stderr)
        else:
            slurm_cluster = stack.enter_context(slurm.slurm(3, 16))
            variants["srun"] = lambda: slurm_cluster.srun() * 1000
        return take_turns(variants, rounds)


def time_process_start(client: Client) -> float:
    begin = time.time()
    job_id = client.submit(job(["/bin/sh", "-c", "date +%s.%N"]))
    client.wait(job_id)
    return (float(output(client, job_id)) - begin) * 1000


def output(client: Client, job_id: int) -> bytes:
    return client.exchange(client.request("GET", f"/v1/jobs/{job_id}/logs?stream=stdout"))


def containers(rounds: int) -> Times:
    with ExitStack() as stack:
        top = Path(tempfile.mkdtemp(prefix="fofoca-bench."))
        stack.callback(shutil.rmtree, top, ignore_errors=True)
        top.chmod(0o711)
        image = make_stamp_image(top / "image")
        client = stack.enter_context(lab(3, 16, "lxc"))
        command = shutil.which("fofoca") or str(Path(__file__).parents[2] / ".venv/bin/fofoca")
        subprocess.run([command, "image", "import", "stamp", image], check=True, stdout=subprocess.DEVNULL)
        ensure_bridge(BRIDGE, "10.213.7.1/24")
        stack.callback(remove_interface, BRIDGE)
        runtime = raw_lxc_runtime(top / "run", build(top / "bin"), f"fofoca-bench-{top.name[-8:]}")
        stack.callback(lambda: trio.run(runtime.purge))
        numbers = iter(range(10**6))
        variants = {
            "fofoca, lxc": lambda: time_container_start(client),
            "raw lxc-execute": lambda: trio.run(raw, runtime, image, next(numbers)),
        }
        return take_turns(variants, rounds)


def time_container_start(client: Client) -> float:
    body = job(["/bin/stamp"], 250, 64 << 20, image="stamp")
    begin = time.monotonic_ns()
    job_id = client.submit(body)
    client.wait(job_id)
    return (int(output(client, job_id)) - begin) / 1e6


async def raw(runtime: LxcRuntime, image: Path, number: int) -> float:
    """Time `lxc-execute` alone. The control groups and the container's layer are prepared beforehand."""
    container = spec(f"r.{number}", image, network=True, argv=("/bin/stamp",))
    await runtime.prepare(container)
    directory = runtime._index.directory(container.name)
    command, env = runtime._command(container, directory)
    with (directory.path / "ready").open("rb+", buffering=0):  # The start hook signals readiness here.
        took_ms = timed(list(command), env).running_ms
    for path in runtime._cgroups.directories(container.name):
        remove_tree(path)
    await runtime.remove(container.name)
    return took_ms


def goals(rows: dict[str, dict[str, float]]) -> list[Goal]:
    """Require at most 0.6 times srun's latency, at most 15 ms more than raw LXC, and a short tail."""
    goals = []
    if "fofoca, process" in rows and "srun" in rows:
        bound_ms = 0.6 * rows["srun"]["p50_ms"]
        goals.append(Goal("fofoca, process, p50 ms", rows["fofoca, process"]["p50_ms"], bound_ms, "0.6 x srun"))
    if "fofoca, lxc" in rows:
        bound_ms = rows["raw lxc-execute"]["p50_ms"] + 15
        goals.append(Goal("fofoca, lxc, p50 ms", rows["fofoca, lxc"]["p50_ms"], bound_ms, "raw lxc-execute + 15 ms"))
    for name, row in rows.items():
        if name.startswith("fofoca"):
            goals.append(Goal(f"{name}, p99 ms", row["p99_ms"], 3 * row["p50_ms"], "3 x its p50"))
    return goals


def report(times: Times, in_json: bool) -> None:
    shares = {"p50_ms": 0.5, "p95_ms": 0.95, "p99_ms": 0.99}
    rows = {name: {key: percentile(values, share) for key, share in shares.items()} for name, values in times.items()}
    if in_json:
        print(json.dumps({**rows, "goals": as_json(goals(rows))}))
        return
    print(f"{'submit to running, ms':24}{'p50':>8}{'p95':>8}{'p99':>8}")
    for name, row in rows.items():
        print(f"{name:24}" + "".join(f"{value:8.1f}" for value in row.values()))
    show(goals(rows))


if __name__ == "__main__":
    main()
