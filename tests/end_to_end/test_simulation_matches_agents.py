"""The simulator matches the real system: a workload is placed on the same nodes by real agents and by virtual hosts."""

from collections.abc import Iterator
from math import inf
from pathlib import Path
from typing import Any

import pytest

from scheduler import SchedulerConfig
from scheduler.model.events import Event, SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId
from sim.agents.machines import Host, Links, Machines
from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import eventually

pytestmark = [pytest.mark.slow]

MIB = 1 << 20
# (cpu_milli, MiB) pairs that fill the nodes unevenly, so that each placement depends on the previous ones.
WORKLOAD = [(300, 64), (500, 200), (200, 300), (600, 100), (100, 300), (400, 50), (250, 150), (150, 64), (100, 128)]


class Simulated(Machines):
    """The same cluster in virtual time. Its tasks never finish."""

    def __init__(self, nodes: list[dict[str, Any]]) -> None:
        config = SchedulerConfig(lost_grace_s=1.0)
        hosts = [
            Host(
                node["name"],
                node["number"],
                Resources(node["allocatable"]["cpu_milli"], node["allocatable"]["memory_bytes"]),
                tuple(sorted(node["labels"].items())),
                config,
            )
            for node in nodes
        ]
        super().__init__(hosts, [host.name for host in hosts], Links())
        self.placements: list[str] = []

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        """Record the task's node."""
        self.placements.append(host.name)
        return inf

    def on_response(self, response: object, event: Event) -> None:
        """Ignore the response, because the job's ID is not needed."""

    def play(self, home: str) -> list[str]:
        """Submit each job once the previous one runs, and return the nodes that were chosen."""
        self.start_all()
        self.kernel.run_until(20.0)
        for number, (cpu_milli, mib) in enumerate(WORKLOAD, 1):
            spec = JobSpec("x", ("sleep", "600"), Resources(cpu_milli, mib * MIB))
            self.post(self.hosts[home], SubmitJob("tests", spec, self.kernel.now))
            self.kernel.run_until(20.0 + 5.0 * number)
        return self.placements


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Agents]:
    agents = Agents(tmp_path, 3)
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


def test_agents_and_simulator_place_workload_on_same_nodes(cluster: Agents) -> None:
    home = cluster["n1"]
    live = []
    for cpu_milli, mib in WORKLOAD:
        job = home.submit(argv=["sleep", "600"], cpu_milli=cpu_milli, memory_bytes=mib * MIB)
        eventually(f"job {job} runs", lambda job=job: home.task(job)["state"] == "running")
        live.append(home.task(job)["node"])
    simulated = Simulated(home.get("/v1/nodes")).play("n1")
    assert simulated == live
    assert len(set(live)) > 1
