"""Run the reference site with whole simulated agents: submit its backlog, read it, and lose its home node.

    python -m benchmarks.site.backlog [--hosts 32] [--jobs 20000] [--seconds 20]

The cluster is highly available and has default settings. All users submit to one login node, which is the home of
every job. The figures are CPU times. They include work that a real agent does in threads, and exclude garbage
collection, which would charge all agents' objects to one of them. The run fails if a job is lost or runs twice.
"""

import argparse
import gc
import random
import resource
from collections import Counter
from itertools import count
from typing import Any

import trio

from benchmarks.site import reference
from benchmarks.site.loop_meter import LoopMeter
from fofoca_cli.slurm.brief_lists import BRIEF_FIELDS
from tests.simulation.cluster import IMAGE, Cluster, HostSpec, preload, simulate

HOME = "n2"
OTHER = "n3"
READERS = 10
READ_INTERVAL_S = 10.0
READS = (
    f"jobs?whole=1&tasks=live&state=pending,running&fields={BRIEF_FIELDS}",
    f"jobs?whole=1&tasks=all&active_since=1&archived=2000&steps=1&fields={BRIEF_FIELDS}",
    "jobs",
    "queue",
    "nodes",
)
"""The requests of squeue, sacct, `fofoca job ls`, `fofoca queue` and `fofoca node ls`."""
JOBS_PER_REQUEST = 10
REQUESTS_PER_S = 50
MEAN_THREADS = 5
"""A little less than the mean request, so that the hosts are full and at least the stated backlog waits."""
RECOVERY_S = 90.0


class Site:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.submitted: set[int] = set()
        self._rng = random.Random(1)

    async def call(self, node: str, method: str, path: str, **options: Any) -> Any:
        response = await self.cluster.request(node, method, f"/v1/{path}", **options)
        assert response.is_success, response.text
        return response.json()

    async def start(self, hosts: int) -> None:
        specs = [host_spec(reference.partition_of(index)) for index in range(hosts)]
        await self.cluster.start(specs[:3], ha=True)
        for host in [self.cluster.add_host(spec) for spec in specs[3:]]:
            await host.wait_ready()
        while (await self.call(HOME, "GET", "cluster"))["moving"]:
            await trio.sleep(1)
        for name in reference.PARTITIONS:
            await self.call(HOME, "PUT", f"settings/partition/{name}", json={"constraints": [f"pool={name}"]})

    async def submit(self, jobs: int) -> None:
        for _ in range(0, jobs, JOBS_PER_REQUEST):
            drawn = [reference.draw_job(self._rng) for _ in range(JOBS_PER_REQUEST)]
            user = drawn[0].user
            response = await self.call(HOME, "POST", "jobs", user=user, json=[job_body(job, user) for job in drawn])
            self.submitted.update(response["ids"])
            await trio.sleep(1 / REQUESTS_PER_S)

    async def read_together(self, seconds: float) -> None:
        """Let operators, who see all jobs, read at the same moments. Half of them use another node."""
        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for reader in range(READERS):
                    nursery.start_soon(self._read, HOME if reader % 2 else OTHER, reader)

    async def _read(self, node: str, reader: int) -> None:
        for turn in count(reader):
            await self.call(node, "GET", READS[turn % len(READS)])
            await trio.sleep(READ_INTERVAL_S)

    async def audit(self) -> Counter[str]:
        """Check that every acknowledged job exists, and return the number of jobs in each state."""
        jobs = await self.call(OTHER, "GET", "jobs")
        assert {job["id"] for job in jobs} == self.submitted, "jobs were lost"
        states = Counter(job["state"] for job in jobs)
        assert states.keys() <= {"pending", "running", "succeeded"}, states
        runs = Counter(run.job for run in self.cluster.runs() if run.host != HOME)
        assert max(runs.values()) == 1, "a job ran twice on the surviving hosts"
        failures = [*self.cluster.crashes, *self.cluster.errors()]
        assert not failures, failures[0].traceback
        return states


def host_spec(partition: str) -> HostSpec:
    return HostSpec(reference.THREADS, reference.PARTITIONS[partition], {"node": {"labels": {"pool": partition}}})


def job_body(job: reference.Job, user: str) -> dict[str, object]:
    return {
        "argv": ["sleep", str(job.duration_s)],
        "image": IMAGE,
        "env": reference.environment(user),
        "cpu_milli": 1000 * job.threads,
        "memory_bytes": job.memory_bytes,
        "time_limit_s": job.time_limit_s,
        "queueing": {"partition": job.partition},
    }


async def scenario(cluster: Cluster, options: argparse.Namespace) -> None:
    site = Site(cluster)
    meter = LoopMeter()
    trio.lowlevel.add_instrument(meter)
    with meter.phase("start"):
        await site.start(options.hosts)
    with meter.phase("submit"):
        await site.submit(options.jobs + options.hosts * reference.THREADS // MEAN_THREADS)
    with meter.phase("schedule"):
        await trio.sleep(options.seconds)
    with meter.phase(f"{READERS} readers"):
        await site.read_together(options.seconds)
    print("before the failure:", dict(await site.audit()))
    with meter.phase("lose the home"):
        cluster.hosts[HOME].destroy()
        started = len(cluster.runs())
        await trio.sleep(RECOVERY_S)
    print("after the failure: ", dict(await site.audit()), f"and {len(cluster.runs()) - started} further starts")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, default=reference.HOSTS)
    parser.add_argument("--jobs", type=int, default=reference.PENDING_JOBS, help="Number of pending jobs.")
    parser.add_argument("--seconds", type=float, default=20, help="Virtual duration of the steady phases.")
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    preload()
    gc.disable()
    simulate(1, lambda cluster: scenario(cluster, options))


if __name__ == "__main__":
    main()
