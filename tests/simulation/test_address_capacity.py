"""Placement counts the free container addresses of unequal nodes."""

from collections import Counter

import trio

from tests.simulation.cluster import HostSpec, simulated
from tests.simulation.support.networked_jobs import start, submit


@simulated
async def test_tasks_wait_for_addresses_instead_of_failing_to_start(cluster):
    pools = ("10.129.0.0/27", "10.130.0.0/29")
    await cluster.start([HostSpec(cpus=64, config={"runtime": {"address_pool": pool}}) for pool in pools])
    job = await submit(cluster, "ana", seconds=30, array="1-40")
    await trio.sleep(20)
    assert Counter(run.host for run in cluster.runs()) == {"n1": 29, "n2": 5}
    explanation = (await cluster.request("n1", "GET", f"/v1/jobs/{job}/explain")).json()
    assert "no free container address" in explanation["summary"]
    assert not explanation.get("unschedulable")
    with trio.fail_after(2):
        await start(cluster, "ben", "n1", network="none")
    await trio.sleep(20)
    assert sum(run.job == job for run in cluster.runs()) == 40
    assert not [line for line in cluster.logs if "No address is free" in str(line)]


@simulated
async def test_cluster_status_names_nodes_with_overlapping_pools(cluster):
    pools = ("10.129.0.0/22", "10.129.4.0/24", "10.129.3.0/24")
    await cluster.start([HostSpec(config={"runtime": {"address_pool": pool}}) for pool in pools])
    status = (await cluster.request("n2", "GET", "/v1/cluster")).json()
    assert status["overlapping_pools"] == [["n1", "n3"]]
