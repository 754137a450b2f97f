"""Key rotation in a highly available cluster with failed hosts."""

from __future__ import annotations

import trio

from tests.simulation.cluster import HostSpec, simulated


async def change(cluster, **operation):
    return await cluster.request("n1", "POST", "/v1/keys", json=operation)


@simulated
async def test_failover_agent_does_not_hide_that_its_host_lacks_the_new_key(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    await cluster.request("n1", "PUT", "/v1/settings/safety/default", json={"refuse_risky": True})
    cluster.hosts["n3"].power_cut()
    await trio.sleep(45)
    added = (await change(cluster, add="new")).json()
    former = added["nodes"][0]["seals"]
    assert added["nodes"][2] == {"name": "n3", "seals": None, "ids": [], "why": "not contacted (state: failed)"}
    await trio.sleep(30)
    assert (await change(cluster, use=added["id"])).is_success
    refused = await change(cluster, remove=former)
    assert not refused.is_success
    assert "unable to rejoin the cluster: n3" in refused.text
    cluster.heal()
    await trio.sleep(30)
    assert (await change(cluster, remove=former)).is_success
    assert cluster.hosts["n3"].keys == cluster.hosts["n1"].keys


@simulated
async def test_node_that_could_not_store_a_change_catches_up(cluster):
    await cluster.start([HostSpec()] * 3)
    added = (await change(cluster, add="new")).json()
    cluster.hosts["n3"].disk.is_full = True
    assert (await change(cluster, remove=added["id"])).json()["lacking"] == ["n3"]
    cluster.heal()
    await trio.sleep(35)
    assert cluster.hosts["n3"].keys == cluster.hosts["n1"].keys


@simulated
async def test_full_disk_only_delays_the_renewal_of_etcd_certificates(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    added = (await change(cluster, add="new")).json()
    await change(cluster, use=added["id"])
    assert (await change(cluster, remove=added["nodes"][0]["seals"])).is_success
    cluster.hosts["n1"].disk.is_full = True
    await trio.sleep(30)
    cluster.heal()
    await trio.sleep(60)
    assert cluster.exits == []
    assert (await cluster.request("n1", "GET", "/v1/cluster")).json()["hosts_that_may_be_lost"] == 1


@simulated
async def test_key_change_is_a_risk_only_on_the_minority_side_of_a_partition(cluster):
    await cluster.start([HostSpec()] * 3)
    await cluster.request("n1", "PUT", "/v1/settings/safety/default", json={"refuse_risky": True})
    cluster.network.partition(["n1", "n2"], ["n3"])
    await trio.sleep(20)
    refused = await cluster.request("n3", "POST", "/v1/keys", json={"add": "new"})
    assert refused.json()["code"] == "split-keys"
    assert (await change(cluster, add="new")).is_success
