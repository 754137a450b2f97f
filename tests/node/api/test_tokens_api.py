"""Tokens have ids, are listed once they were used, and end for the whole cluster at once when they are revoked."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
import trio
import trio.testing

from node.api.framework import auth
from node.base.errors import DiskFull
from node.base.security.tokens import Tokens, id_of
from node.peers import token_registry
from node.peers.rpc import Peers, body_sealer
from node.peers.token_registry import TokenRegister

KEY = bytes(range(32))
CUT = 0


async def test_a_revoked_token_opens_nothing_on_any_node(cluster) -> None:
    async with cluster["n1"].client("ana") as ana, cluster["n2"].client("root", "admin") as root:
        assert (await ana.get("/v1/version")).status_code == 200
        [mine] = [each for each in (await root.get("/v1/tokens")).json() if each["name"] == "ana"]
        assert mine["role"] == "user"
        answer = await root.delete(f"/v1/tokens/{mine['id']}")
        assert (answer.status_code, answer.json()["id"]) == (202, mine["id"])
        for node in ("n1", "n2", "n3"):
            async with cluster[node].client(None, authorization=ana.headers["authorization"]) as again:
                refused = await again.get("/v1/version")
                assert (refused.status_code, mine["id"] in refused.json()["detail"]) == (401, True)
        assert [each["name"] for each in (await root.get("/v1/tokens")).json()] == ["root"]


async def test_users_see_and_revoke_their_own_tokens_alone(cluster) -> None:
    async with cluster["n1"].client("ana") as ana, cluster["n1"].client("bob") as bob:
        await bob.get("/v1/version")
        assert [each["name"] for each in (await ana.get("/v1/tokens")).json()] == ["ana"]
        [his] = (await bob.get("/v1/tokens")).json()
        assert (await ana.delete(f"/v1/tokens/{his['id']}")).status_code == 404
        assert (await bob.delete(f"/v1/tokens/{his['id']}")).status_code == 202
        assert (await bob.get("/v1/version")).status_code == 401


async def test_a_token_that_nobody_has_seen_is_revoked_by_its_id(cluster) -> None:
    token = Tokens(KEY).create("ana", "admin", time.time())
    async with cluster["n1"].client("root", "admin") as root, cluster["n1"].client("eve") as eve:
        assert (await eve.delete(f"/v1/tokens/{id_of(token)}")).status_code == 404
        answer = await root.delete(f"/v1/tokens/{id_of(token)}")
        assert (answer.status_code, answer.json()["name"]) == (202, "")
    for node in ("n1", "n2", "n3"):
        async with cluster[node].client(None, authorization=f"Bearer {token}") as ana:
            assert (await ana.get("/v1/version")).status_code == 401


async def test_no_part_of_a_token_is_in_any_answer(cluster) -> None:
    token = Tokens(KEY).create("ana", "admin", time.time())
    async with cluster["n1"].client("root", "admin") as root:
        requests = [root.delete(f"/v1/tokens/{token}"), root.get(f"/v1/nodes/{token}"), root.get(f"/{token}")]
        requests += [root.get(f"/v1/jobs/{token}"), root.post("/v1/jobs", json={"argv": ["x"], token: 1})]
        for request in requests:
            answer = await request
            assert 400 <= answer.status_code < 500
            assert not any(part in answer.text for part in (token[:12], token[5:15], token[-10:])), answer.text


async def test_who_did_not_answer_is_told_again(cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(token_registry, "RETRY_S", 0.01)
    register, away = cluster["n1"].services.tokens, cluster["n3"].services.tokens
    register._alive = lambda: ["n2", "n3"]  # a link that loses calls, and no member
    cluster.wire.cut.add("n3:8642")
    assert await register.revoke("3fa9c1000000", 2_000_000_000) == ["n3"]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(register.tell_again)
        assert not away.revoked("3fa9c1000000")
        cluster.wire.cut.clear()
        with trio.fail_after(10):
            while not away.revoked("3fa9c1000000"):
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()


async def test_an_answer_without_end_ends_with_its_token(cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "LOOK_S", 0.01)
    n1 = cluster["n1"].services
    async with cluster["n1"].client("ana") as ana, cluster["n2"].client("root", "admin") as root:
        job = (await ana.post("/v1/jobs", json={"argv": ["x"]})).json()["id"]
        answers: dict[str, int] = {}

        async def ask(path: str) -> None:
            try:
                answers[path] = (await ana.get(path)).status_code
            except AssertionError:  # httpx's, for a body that broke off
                answers[path] = CUT

        waiting = (f"/v1/jobs/{job}?wait_s=50", "/v1/events?follow=1", "/v1/events?wait_s=50")
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(n1.authenticator.watch)
                async with trio.open_nursery() as asking:
                    for path in waiting:
                        asking.start_soon(ask, path)
                    await trio.sleep(0.2)
                    assert not answers
                    await root.delete(f"/v1/tokens/{id_of(ana.headers['authorization'].split()[1])}")
                nursery.cancel_scope.cancel()
        assert answers == dict(zip(waiting, (401, CUT, 401), strict=True))


async def test_a_revocation_outlives_the_agent(tmp_path: Path) -> None:
    peers = Peers("n9", body_sealer("n9", None))
    register = TokenRegister(tmp_path / "tokens", peers, list)
    assert await register.revoke("3fa9", 2_000_000_000) == []
    again = TokenRegister(tmp_path / "tokens", Peers("n9", body_sealer("n9", None)), list)
    assert again.revoked("3fa9")
    await trio.lowlevel.checkpoint()


async def test_what_can_not_be_written_is_said_and_written_as_soon_as_it_can(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(token_registry, "RETRY_S", 0.01)
    path = tmp_path / "missing" / "tokens"
    register = TokenRegister(path, Peers("n9", body_sealer("n9", None)), list)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(register.keep)
        with pytest.raises(DiskFull, match="3fa9 opens nothing now, but that can't be written"):
            await register.revoke("3fa9", 2_000_000_000)
        path.parent.mkdir()
        with trio.fail_after(10):
            while not path.exists():
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    assert TokenRegister(path, Peers("n9", body_sealer("n9", None)), list).revoked("3fa9")


async def test_revocations_at_one_time_are_all_written(tmp_path: Path) -> None:
    register = TokenRegister(tmp_path / "tokens", Peers("n9", body_sealer("n9", None)), list)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(register.keep)
        async with trio.open_nursery() as revoking:
            for number in range(20):
                revoking.start_soon(register.revoke, f"{number}", 2_000_000_000)
        nursery.cancel_scope.cancel()
    again = TokenRegister(tmp_path / "tokens", Peers("n9", body_sealer("n9", None)), list)
    assert all(again.revoked(f"{number}") for number in range(20))


def test_tokens_of_the_first_release_have_ids_too() -> None:
    tokens = Tokens(KEY)
    token = tokens.create("ana", "user", 1_700_000_000)
    claims = tokens.read(token, 1_700_000_001)
    assert (len(claims.id), claims.id) == (12, tokens.read(token, 1_700_000_500).id)
    assert claims.id != tokens.read(tokens.create("ana", "user", 1_700_000_001), 1_700_000_002).id
