"""Hosts that boot from an image: they may have no disk, and their firewall admits only known ports."""

import hashlib
import socket

import trio

from tests.simulation.cluster import HostSpec, image_archive, simulated
from tests.simulation.support.backups import Volume, repositories_of

DISK = HostSpec()
DISKLESS = HostSpec(config={"node": {"diskless": True}})


async def get(simulation, node, path):
    response = await simulation.request(node, "GET", path)
    assert response.is_success, response.text
    return response.json()


async def members(simulation, node):
    status = await get(simulation, node, "/v1/cluster")
    return [member["node"] for member in status["members"]]


@simulated
async def test_diskless_hosts_do_not_make_a_cluster_redundant(simulation):
    await simulation.start([DISKLESS, DISKLESS, DISK])
    response = await simulation.request("n3", "POST", "/v1/cluster/protection", json={"protected": True})
    assert response.status_code == 409
    assert "n1 has no permanent disk" in response.text
    digest = hashlib.sha256(image_archive()).hexdigest()
    upload = await simulation.request("n1", "PUT", f"/v1/files/sha256:{digest}", content=image_archive())
    assert upload.json()["nodes"] == ["n1", "n3"]
    single = await get(simulation, "n1", "/v1/cluster/single-copies")
    assert [copy["node"] for copy in single if copy["kind"] == "files"] == ["n3"]


@simulated
async def test_members_and_copies_stay_on_disks(simulation):
    await simulation.start([DISKLESS, DISKLESS, DISK, DISK, DISK], ha=True)
    assert await members(simulation, "n1") == ["n3", "n4", "n5"]
    simulation.hosts["n3"].destroy()
    await trio.sleep(90)
    assert await members(simulation, "n1") == ["n3", "n4", "n5"]
    (image,) = await get(simulation, "n1", "/v1/images")
    assert image["nodes"] == ["n1", "n4", "n5"]


@simulated
async def test_two_disks_keep_their_third_member_until_another_disk_joins(simulation, monkeypatch):
    monkeypatch.setattr("node.config.agent.AgentConfig.is_diskless", lambda config: config.node.name == "n3")
    await simulation.start([HostSpec()] * 3, ha=True)
    assert await members(simulation, "n1") == ["n1", "n2", "n3"]
    await simulation.add_host(DISK).wait_ready()
    await trio.sleep(90)
    assert await members(simulation, "n1") == ["n1", "n2", "n4"]


@simulated
async def test_cluster_in_memory_is_replicated_and_moves_to_new_disks(simulation):
    await simulation.start([DISKLESS] * 3, ha=True)
    assert await members(simulation, "n1") == ["n1", "n2", "n3"]
    for _ in range(3):
        await simulation.add_host(DISK).wait_ready()
    await trio.sleep(90)
    assert await members(simulation, "n1") == ["n4", "n5", "n6"]


@simulated
async def test_diskless_host_gets_no_volume_backup(simulation):
    volume = await Volume.create(simulation, 2)
    spec = HostSpec(config={**DISKLESS.config, "files": {"own_volumes_bytes": 1 << 30}})
    await simulation.add_host(spec).wait_ready()
    await trio.sleep(10)
    await volume.back_up("text")
    assert await volume.history() == ["text"]
    assert not repositories_of(simulation, "n3")


async def ports_after_two_takeovers(simulation, failover_ports):
    passive = HostSpec(config={"ledger": {"failover": False}})
    await simulation.start([HostSpec(config={"ledger": {"failover_ports": failover_ports}}), *[passive] * 4], ha=True)

    def listening():
        return {
            port
            for (host, kind, port), sockets in simulation.network.bound.items()
            if host is simulation.hosts["n1"] and kind == socket.SOCK_STREAM and sockets
        }

    before = listening()
    simulation.hosts["n4"].destroy()
    simulation.hosts["n5"].destroy()
    await trio.sleep(60)
    return listening() - before


@simulated
async def test_takeovers_use_the_configured_ports(simulation):
    assert await ports_after_two_takeovers(simulation, "62000-62003") == {62000, 62001, 62002, 62003}


@simulated
async def test_exhausted_ports_cause_a_warning_but_do_not_prevent_a_takeover(simulation):
    assert len(await ports_after_two_takeovers(simulation, "62000-62001")) == 4
    assert any("ledger.failover_ports" in str(line) for line in simulation.logs)


@simulated
async def test_shared_configuration_gives_each_host_its_own_pool(simulation):
    runtime = {"address_pool": "10.77.0.0/24"}
    derived = HostSpec(config={"runtime": {**runtime, "address_pool_range": "10.128.0.0/14"}})
    await simulation.start([derived, derived, *[HostSpec(config={"runtime": runtime})] * 2])
    status = await get(simulation, "n1", "/v1/cluster")
    assert status["overlapping_pools"] == [["n3", "n4"]]
