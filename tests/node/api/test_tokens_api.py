"""Tests for token IDs, the list of used tokens, and immediate cluster-wide revocation."""

import time
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from node.api.framework import auth
from node.base.errors import DiskFull
from node.security.tokens import Tokens, id_of
from node.store import token_registry
from node.store.token_registry import TokenRegistry
from tests.node.store.nodes import lone_store
from tests.waiting import fail_on_hang, until

KEY = bytes(range(32))
TRUNCATED = 0


async def test_revoked_token_is_rejected_on_every_node(cluster) -> None:
    async with cluster["n1"].client("ana") as ana, cluster["n2"].client("root", "admin") as root:
        assert (await ana.get("/v1/version")).status_code == 200
        [mine] = [token for token in (await root.get("/v1/tokens")).json() if token["name"] == "ana"]
        assert mine["role"] == "user"
        response = await root.delete(f"/v1/tokens/{mine['id']}")
        assert (response.status_code, response.json()["id"]) == (202, mine["id"])
        for node in ("n1", "n2", "n3"):
            async with cluster[node].client(None, authorization=ana.headers["authorization"]) as again:
                refused = await again.get("/v1/version")
                assert (refused.status_code, mine["id"] in refused.json()["detail"]) == (401, True)
        assert [token["name"] for token in (await root.get("/v1/tokens")).json()] == ["root"]


async def test_users_see_and_revoke_only_own_tokens(cluster) -> None:
    async with cluster["n1"].client("ana") as ana, cluster["n1"].client("bob") as bob:
        await bob.get("/v1/version")
        assert [token["name"] for token in (await ana.get("/v1/tokens")).json()] == ["ana"]
        [his] = (await bob.get("/v1/tokens")).json()
        assert (await ana.delete(f"/v1/tokens/{his['id']}")).status_code == 404
        assert (await bob.delete(f"/v1/tokens/{his['id']}")).status_code == 202
        assert (await bob.get("/v1/version")).status_code == 401


async def test_unused_token_can_be_revoked_by_id(cluster) -> None:
    token = Tokens(KEY).create("ana", "admin", time.time())
    async with cluster["n1"].client("root", "admin") as root, cluster["n1"].client("eve") as eve:
        assert (await eve.delete(f"/v1/tokens/{id_of(token)}")).status_code == 404
        response = await root.delete(f"/v1/tokens/{id_of(token)}")
        assert (response.status_code, response.json()["name"]) == (202, "")
    for node in ("n1", "n2", "n3"):
        async with cluster[node].client(None, authorization=f"Bearer {token}") as ana:
            assert (await ana.get("/v1/version")).status_code == 401


async def test_responses_never_contain_part_of_token(cluster) -> None:
    token = Tokens(KEY).create("ana", "admin", time.time())
    async with cluster["n1"].client("root", "admin") as root:
        requests = [root.delete(f"/v1/tokens/{token}"), root.get(f"/v1/nodes/{token}"), root.get(f"/{token}")]
        requests += [root.get(f"/v1/jobs/{token}"), root.post("/v1/jobs", json={"argv": ["x"], token: 1})]
        for request in requests:
            response = await request
            assert 400 <= response.status_code < 500
            assert not any(part in response.text for part in (token[:12], token[5:15], token[-10:])), response.text


async def test_revocation_reports_a_node_that_did_not_confirm_it(cluster) -> None:
    register = cluster["n1"].components[TokenRegistry]
    register._store._alive = lambda: ["n2", "n3"]  # calls are lost, but n3 is still a member
    cluster.wire.cut.add("n3:8642")
    assert await register.revoke("3fa9c1000000", 2_000_000_000) == ["n3"]
    assert cluster["n2"].components[TokenRegistry].is_revoked("3fa9c1000000")


async def test_revocation_aborts_long_polls_and_streams(cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "RECHECK_INTERVAL_S", 0.01)
    n1 = cluster["n1"].services
    is_valid = Mock(wraps=n1.authenticator._is_valid)
    monkeypatch.setattr(n1.authenticator, "_is_valid", is_valid)
    async with cluster["n1"].client("ana") as ana, cluster["n2"].client("root", "admin") as root:
        job = (await ana.post("/v1/jobs", json={"argv": ["x"]})).json()["id"]
        statuses: dict[str, int] = {}

        async def fetch(path: str) -> None:
            try:
                statuses[path] = (await ana.get(path)).status_code
            except AssertionError:  # httpx raises this for a truncated body
                statuses[path] = TRUNCATED

        waiting = (f"/v1/jobs/{job}?wait_s=50", "/v1/events?follow=1", "/v1/events?wait_s=50")
        with fail_on_hang():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(n1.authenticator.watch)
                async with trio.open_nursery() as fetching:
                    for path in waiting:
                        fetching.start_soon(fetch, path)
                    # The stream has sent its status by then.
                    await until(lambda: n1.events._feed._followers >= 2)
                    await until(lambda: len(n1.authenticator._active_requests) == len(waiting))
                    is_valid.reset_mock()
                    await until(lambda: is_valid.called)
                    assert not statuses
                    await root.delete(f"/v1/tokens/{id_of(ana.headers['authorization'].split()[1])}")
                nursery.cancel_scope.cancel()
        assert statuses == dict(zip(waiting, (401, TRUNCATED, 401), strict=True))


async def test_concurrent_revocations_survive_an_agent_restart(tmp_path: Path) -> None:
    register = TokenRegistry(None, lone_store(tmp_path / "objects.db"))
    async with trio.open_nursery() as revoking:
        for number in range(20):
            revoking.start_soon(register.revoke, f"{number}", 2_000_000_000)
    again = TokenRegistry(None, lone_store(tmp_path / "objects.db"))
    assert all(again.is_revoked(f"{number}") for number in range(20))


async def test_failed_revocation_write_is_reported_and_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(token_registry, "RETRY_S", 0.01)
    path = tmp_path / "missing" / "tokens"
    store = lone_store(path.with_name("objects.db"))
    register = TokenRegistry(path, store)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(register.persist_forever)
        with pytest.raises(DiskFull, match="3fa9 is revoked, but the revocation is not durable yet"):
            await register.revoke("3fa9", 2_000_000_000)
        assert register.is_revoked("3fa9")
        path.parent.mkdir()
        await until(path.exists)
        nursery.cancel_scope.cancel()
    assert TokenRegistry(path, lone_store()).is_revoked("3fa9")
    assert not await store.cache.save()
    assert TokenRegistry(None, lone_store(path.with_name("objects.db"))).is_revoked("3fa9")


def test_tokens_of_first_release_have_ids() -> None:
    tokens = Tokens(KEY)
    token = tokens.create("ana", "user", 1_700_000_000)
    claims = tokens.read(token, 1_700_000_001)
    assert (len(claims.id), claims.id) == (12, tokens.read(token, 1_700_000_500).id)
    assert claims.id != tokens.read(tokens.create("ana", "user", 1_700_000_001), 1_700_000_002).id
