"""Global services follow the eligible nodes, and an old instance runs until its node has the new image."""

import msgspec
import pytest
from msgspec.structs import replace

from scheduler.executor.instances import InstanceAnnouncer
from scheduler.model.events import Drain, GossipReceived, ResourcesMeasured, ScaleService, SetAccepting, SetSetting
from scheduler.model.job import Constraint, Operator
from scheduler.model.resources import Resources
from scheduler.model.service import Service
from scheduler.model.settings import Partition
from scheduler.model.spec.deploy import Deploy
from scheduler.model.spec.files import Files, Volume
from scheduler.model.spec.placement import Placement
from scheduler.placement import image_locality
from scheduler.services.instances import SETTLE_MAX_S
from tests.scheduler.services.service_cluster import KEY, ServiceCluster, version


def test_service_obeys_limit_of_two_instances_per_node():
    cluster = ServiceCluster()
    on_n1 = Constraint("node", Operator.IN, ("n1",))
    spec = replace(version(1), constraints=(on_n1,), placement=Placement(per_node=2))
    cluster.request(cluster.deploy_event(spec, 2))
    cluster.until(lambda: cluster.healthy(1))
    cluster.request(ScaleService(KEY, 3))
    cluster.advance(20)
    assert sorted(instance.node for instance in cluster.show().instances) == ["", "n1", "n1"]


def test_global_service_runs_once_on_each_eligible_node():
    cluster = ServiceCluster()
    spec = replace(version(1), deploy=Deploy(is_global=True), placement=Placement(per_node=1))

    def runs_on(*nodes: str) -> None:
        cluster.until(
            lambda: cluster.healthy(1) and sorted(instance.node for instance in cluster.show().instances) == [*nodes]
        )

    cluster.request(cluster.deploy_event(spec, 1))
    runs_on("n1", "n2", "n3")
    jobs = [instance.job for instance in cluster.show().instances]
    cluster.request(cluster.deploy_event(spec, 1))
    cluster.advance(8)
    assert [instance.job for instance in cluster.show().instances] == jobs
    host = cluster.world.hosts["n2"]
    host.post(Drain(None, host.unix()))
    runs_on("n1", "n3")
    host.post(SetAccepting(True))
    runs_on("n1", "n2", "n3")
    cluster.request(ScaleService(KEY, 0))
    cluster.advance(20)
    runs_on()
    cluster.request(ScaleService(KEY, 1))
    runs_on("n1", "n2", "n3")
    cluster.request(cluster.deploy_event(replace(spec, env=version(2).env), 1))
    cluster.until(lambda: cluster.healthy(2))
    assert sorted(instance.node for instance in cluster.show().instances) == ["n1", "n2", "n3"]


@pytest.mark.parametrize("field", ["default", "default_for_services"])
def test_global_service_counts_only_the_nodes_of_its_partition(field: str):
    cluster = ServiceCluster()
    partition = Partition(constraints=(Constraint("node", Operator.IN, ("n1", "n3")),), **{field: True})
    host = cluster.world.hosts["n1"]
    if field == "default_for_services":
        host.request(SetSetting("partition/batch", Partition(time_limit_max_s=60, default=True), host.unix()), id)
    host.request(SetSetting("partition/main", partition, host.unix()), id)
    cluster.advance(5)
    cluster.request(cluster.deploy_event(replace(version(1), deploy=Deploy(is_global=True)), 1))
    cluster.advance(60)
    assert cluster.healthy(1)
    assert sorted(instance.node for instance in cluster.show().instances) == ["n1", "n3"]


@pytest.mark.parametrize("prefetches", [True, False])
def test_instance_with_a_volume_runs_until_its_node_has_the_new_image(prefetches: bool):
    cluster = ServiceCluster(nodes=1)
    host = cluster.world.hosts["n1"]
    host.labels = (*host.labels, *([("images", "prefetch")] if prefetches else []))
    host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels))
    files = Files(volumes=(Volume("data", "/d"),))
    old = "sha256:" + "1" * 64
    new = "sha256:" + "2" * 64
    cluster.request(cluster.deploy_event(replace(version(1), files=files, image_digest=old)))
    cluster.until(lambda: cluster.healthy(1))
    cluster.request(cluster.deploy_event(replace(version(2), files=files, image_digest=new)))
    cluster.advance(30)
    if prefetches:
        assert (cluster.serving(), cluster.agent("n1")._parts.services.upcoming_images(KEY)) == ([1], [new])
        assert "fetching the image of version 2 on n1" in cluster.show().doing
        host.post(GossipReceived("n1", image_locality.GOSSIP_KEY, image_locality.encode([new])))
    cluster.until(lambda: cluster.healthy(2), 20)
    assert cluster.agent("n1")._parts.services.upcoming_images(KEY) == []


def test_restart_of_an_agent_does_not_replace_its_instance_of_a_global_service():
    cluster = ServiceCluster(lost_grace_s=60.0)
    spec = replace(version(1), deploy=Deploy(is_global=True), placement=Placement(per_node=1))
    cluster.request(cluster.deploy_event(spec, 1))
    cluster.until(lambda: cluster.healthy(1) and len(cluster.show().instances) == 3)
    jobs = {instance.job for instance in cluster.show().instances}
    node = next(name for name in ("n2", "n3") if name != cluster.show().service.keeper)
    cluster.world.hosts[node].crash()
    cluster.advance(25)
    cluster.world.hosts[node].start()
    cluster.advance(25)
    assert {instance.job for instance in cluster.show().instances} == jobs
    cluster.world.hosts[node].lose_power()
    cluster.until(lambda: cluster.show().service.replicas == 2, seconds=200)


def test_healthy_version_clears_the_failure_of_an_earlier_one():
    service = Service("ana", "web", 1, "n1", (), 3, failed=2, why="no answer")
    assert (service.with_proven_version(3).failed, service.with_proven_version(3).why) == (0, "")
    assert service.with_proven_version(1).failed == 2


def test_restarted_controller_waits_for_the_instances_on_its_own_node(monkeypatch):
    cluster = ServiceCluster()
    spec = replace(version(1), deploy=Deploy(is_global=True), placement=Placement(per_node=1))
    cluster.request(cluster.deploy_event(spec, 1))
    cluster.until(lambda: cluster.healthy(1) and len(cluster.show().instances) == 3)
    first = cluster.show().service.keeper
    second = next(name for name in ("n1", "n2") if name != first)
    # After a change of controller, only the nodes' announcements show the instances.
    for name in ("n1", "n2", "n3"):
        definitions = cluster.agent(name)._parts.services.definitions
        entry = definitions.map.entries()[0]
        moved = replace(entry, version=entry.version + 1, value=replace(entry.value, keeper=second))
        definitions.map.merge([moved], 0.0)
        cluster.world.hosts[name].disk["services"][KEY] = msgspec.msgpack.encode(moved)
    announce = InstanceAnnouncer._announce_if_changed
    monkeypatch.setattr(
        InstanceAnnouncer, "_announce_if_changed", lambda self, key: self._me == second or announce(self, key)
    )

    cluster.world.hosts[second].crash()
    cluster.world.hosts[second].start()
    cluster.advance(SETTLE_MAX_S - 2)

    assert cluster.agent(second)._parts.services.local_jobs(KEY) == []
    cluster.advance(10)
    assert cluster.agent(second)._parts.services.table.settled
