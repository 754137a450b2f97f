"""A failover agent has the name of a failed node but not its disk, so it never responds for that disk."""

import pytest

from node.api.tasks import log_transfer
from node.base.errors import PeerRefused
from node.volumes.quotas import VolumeQuotas
from node.volumes.registry import UserVolume, VolumeRegistry
from node.volumes.user_volumes import UserVolumes
from scheduler.model.job import State
from scheduler.model.task import AllocationId
from scheduler.placement.requirements import FAILOVER_LABEL
from tests.node.store.nodes import lone_store


@pytest.fixture
def failed_over(cluster, tmp_path, monkeypatch):
    """Return a cluster in which a failover agent responds as n3, whose host stores the volume `data`."""
    cluster["n3"].jobs.labels = ((FAILOVER_LABEL, "n1"),)
    for informed in ("n1", "n3"):
        cluster[informed].services.hosts.records.holder = lambda name: "n1" if name == "n3" else name
    known = cluster["n1"].jobs.nodes()
    monkeypatch.setattr(cluster["n1"].jobs, "nodes", lambda: [*known[:2], cluster["n3"].jobs.nodes()[0]])
    for name, node in cluster.nodes.items():
        node.states.update(dict.fromkeys(cluster.nodes, "alive"))
        store = lone_store()
        registry = VolumeRegistry(store)
        quotas = VolumeQuotas(store)
        registry.merge([UserVolume("ana", "data", "n3", 1, created=True)])
        volumes = UserVolumes(registry, quotas, tmp_path / "volumes", 0, node.peers, len, has_disk=name != "n3")
        object.__setattr__(node.services, "volumes", volumes)
    return cluster


@pytest.mark.parametrize("node", ["n1", "n2", "n3"])  # n2 has not received the failover agent's report yet
async def test_volume_is_not_missing_and_is_removed_only_with_lost_or_consent(failed_over, node):
    async with failed_over[node].client() as client:
        (listed,) = (await client.get("/v1/volumes")).json()
        assert (listed["missing"], listed["unreachable"]) == (False, True)
        refused = await client.delete("/v1/volumes/data")
        assert (refused.status_code, "--lost" in refused.json()["detail"]) == (503, True)
        assert (await client.delete("/v1/volumes/data?lost=yes")).status_code == 200


async def test_output_on_the_failed_host_is_a_gap(failed_over):
    async with failed_over["n1"].client() as client:
        job = (await client.post("/v1/jobs", json={"argv": ["true"]})).json()["id"]
        failed_over["n1"].jobs.move(job, State.LOST, "n3", 1)
        response = await client.get(f"/v1/jobs/{job}/logs")
    assert "node n3, which stores the output, is unreachable" in response.headers["x-gaps"]
    request = log_transfer.ReadLog(AllocationId(job, 0, 1), "both", "0", 1, 0.0)
    with pytest.raises(PeerRefused, match="the output is on the host of n3"):
        await failed_over["n2"].peers.call("n3", log_transfer.METHOD, request, 1.0)


async def test_image_names_are_not_pruned_while_the_host_may_use_them(failed_over):
    async with failed_over["n1"].client("root", "admin") as client:
        for tag in ("1", "2"):
            await client.put(f"/v1/images/app:{tag}", content=tag.encode())
        pruned = await client.delete("/v1/images?keep_last=1")
    assert (pruned.json()["names"], pruned.headers["x-fofoca-missing"]) == ([], "n3")


@pytest.mark.parametrize("node", ["n1", "n2"])
async def test_volume_missing_on_a_running_host_is_removed_only_with_lost(failed_over, node, monkeypatch):
    monkeypatch.setattr(failed_over["n1"].jobs, "allocations", list, raising=False)
    for peer in failed_over.nodes.values():
        peer.services.volumes.registry.merge([UserVolume("ana", "rows", "n1", 1, created=True)])
    registry = failed_over["n1"].services.volumes.registry
    async with failed_over[node].client() as client:
        refused = await client.delete("/v1/volumes/rows", headers={"x-fofoca-consent": "ask"})
        assert (refused.status_code, refused.json()["warning_codes"]) == (409, ["missing-volume"])
        assert registry.get("ana", "rows") is not None
        assert (await client.delete("/v1/volumes/rows?lost=yes")).status_code == 200
        assert registry.get("ana", "rows") is None
