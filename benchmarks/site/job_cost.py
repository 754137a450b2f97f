"""Measure the calls of idle simulated agents, and the CPU time that one short job costs all of them, by cluster size.

    python -m benchmarks.site.job_cost [--nodes 10 100] [--users 100] [--jobs 400]

The cluster is highly available. One user has 16 long tasks on every node. The benchmark measures one minute without
submissions, and one minute of a steady stream of one-second jobs, which the users submit in turn. The difference is the
cost of the jobs. A minute covers whole periods of the agents' frequent timers, so both measurements have the same
background work. The figures include the simulated network and disks, so compare them only with each other.

A shared machine's speed can drift by more than the jobs cost, so all CPU times are scaled to the first period's speed.
"""

import argparse
import gc
import resource
from collections import Counter
from functools import partial
from itertools import count
from typing import NamedTuple
from unittest.mock import patch

import trio

from benchmarks.site.loop_meter import LoopMeter, SpeedMeter
from tests.simulation.cluster import IMAGE, Cluster, HostSpec, preload, simulate
from tests.simulation.support.traffic import Traffic, counting_traffic

TASKS_PER_NODE = 16
HOST = HostSpec(cpus=TASKS_PER_NODE + 4, memory_bytes=256 << 30)
PERIOD_S = 60.0
SETTLE_S = 20.0
QUICK_INTRODUCTION_S = 0.1
WARM_UP_S = 6.0
"""The stream starts this much earlier, so that as many jobs run at the start of the period as at its end."""
LISTED_TASKS = 8


class Period(NamedTuple):
    cpu_s: Counter[str]
    """The CPU time of all agents, by the name of the trio task."""
    traffic: Traffic
    started_jobs: int
    machine_speed: float

    def at_speed(self, machine_speed: float) -> Period:
        factor = self.machine_speed / machine_speed
        cpu_s = Counter({name: seconds * factor for name, seconds in self.cpu_s.items()})
        return self._replace(cpu_s=cpu_s, machine_speed=machine_speed)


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
    # The introductions of the long tasks to other nodes happen once, so they must precede both periods.
    with (
        patch("cluster.address_book.INTRODUCTION_INTERVAL_S", QUICK_INTRODUCTION_S),
        patch("node.network.remote.exchanges.INTRODUCTION_INTERVAL_S", QUICK_INTRODUCTION_S),
    ):
        while any(host.base.network.book.next_introduction(float("inf")) for host in cluster.hosts.values()):
            await trio.sleep(1)


async def measure_period(cluster: Cluster) -> Period:
    meter = LoopMeter()
    speed = SpeedMeter()
    runs_before = len(cluster.runs())
    trio.lowlevel.add_instrument(meter)
    trio.lowlevel.add_instrument(speed)
    with counting_traffic() as traffic:
        await trio.sleep(PERIOD_S)
    trio.lowlevel.remove_instrument(meter)
    trio.lowlevel.remove_instrument(speed)
    return Period(meter.task_cpu_s, traffic, len(cluster.runs()) - runs_before, speed.mean())


async def submit_forever(cluster: Cluster, options: argparse.Namespace) -> None:
    began_s = trio.current_time()
    for number in count():
        await trio.sleep_until(began_s + number * PERIOD_S / options.jobs)
        await submit(cluster, number % options.users, 1)


async def measure(nodes: int, options: argparse.Namespace, cluster: Cluster) -> tuple[Period, Period]:
    """Return a period without submissions, and one with them."""
    await fill(cluster, nodes)
    idle = await measure_period(cluster)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(submit_forever, cluster, options)
        await trio.sleep(WARM_UP_S)
        busy = await measure_period(cluster)
        nursery.cancel_scope.cancel()
    assert not idle.started_jobs
    assert not cluster.errors()
    return idle, busy


def print_counts(title: str, counts: Counter[str], divisor: int) -> None:
    details = ", ".join(f"{name} {number / divisor:.2f}" for name, number in counts.most_common())
    print(f"  {title}: {counts.total() / divisor:.2f} ({details or 'none'})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[10, 100])
    parser.add_argument("--users", type=int, default=100)
    parser.add_argument("--jobs", type=int, default=400, help="Jobs per minute.")
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    preload()
    gc.disable()  # A collection would charge all agents' objects to one period.
    costs_ms = []
    first_speed = 0.0
    for nodes in options.nodes:
        with patch("tests.simulation.reachability.HOSTS_MAX", 0):  # This check would slow only the small clusters.
            idle, busy = simulate(1, partial(measure, nodes, options))
        first_speed = first_speed or idle.machine_speed
        print("machine speed:", *(f"{period.machine_speed / first_speed:.2f}" for period in (idle, busy)))
        idle = idle.at_speed(first_speed)
        busy = busy.at_speed(first_speed)
        cpu_s = busy.cpu_s.copy()
        cpu_s.subtract(idle.cpu_s)
        costs_ms.append(1000 * cpu_s.total() / busy.started_jobs)
        print(f"{nodes} nodes: {costs_ms[-1]:.1f} ms per job, {costs_ms[-1] / costs_ms[0]:.2f} times the first size")
        for name, seconds in cpu_s.most_common(LISTED_TASKS):
            print(f"  {1000 * seconds / busy.started_jobs:6.1f} ms  {name}")
        print_counts("calls per job", busy.traffic.calls - idle.traffic.calls, busy.started_jobs)
        print_counts("gossip updates per job", busy.traffic.updates - idle.traffic.updates, busy.started_jobs)
        print_counts("calls per idle node and minute", idle.traffic.calls, nodes)
        print_counts("gossip updates per idle node and minute", idle.traffic.updates, nodes)
        print(f"  CPU per idle node and minute: {1000 * idle.cpu_s.total() / nodes:.0f} ms", flush=True)
        gc.collect()


if __name__ == "__main__":
    main()
