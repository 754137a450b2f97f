"""Suspending users through the API, and the workloads that a token revocation reports."""

from pathlib import Path

import pytest

from node.base.errors import DiskFull
from node.store.suspensions import Suspensions
from tests.node.store.nodes import lone_store


async def status(cluster, node: str, user: str = "ana", role: str = "user") -> int:
    async with cluster[node].client(user, role) as client:
        return (await client.get("/v1/version")).status_code


async def test_suspended_user_is_refused_on_all_nodes_until_resumed(cluster) -> None:
    async with cluster["n1"].client("olga", "operator") as olga, cluster["n2"].client("ana") as ana:
        assert (await ana.post("/v1/users/bob/suspend")).status_code == 403
        assert (await olga.post("/v1/users/olga/suspend")).status_code == 400
        assert (await olga.post("/v1/users/ana/suspend")).json()["suspended_by"] == "olga"
        assert [await status(cluster, node) for node in ("n1", "n2", "n3")] == [403] * 3
        assert "is suspended" in (await ana.get("/v1/jobs")).json()["detail"]
        assert await status(cluster, "n3", "ana", "operator") == 403
        assert await status(cluster, "n3", "ana", "admin") == await status(cluster, "n3", "bob") == 200
        assert [suspension["name"] for suspension in (await olga.get("/v1/suspensions")).json()] == ["ana"]
        await olga.post("/v1/users/ana/resume")
        assert (await ana.get("/v1/version")).status_code == 200


async def test_unreachable_node_applies_a_suspension_when_it_returns(cluster) -> None:
    cluster.wire.cut.add("n3:8642")
    async with cluster["n1"].client("olga", "operator") as olga:
        await olga.post("/v1/users/ana/suspend")
    cluster.wire.cut.clear()
    assert await status(cluster, "n3") == 200
    await cluster["n2"].components[Suspensions]._table.store.exchange.repair_with("n3")
    assert await status(cluster, "n3") == 403


async def test_revocation_lists_the_jobs_of_the_user_on_all_nodes(cluster) -> None:
    jobs = []
    for node, user in (("n1", "ana"), ("n2", "ana"), ("n2", "bob")):
        async with cluster[node].client(user) as client:
            jobs.append((await client.post("/v1/jobs", json={"argv": ["x"]})).json()["id"])
    async with cluster["n1"].client("root", "admin") as root:
        token = next(token for token in (await root.get("/v1/tokens")).json() if token["name"] == "ana")
        assert (await root.delete(f"/v1/tokens/{token['id']}")).json()["workloads"]["jobs"] == jobs[:2]


async def test_suspension_survives_a_restart_and_is_refused_if_it_cannot_be_stored(tmp_path: Path) -> None:
    def load(path: Path) -> Suspensions:
        return Suspensions(lone_store(path))

    await load(tmp_path / "list").change("ana", "olga", suspended=True)
    assert load(tmp_path / "list").get("ana") is not None
    unwritable = load(tmp_path / "file" / "list")
    (tmp_path / "file").touch()
    with pytest.raises(DiskFull):
        await unwritable.change("ana", "olga", suspended=True)
    assert unwritable.get("ana") is None
