"""User limits and licences apply to multi-node jobs."""

from msgspec.structs import replace

from scheduler.model.events import CancelJob, ResourcesMeasured
from scheduler.model.job import State
from scheduler.model.resources import Resources
from scheduler.model.settings import Licence, User
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import Queueing
from scheduler.model.spec.script import Script
from scheduler.placement.requirements import requirements
from tests.scheduler.cluster import SPEC, Cluster
from tests.scheduler.queue.tiered_cluster import set_setting

LICENSED = replace(SPEC, queueing=Queueing(licences={"solver": 1}))


def states(cluster: Cluster, *jobs: int) -> list[State]:
    cluster.run(10)
    return [cluster.agent("n1").job_state(job) for job in jobs]


def test_gang_respects_user_cpu_limit() -> None:
    cluster = Cluster(run_mean_s=1e6)
    set_setting(cluster, "user/user", User(resources_max={"cpu": 2 * SPEC.request.cpu_milli / 1000}))
    gang = cluster.submit("n1", replace(SPEC, gang=Gang(nodes=3)))
    assert states(cluster, gang) == [State.PENDING]
    set_setting(cluster, "user/user", User(resources_max={"cpu": 3 * SPEC.request.cpu_milli / 1000}))
    assert states(cluster, gang) == [State.RUNNING]


def test_gang_waits_for_a_licence_for_each_member() -> None:
    cluster = Cluster(run_mean_s=1e6)
    set_setting(cluster, "licence/solver", Licence(count=3))
    jobs = [cluster.submit("n1", replace(LICENSED, gang=Gang(nodes=2))) for _ in range(2)]
    assert states(cluster, *jobs) == [State.RUNNING, State.PENDING]
    cluster.world.hosts["n1"].request(CancelJob(jobs[0], 0.0), lambda _: None)
    assert states(cluster, *jobs) == [State.CANCELLED, State.RUNNING]


def test_multi_node_batch_script_uses_its_licence_once() -> None:
    cluster = Cluster(run_mean_s=1e6)
    set_setting(cluster, "licence/solver", Licence(count=2))
    script = replace(LICENSED, argv=(), script=Script(text="#!/bin/sh\n"), gang=Gang(nodes=3))
    labels = tuple((requirement.label, requirement.values[0]) for requirement in requirements(script))
    for host in cluster.world.hosts.values():
        host.labels = (*host.labels, *labels)
        host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels))
    cluster.run(10)
    jobs = [cluster.submit("n1", spec) for spec in (script, LICENSED, LICENSED)]
    assert states(cluster, *jobs) == [State.RUNNING, State.RUNNING, State.PENDING]
