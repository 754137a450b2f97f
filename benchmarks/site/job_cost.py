"""Measure the CPU time that one short container costs all simulated agents, at several cluster sizes.

    python -m benchmarks.site.job_cost [--nodes 10 100] [--users 100] [--jobs 100]

The cluster is highly available. One user has 16 long tasks on every node. The users then take turns to submit
one-second jobs. The CPU time of an equally long period without submissions is subtracted. The figures include the
simulated network and disks, so compare them only with each other.
"""

from __future__ import annotations

import argparse
import gc
import resource
from collections import Counter
from functools import partial

import trio

from benchmarks.site.loop_meter import LoopMeter
from tests.simulation.cluster import IMAGE, Cluster, HostSpec, preload, simulate

TASKS_PER_NODE = 16
HOST = HostSpec(cpus=TASKS_PER_NODE + 4, memory_bytes=256 << 30)
JOB_INTERVAL_S = 0.3
SETTLE_S = 30.0
FINISH_S = 3.0
LISTED_TASKS = 8


async def submit(cluster: Cluster, user: int, seconds: int, **options: object) -> None:
    body = {"argv": ["sleep", str(seconds)], "image": IMAGE, "cpu_milli": 1000, **options}
    response = await cluster.request("n2", "POST", "/v1/jobs", user=f"user{user}", json=body)
    assert response.is_success, response.text


async def fill(cluster: Cluster, nodes: int) -> None:
    await cluster.start([HOST] * 3, ha=True)
    began_s = trio.current_time()
    for host in [cluster.add_host(HOST) for _ in range(nodes - 3)]:
        await host.wait_ready()
    print(f"{nodes - 3} hosts joined together in {trio.current_time() - began_s:.0f} virtual s", flush=True)
    await trio.sleep(SETTLE_S)
    await submit(cluster, 0, 36_000, array=f"1-{nodes * TASKS_PER_NODE}")
    await trio.sleep(SETTLE_S)
    # The introductions of the long tasks to other nodes must not fall into only one of the two periods.
    while any(host.base.network.book.next_introduction(float("inf")) for host in cluster.hosts.values()):
        await trio.sleep(1)


async def measure(nodes: int, options: argparse.Namespace, cluster: Cluster) -> Counter[str]:
    """Return the CPU seconds of all jobs by task name."""
    await fill(cluster, nodes)
    meter = LoopMeter()
    trio.lowlevel.add_instrument(meter)
    await trio.sleep(options.jobs * JOB_INTERVAL_S + FINISH_S)
    quiet_s = meter.task_cpu_s.copy()
    meter.task_cpu_s.clear()
    began_s = trio.current_time()
    for number in range(options.jobs):
        await submit(cluster, number % options.users, 1)
        await trio.sleep_until(began_s + (number + 1) * JOB_INTERVAL_S)
    await trio.sleep(FINISH_S)
    trio.lowlevel.remove_instrument(meter)
    assert len(cluster.runs()) == nodes * TASKS_PER_NODE + options.jobs
    assert not cluster.errors()
    meter.task_cpu_s.subtract(quiet_s)
    return meter.task_cpu_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[10, 100])
    parser.add_argument("--users", type=int, default=100)
    parser.add_argument("--jobs", type=int, default=100)
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    preload()
    gc.disable()  # A collection would charge all agents' objects to one period.
    costs_ms = []
    for nodes in options.nodes:
        cpu_s = simulate(1, partial(measure, nodes, options))
        costs_ms.append(1000 * cpu_s.total() / options.jobs)
        print(f"{nodes} nodes: {costs_ms[-1]:.1f} ms per job, {costs_ms[-1] / costs_ms[0]:.2f} times the first size")
        for name, seconds in cpu_s.most_common(LISTED_TASKS):
            print(f"  {1000 * seconds / options.jobs:6.1f} ms  {name}", flush=True)
        gc.collect()


if __name__ == "__main__":
    main()
