"""A service keeps its running instance, and gets no second one, when the instance's home node loses its ledger."""

import pytest
from msgspec.structs import replace

from scheduler.model.events import SubmitJob
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.spec.files import Files, Volume
from tests.scheduler.services.service_cluster import ServiceCluster, running, version


def writer(number: int) -> JobSpec:
    on_n3 = Constraint("node", Operator.IN, ("n3",))
    return replace(version(number), files=Files(volumes=(Volume(name="data", target="/d"),)), constraints=(on_n3,))


def deploy(cluster: ServiceCluster, number: int) -> None:
    cluster.request(cluster.deploy_event(writer(number)))
    cluster.until(lambda: len(running(cluster)) > 1 or cluster.healthy(number))
    cluster.advance(3.0)
    assert running(cluster) == [str(number)]


@pytest.mark.parametrize("pause_s", [0.5, 40.0])
@pytest.mark.parametrize("from_backup", [False, True])
def test_orphaned_instance_is_adopted_and_stays_the_only_writer(pause_s: float, from_backup: bool) -> None:
    cluster = ServiceCluster()
    home = cluster.world.hosts["n1"]
    deploy(cluster, 1)
    backup = home.ledger.copy()
    deploy(cluster, 2)
    (instance,) = cluster.show().instances
    home.lose_power()
    if from_backup:
        home.ledger.restore(backup, whole=True)
    else:
        home.lose_disk()
    cluster.advance(pause_s)
    home.power_on()
    for _ in range(400):
        cluster.step()
        assert running(cluster) == ["2"]
    for node in cluster.world.hosts:
        assert cluster.healthy(2, node)
        assert [view.job for view in cluster.show(node).instances] == [instance.job]
    deploy(cluster, 3)


def test_node_refuses_a_second_writer_that_the_controller_did_not_expect() -> None:
    cluster = ServiceCluster()
    deploy(cluster, 1)
    (container,) = cluster.world.hosts["n3"].containers.values()
    cluster.world.hosts["n1"].post(SubmitJob("ana", container.allocation.spec, 0.0))
    cluster.advance(5.0)
    assert running(cluster) == ["1"]
    assert len(cluster.agent("n1")._parts.home.jobs) == 2
