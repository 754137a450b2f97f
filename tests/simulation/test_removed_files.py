"""An upload that a user removed during a host's absence does not return with that host."""

import hashlib

import pytest
import trio

from tests.simulation.cluster import Cluster, HostSpec, image_archive, simulated
from tests.simulation.support.persistent_data import ACCEPT_ALL

pytestmark = pytest.mark.slow

CONTENT = image_archive(b"private data")
DIGEST = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"
PATH = f"/v1/files/{DIGEST}"


async def remove_without_n3(cluster: Cluster, *, ha: bool) -> None:
    await cluster.start([HostSpec()] * 3, ha=ha)
    assert (await cluster.request("n3", "PUT", PATH, content=CONTENT)).is_success
    cluster.hosts["n3"].crash()
    await trio.sleep(20)
    response = await cluster.request("n1", "DELETE", PATH, params={"force": "yes"})
    assert (response.status_code, response.headers["x-fofoca-missing"]) == (200, "n3")


async def restart(cluster: Cluster, name: str) -> None:
    cluster.hosts[name].crash()
    cluster.hosts[name].start()
    await cluster.hosts[name].wait_ready()
    await trio.sleep(10)


@pytest.mark.parametrize(("ha", "days"), [(False, 0), (True, 6), (True, 400)])
@simulated
async def test_removed_upload_stays_removed(cluster: Cluster, ha: bool, days: int) -> None:
    await remove_without_n3(cluster, ha=ha)
    cluster.jump_wall_clock(days * 86_400)
    cluster._tokens.clear()
    await trio.sleep(70 if days else 0)

    await restart(cluster, "n3")

    for node in ("n1", "n3"):
        assert (await cluster.request(node, "GET", "/v1/files")).json() == []
        assert (await cluster.request(node, "GET", PATH)).status_code == 404


@simulated
async def test_upload_that_is_repeated_after_its_removal_survives_restarts(cluster: Cluster) -> None:
    await remove_without_n3(cluster, ha=False)
    cluster.hosts["n2"].clock_error_s = -5.0
    assert (await cluster.request("n2", "PUT", PATH, content=CONTENT)).is_success
    await trio.sleep(1)

    for name in ("n1", "n2"):
        await restart(cluster, name)

    (listed,) = (await cluster.request("n1", "GET", "/v1/files")).json()
    assert listed["nodes"] == ["n1", "n2"]


@simulated
async def test_upload_stays_removed_if_its_host_returns_during_the_removal(cluster: Cluster) -> None:
    async def return_before_n2_responds() -> None:
        await trio.sleep(0.1)
        cluster.hosts["n3"].start()
        await trio.sleep(0.5)
        cluster.hosts["n2"].heal()

    await cluster.start([HostSpec()] * 3)
    assert (await cluster.request("n3", "PUT", PATH, content=CONTENT)).is_success
    cluster.hosts["n3"].power_cut()
    await trio.sleep(20)
    cluster.hosts["n2"].freeze()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(return_before_n2_responds)
        assert (await cluster.request("n1", "DELETE", PATH, params={"force": "yes"})).is_success
    await trio.sleep(10)

    assert (await cluster.request("n1", "GET", "/v1/files")).json() == []


@simulated
async def test_upload_stays_removed_if_a_removed_host_returns(cluster: Cluster) -> None:
    await cluster.start([HostSpec()] * 3)
    assert (await cluster.request("n3", "PUT", PATH, content=CONTENT)).is_success
    cluster.hosts["n3"].power_cut()
    await trio.sleep(20)
    assert (await cluster.request("n1", "DELETE", "/v1/nodes/n3", headers=ACCEPT_ALL)).is_success
    assert (await cluster.request("n1", "DELETE", PATH)).is_success

    await restart(cluster, "n3")

    assert (await cluster.request("n3", "GET", "/v1/files")).json() == []
