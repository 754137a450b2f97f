"""The background work of a node does not grow with the cluster, and the cluster's objects still converge."""

import time

import trio

from cluster.copies import COPIES
from cluster.store.repair import PUBLISHERS
from cluster.store.replica import successor
from node.driver.image_replicas import RECHECK_S
from tests.simulation.cluster import IMAGE, HostSpec, simulated
from tests.simulation.support.traffic import counting_traffic

NODES = 6


@simulated
async def test_image_checks_and_store_digests_are_linear(cluster):
    await cluster.start([HostSpec()] * NODES, ha=True)
    for host in cluster.hosts.values():
        await host.call(host.base.images.ensure, await host.call(host.base.images.digest_of, IMAGE))
    await trio.sleep(10)
    record = successor("test/announced", None, b"value", time.time())
    with counting_traffic() as traffic:
        cluster.hosts["n5"].base.store.offer_soon([record])
        await trio.sleep(RECHECK_S)
    assert 0 < traffic.calls["image.has"] <= COPIES * NODES
    assert traffic.updates["objects"] == PUBLISHERS
    assert NODES - 1 <= traffic.calls["objects.sync"] <= NODES + PUBLISHERS
