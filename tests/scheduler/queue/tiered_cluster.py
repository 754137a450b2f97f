"""A simulated cluster with priority tiers, and jobs for preemption tests."""

import msgspec

from scheduler.model.events import SetSetting
from scheduler.model.job import JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting, Partition, Preemption, PreemptMode
from scheduler.model.spec.queueing import Queueing
from tests.scheduler.cluster import SPEC, Cluster

MIB = 1 << 20
WHOLE = Resources(1000, 64 * MIB)
OWNERS = {
    "partition/owner": Partition(tier=5),
    "preemption/default": Preemption(mode=PreemptMode.REQUEUE, run_min_s=0.0),
}


def set_setting(cluster: Cluster, name: str, value: AnySetting) -> None:
    host = cluster.world.hosts["n1"]
    host.request(SetSetting(name, value, host.unix()), lambda _: None)
    cluster.run(0.2)


def tiered_cluster(nodes: int = 2, **policy: object) -> Cluster:
    cluster = Cluster(nodes=nodes, run_mean_s=1e6)
    set_setting(cluster, "partition/high", Partition(tier=10))
    set_setting(cluster, "partition/higher", Partition(tier=20))
    set_setting(cluster, "preemption/default", Preemption(**{"mode": PreemptMode.REQUEUE, "run_min_s": 0.0, **policy}))
    cluster.run(15)
    return cluster


def spec(partition: str = "", **fields: object) -> JobSpec:
    return msgspec.structs.replace(
        SPEC, **{"request": WHOLE, "stop_grace_s": 1.0, "queueing": Queueing(partition=partition), **fields}
    )


def task(cluster: Cluster, job: int, index: int = 0):
    return cluster.agent(f"n{job % 1000}").job(job).tasks[index]


def running(cluster: Cluster, jobs: list[int]) -> list[int]:
    return [job for job in jobs if task(cluster, job).state is State.RUNNING]
