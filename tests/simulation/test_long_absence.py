"""A host that returns to a highly available cluster after every tombstone has expired."""

import pytest
import trio

from tests.simulation.cluster import IMAGE, Cluster, HostSpec, simulated
from tests.simulation.edges.power import CONFIG

pytestmark = pytest.mark.slow

LONG_S = 400 * 86_400
SMALL = {"argv": ["serve"], "image": IMAGE, "cpu_milli": 10, "memory_bytes": 16 << 20}
BODIES = {
    "services": SMALL | {"replicas": 0},
    "schedules": SMALL | {"every": "day"},
    "secrets": {"content": "eA=="},
    "settings/account": {},
}


async def change(cluster: Cluster, node: str, method: str, name: str) -> None:
    for collection, body in BODIES.items():
        options = {"json": body} if method == "PUT" else {}
        response = await cluster.request(node, method, f"/v1/{collection}/{name}", **options)
        assert response.is_success, response.text


async def collections_with(cluster: Cluster, node: str, name: str) -> list[str]:
    responses = {path: await cluster.request(node, "GET", f"/v1/{path.partition('/')[0]}") for path in BODIES}
    assert all(response.is_success for response in responses.values())
    return [path for path, response in responses.items() if name in response.text]


async def let_tombstones_expire(cluster: Cluster) -> None:
    cluster.jump_wall_clock(LONG_S)
    cluster._tokens.clear()
    await trio.sleep(75)
    assert not [record for record in cluster.hosts["n1"].base.store.cache.replica.records() if "gone" in record.key]


@pytest.mark.parametrize("absence", ["sleep", "power cut", "suspension"])
@simulated
async def test_removed_objects_stay_removed_and_the_others_remain(cluster: Cluster, absence: str) -> None:
    await cluster.start([HostSpec(config=CONFIG)] * 4, ha=True)
    host = cluster.hosts["n4"]
    await cluster.request("n1", "PUT", "/v1/settings/power/default", json={"stop_timeout_s": 5})
    await change(cluster, "n4", "PUT", "gone")
    await change(cluster, "n4", "PUT", "stays")
    await trio.sleep(10)
    if absence == "power cut":
        host.power_cut()
    else:
        await cluster.request("n1", "POST", "/v1/power/sleep", json={"nodes": ["n4"]})
        while absence == "suspension" and not host.base.hosts.power.off:
            await trio.sleep(0.01)
        if absence == "suspension":  # The agent keeps its memory, and no failover agent takes its ledger.
            cluster.power.faults["off", "n4"] = "ignore"
            host.freeze()
    await trio.sleep(20)
    await change(cluster, "n1", "DELETE", "gone")
    await let_tombstones_expire(cluster)

    host.heal()
    await trio.sleep(30)

    for node in ("n1", "n4"):
        assert await collections_with(cluster, node, "gone") == []
        assert await collections_with(cluster, node, "stays") == list(BODIES)


@simulated
async def test_only_copy_of_a_change_survives_although_its_host_missed_the_start_of_high_availability(
    cluster: Cluster,
) -> None:
    await cluster.start([HostSpec()] * 4)
    for name in ("n1", "n2", "n3"):
        cluster.hosts[name].crash()
    await change(cluster, "n4", "PUT", "stays")
    cluster.hosts["n4"].power_cut()
    for name in ("n1", "n2", "n3"):
        cluster.hosts[name].start()
    await trio.sleep(30)
    response = await cluster.request("n1", "POST", "/v1/cluster/protection", json={"protected": True})
    assert response.is_success, response.text
    await trio.sleep(60)
    assert cluster.hosts["n1"].base.store.has_quorum_writes
    await let_tombstones_expire(cluster)

    cluster.hosts["n4"].start()
    await trio.sleep(40)

    assert await collections_with(cluster, "n1", "stays") == list(BODIES)
