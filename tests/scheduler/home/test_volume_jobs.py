"""Jobs follow their user volume to another node."""

import pytest
from msgspec.structs import replace

from scheduler.model.events import CancelJob, Drain, ResourcesMeasured, SetAccepting, VolumesMoved
from scheduler.model.job import State
from scheduler.model.resources import Resources
from scheduler.model.spec.files import ROOT_TARGET
from scheduler.model.spec.placement import Placement
from scheduler.model.volume_jobs import pinned_node
from scheduler.placement.requirements import FAILOVER_LABEL
from sim.faults.plan import VOLUME
from tests.scheduler.cluster import SPEC, Cluster

JOB = replace(SPEC, files=VOLUME)


class VolumeCluster(Cluster):
    """A cluster with a volume on n2, whose tasks run until they are cancelled."""

    def __init__(self) -> None:
        super().__init__(run_mean_s=1e9)
        for host in self.world.hosts.values():
            host.labels = (*host.labels, ("volumes", "own"), ("volumes-writable", "own"), ("files", "root-volume"))
            host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels))
        self.move("n2")
        self.run(12.0)

    def move(self, node: str) -> None:
        self.world.volumes = {"user/data": node}
        for host in self.world.hosts.values():
            host.post(VolumesMoved(self.world.volumes))
        self.run(0.1)

    def states(self, *jobs: int) -> list[State]:
        self.run(15.0)
        return [self.agent("n1").job_state(job) for job in jobs]


def test_waiting_job_follows_its_volume_after_an_import() -> None:
    cluster = VolumeCluster()
    started = cluster.submit("n1", JOB)
    cluster.world.hosts["n2"].post(SetAccepting(False))
    cluster.run(5.0)
    waiting = cluster.submit("n1", JOB)
    assert '2 nodes excluded: the volume "data" is on n2' in cluster.agent("n1").explain(waiting).summary
    cluster.move("")
    cluster.run(20.0)
    cluster.move("n3")
    assert cluster.states(waiting) == [State.RUNNING]
    assert [pinned_node(cluster.agent("n1").spec(job)) for job in (started, waiting)] == ["n2", "n3"]


def test_job_is_released_from_a_failed_node_when_its_volume_is_deleted() -> None:
    cluster = VolumeCluster()
    cluster.world.hosts["n2"].lose_power()
    cluster.run(60.0)
    job = cluster.submit("n1", JOB)
    cluster.world.hosts["n3"].post(SetAccepting(False))
    assert cluster.states(job) == [State.PENDING]
    cluster.move("")
    cluster.world.volumes = {"user/data": "n1"}  # the node on which the task will create it
    assert cluster.states(job) == [State.RUNNING]


@pytest.mark.parametrize(("deleted", "node"), [(True, "n3"), (False, "n2")])
def test_retried_job_follows_a_restored_volume_but_not_a_duplicate(deleted: bool, node: str) -> None:
    cluster = VolumeCluster()
    job = cluster.submit("n1", JOB)
    assert cluster.states(job) == [State.RUNNING]
    cluster.world.hosts["n2"].lose_power()
    cluster.run(90.0)
    if deleted:
        cluster.move("")
    cluster.move("n3")
    cluster.run(30.0)
    assert pinned_node(cluster.agent("n1").spec(job)) == node
    assert cluster.states(job) == [State.RUNNING if deleted else State.PENDING]


@pytest.mark.parametrize("order", [("data", "conf"), ("conf", "data")])
@pytest.mark.parametrize("pause_s", [0.1, 10.0])
def test_evicted_job_follows_two_volumes_that_move_one_after_the_other(order: tuple[str, str], pause_s: float) -> None:
    cluster = VolumeCluster()

    def move(name: str, node: str) -> None:
        cluster.world.volumes = {**cluster.world.volumes, f"user/{name}": node}
        for host in cluster.world.hosts.values():
            host.post(VolumesMoved(cluster.world.volumes))

    move("conf", "n2")
    volumes = (*VOLUME.volumes, replace(VOLUME.volumes[0], folder="conf", target="/conf"))
    job = cluster.submit("n1", replace(JOB, files=replace(VOLUME, volumes=volumes)))
    assert cluster.states(job) == [State.RUNNING]
    cluster.world.hosts["n2"].post(Drain(0.0, cluster.world.hosts["n2"].unix()))
    assert cluster.states(job) == [State.PENDING]
    for name in order:
        move(name, "")
        cluster.run(pause_s)
        move(name, "n3")
        cluster.run(10.0)
    assert cluster.states(job) == [State.RUNNING]
    assert cluster.agent("n1").job(job).tasks[0].node == "n3"


def test_job_is_released_from_a_failover_agent_when_its_volume_is_deleted() -> None:
    cluster = VolumeCluster()
    for sim_host in cluster.world.hosts.values():
        sim_host.post(SetAccepting(False))
    host = cluster.world.hosts["n2"]
    host.labels = (*host.labels, (FAILOVER_LABEL, "n1"))
    host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels))
    cluster.run(12.0)
    job = cluster.submit("n1", JOB)
    cluster.move("")
    assert (cluster.states(job), pinned_node(cluster.agent("n1").spec(job))) == ([State.PENDING], "")


def test_label_of_the_former_helper_jobs_does_not_bypass_a_drain() -> None:
    cluster = VolumeCluster()
    cluster.world.hosts["n2"].post(Drain(None, cluster.world.hosts["n2"].unix()))
    cluster.run(5.0)
    labelled = Placement(labels=("fofoca.volume=export",))
    tiny = replace(JOB, request=Resources(10, 32 << 20), limit=Resources(250, 0), placement=labelled)
    assert cluster.states(cluster.submit("n1", tiny)) == [State.PENDING]


def test_retried_job_follows_a_volume_that_moved_with_its_data() -> None:
    cluster = VolumeCluster()
    job = cluster.submit("n1", JOB)
    assert cluster.states(job) == [State.RUNNING]
    cluster.world.hosts["n2"].lose_power()
    cluster.run(90.0)
    cluster.move("n3")  # an earlier release forwards the entry without its origin
    assert cluster.states(job) == [State.PENDING]
    cluster.world.hosts["n1"].post(VolumesMoved({"user/data": "n3"}, {"user/data": "n2"}))
    assert cluster.states(job) == [State.RUNNING]


def test_only_one_task_at_a_time_has_a_volume_as_its_root() -> None:
    cluster = VolumeCluster()
    spec = replace(JOB, files=replace(VOLUME, volumes=(replace(VOLUME.volumes[0], target=ROOT_TARGET),)))
    first = cluster.submit("n1", spec)
    second = cluster.submit("n1", spec)
    assert cluster.states(first, second) == [State.RUNNING, State.PENDING]
    cluster.world.hosts["n1"].post(CancelJob(first, cluster.world.hosts["n1"].unix()))
    cluster.run(30.0)
    assert cluster.states(second) == [State.RUNNING]
