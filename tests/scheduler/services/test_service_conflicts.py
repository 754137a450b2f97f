"""Services and versions that compete for an address, a published port or a volume."""

import pytest
from msgspec.structs import replace

from scheduler.model.errors import OperationNotAllowed
from scheduler.model.events import PinServiceAddress, RemoveService, ResourcesMeasured
from scheduler.model.resources import Resources
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, Files, Volume
from scheduler.model.spec.networking import Networking, Publish
from tests.scheduler.services.service_cluster import KEY, ServiceCluster, running, version


def test_service_address_choice_is_replicated_and_survives_updates() -> None:
    cluster = ServiceCluster()
    cluster.deploy(1)
    cluster.world.hosts["n2"].post(PinServiceAddress(KEY, 2))
    cluster.world.hosts["n1"].post(PinServiceAddress(KEY, 1))
    cluster.deploy(2)
    cluster.advance(1.0)
    assert [cluster.agent(node).service_address_steps() for node in cluster.world.hosts] == [{KEY: 1}] * 3


def test_port_conflict_names_the_other_service_only_to_its_owner_and_to_operators() -> None:
    cluster = ServiceCluster(1)
    first = cluster.deploy_event(
        replace(version(1), networking=Networking(publish=(Publish(port=80, host_port=8088),)))
    )
    cluster.request(first)
    for owner, operator, named in (
        ("ana", False, "service web[.]"),
        ("bob", False, "another user's service[.]"),
        ("bob", True, "service web of user ana[.]"),
    ):
        with pytest.raises(OperationNotAllowed, match=f"Port 8088/tcp is already published by {named}"):
            cluster.handle_directly(replace(first, owner=owner, name="second", operator=operator))


def test_update_to_one_instance_starts_after_all_old_writers_on_the_node_have_stopped() -> None:
    cluster = ServiceCluster(1)
    files = Files(volumes=(Volume(name="data", target="/data", folder="web"),))
    cluster.request(cluster.deploy_event(replace(version(1), files=files), 2))
    cluster.until(lambda: cluster.healthy(1))
    overlaps = []

    def is_updated() -> bool:
        is_submitted = any(instance.version == 2 for instance in cluster.show().instances)
        overlaps.append(is_submitted and "1" in running(cluster))
        return cluster.healthy(2)

    cluster.request(cluster.deploy_event(replace(version(2), files=files), 1))
    cluster.until(is_updated)
    assert not any(overlaps)


def with_own_volume(number: int, *, read_only: bool):
    mount = Volume(name=PERSONAL_VOLUMES_ROOT, target="/data", folder="db", read_only=read_only)
    return replace(version(number), files=Files(volumes=(mount,)))


def cluster_with_a_writer(replicas: int = 1) -> ServiceCluster:
    cluster = ServiceCluster(1)
    host = cluster.world.hosts["n1"]
    host.labels = tuple({**dict(host.labels), "volumes": "own", "volumes-writable": "own"}.items())
    host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels))
    cluster.request(replace(cluster.deploy_event(with_own_volume(1, read_only=False), replicas), shared_volumes=True))
    cluster.until(lambda: cluster.healthy(1))
    return cluster


@pytest.mark.parametrize("before", [1, 3])
def test_automatic_rollback_adds_no_writer(before: int) -> None:
    cluster = cluster_with_a_writer(before)
    cluster.bad.add("2")
    cluster.request(cluster.deploy_event(with_own_volume(2, read_only=True), 3))
    cluster.until(lambda: cluster.show().service.failed == 2)
    cluster.advance(60)
    assert [instance.version for instance in cluster.show().instances] == [1] * before


def test_update_that_adds_readers_submits_them_after_the_writer_has_stopped() -> None:
    cluster = cluster_with_a_writer()
    overlaps = []

    def is_updated() -> bool:
        overlaps.append(any(instance.version == 2 for instance in cluster.show().instances) and "1" in running(cluster))
        return cluster.healthy(2)

    cluster.request(cluster.deploy_event(with_own_volume(2, read_only=True), 3))
    cluster.until(is_updated)
    assert not any(overlaps)
    assert len(cluster.show().instances) == 3


def test_listed_definitions_omit_other_owners_and_removed_services():
    cluster = ServiceCluster(1)
    cluster.deploy(1)
    cluster.until(lambda: cluster.healthy(1))
    agent = cluster.agent("n1")
    assert [len(agent.service_definitions(owner)) for owner in ("", "ana", "bob")] == [1, 1, 0]
    assert len(agent.usable_instances()) == 1
    cluster.request(RemoveService(KEY))
    assert (agent.service_definitions(), agent.service_address_steps(), agent.usable_instances()) == ([], {}, [])
