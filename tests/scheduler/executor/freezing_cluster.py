"""A simulated cluster that preempts tasks by freezing them."""

from dataclasses import replace

import msgspec

from scheduler.model.actions import FreezeContainer, SignalContainer, StopContainer, ThawContainer
from scheduler.model.events import SetSetting
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting, Partition, Preemption, PreemptMode
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import AllocationId
from scheduler.placement.requirements import FREEZE, LIMITS
from sim.faults.host import Host
from sim.faults.world import World
from tests.scheduler.cluster import SPEC, Cluster, plan

MIB = 1 << 20
WHOLE = Resources(1000, 64 * MIB)


class FreezingCluster(Cluster):
    """A cluster with priority tiers whose preemption policy freezes lower tiers.

    `container_actions` records every freeze, thaw, stop and signal that the hosts perform.
    """

    def __init__(self, nodes: int = 1, labels: tuple[tuple[str, str], ...] = ((LIMITS, FREEZE),), **policy: object):
        self.world = World(replace(plan(nodes, 1e6), labels=(labels,) * nodes))
        self.container_actions: list[object] = []
        for host in self.world.hosts.values():
            host._execute = self._recording(host._execute)  # type: ignore[method-assign]
        self.world.begin()
        self.run(5.0)
        set_setting(self, "partition/high", Partition(tier=10))
        set_setting(self, "partition/higher", Partition(tier=20))
        set_setting(self, "preemption/default", Preemption(**{"mode": PreemptMode.FREEZE, "run_min_s": 0.0, **policy}))
        self.run(15)

    def _recording(self, original):
        def carry_out(action: object) -> None:
            if isinstance(action, FreezeContainer | ThawContainer | StopContainer | SignalContainer):
                self.container_actions.append(action)
            original(action)

        return carry_out

    @property
    def host(self) -> Host:
        return self.world.hosts["n1"]

    def submit_low_tier(self, **facts: object) -> int:
        job = self.submit("n1", spec(**facts))
        self.run(2)
        return job

    def frozen(self, *jobs: int) -> list[int]:
        containers = [
            (id_, container) for host in self.world.hosts.values() for id_, container in host.containers.items()
        ]
        return [job for job in jobs if any(id_.job == job and container.frozen for id_, container in containers)]

    def finish(self, job: int) -> None:
        container = self.host.containers[AllocationId(job, 0, 1)]
        self.host.runtime.end(AllocationId(job, 0, 1), container.outcome)  # type: ignore[arg-type]


def set_setting(cluster: Cluster, name: str, value: AnySetting) -> None:
    host = cluster.world.hosts["n1"]
    host.request(SetSetting(name, value, host.unix()), lambda _: None)
    cluster.run(0.2)


def spec(partition: str = "", **facts: object) -> JobSpec:
    return msgspec.structs.replace(
        SPEC, **{"request": WHOLE, "stop_grace_s": 1.0, "queueing": Queueing(partition=partition), **facts}
    )


def task(cluster: Cluster, job: int, index: int = 0):
    return cluster.agent(f"n{job % 1000}").job(job).tasks[index]


def states(cluster: Cluster, *jobs: int) -> list[str]:
    return [task(cluster, job).state.value for job in jobs]
