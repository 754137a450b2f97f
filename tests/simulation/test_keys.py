"""Key rotation in a highly available cluster with failed hosts."""

import trio

from tests.simulation.cluster import HostSpec, simulated


async def change(cluster, **operation):
    return await cluster.request("n1", "POST", "/v1/keys", json=operation)


@simulated
async def test_failover_agent_does_not_hide_that_its_host_lacks_the_new_key(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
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
    cluster.network.partition(["n1", "n2"], ["n3"])
    await trio.sleep(20)
    refused = await cluster.request("n3", "POST", "/v1/keys", json={"add": "new"})
    assert refused.json()["code"] == "split-keys"
    assert (await change(cluster, add="new")).is_success


@simulated
async def test_ledger_leaves_etcd_while_the_certificates_change(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    added = (await change(cluster, add="new")).json()
    await change(cluster, use=added["id"])
    await change(cluster, remove=added["nodes"][0]["seals"])
    await trio.sleep(12)
    newest = (await change(cluster, add="new")).json()
    await change(cluster, use=newest["id"])
    await change(cluster, remove=added["id"])
    await trio.sleep(2)
    cluster.hosts["n3"].disk.delay_s = 1.0
    assert (await cluster.request("n3", "POST", "/v1/cluster/protection", json={"protected": False})).is_success
    await trio.sleep(120)
    assert (await cluster.request("n1", "GET", "/v1/cluster")).json()["moving"] == []


def members_with_old_authorities(cluster):
    return [name for name, host in cluster.hosts.items() if host.etcd_server and host.etcd_server.has_old_authorities]


@simulated
async def test_members_trust_the_new_key_after_a_rotation_during_a_change_of_members(cluster):
    await cluster.start([HostSpec()] * 4, ha=True)
    request = {"protected": True, "hosts": ["n1", "n2", "n4"]}
    assert (await cluster.request("n1", "POST", "/v1/cluster/protection", json=request)).is_success
    while cluster.hosts["n4"].etcd_server is None:
        await trio.sleep(0.05)
    added = (await change(cluster, add="new")).json()
    await trio.sleep(1)
    assert "n4" not in members_with_old_authorities(cluster)
    await change(cluster, use=added["id"])
    assert (await change(cluster, remove=added["nodes"][0]["seals"])).is_success
    await trio.sleep(90)
    assert members_with_old_authorities(cluster) == []
    status = (await cluster.request("n1", "GET", "/v1/cluster")).json()
    assert [member["node"] for member in status["members"] if member["well"]] == ["n1", "n2", "n4"]


@simulated
async def test_member_is_restarted_if_its_agent_crashed_while_it_awaited_its_turn(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    await change(cluster, add="new")
    await trio.sleep(2)
    assert members_with_old_authorities(cluster) == ["n2", "n3"]
    cluster.hosts["n3"].crash()
    cluster.heal()
    await trio.sleep(30)
    assert members_with_old_authorities(cluster) == []
