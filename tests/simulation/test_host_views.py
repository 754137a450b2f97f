"""Hosts and homes have separate states, and a stopped host is not a removed one."""

import trio

from cluster.host_status import Condition, HomeStatus
from tests.simulation.cluster import HostSpec, simulated
from tests.simulation.support.persistent_data import ACCEPT_ALL


async def hosts_in_key_list(cluster):
    return [row["name"] for row in (await cluster.request("n1", "GET", "/v1/keys")).json()["nodes"]]


async def hosts_missing_from_events(cluster):
    return (await cluster.request("n1", "GET", "/v1/events")).headers.get("x-fofoca-missing")


@simulated
async def test_stopped_host_is_reported_until_it_is_removed(cluster):
    await cluster.start([HostSpec()] * 3)
    hosts = cluster.hosts["n1"].parts.hosts
    cluster.hosts["n3"].stop()
    await trio.sleep(20)
    assert hosts.status("n3").condition is Condition.STOPPED
    assert await hosts_in_key_list(cluster) == ["n1", "n2", "n3"]
    assert await hosts_missing_from_events(cluster) == "n3"

    assert (await cluster.request("n1", "DELETE", "/v1/nodes/n3", headers=ACCEPT_ALL)).is_success
    assert hosts.status("n3").condition is Condition.REMOVED
    assert await hosts_in_key_list(cluster) == ["n1", "n2"]
    assert await hosts_missing_from_events(cluster) is None


@simulated
async def test_host_stays_failed_while_another_holds_its_home(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    parts = cluster.hosts["n1"].parts
    cluster.hosts["n3"].power_cut()
    await trio.sleep(45)
    assert parts.hosts.status("n3").condition is Condition.FAILED
    assert parts.hosts.others() == (["n2"], ["n3"], [])
    assert parts.homes.status("n3") in (HomeStatus("alive", "n1"), HomeStatus("alive", "n2"))
    assert parts.homes.others() == (["n2", "n3"], [], ())
    assert await hosts_missing_from_events(cluster) == "n3"

    cluster.heal()
    await trio.sleep(45)
    assert parts.hosts.status("n3").condition is Condition.RUNNING
    assert parts.homes.status("n3") == HomeStatus("alive", "n3")
