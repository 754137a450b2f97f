"""Tests for the `cache` parameter, which limits the calls that a polling client causes in a large cluster."""

import pytest

from node.api.framework import rolling_cache

NODES = 13
CALLS_MAX = 4


@pytest.fixture
def large(new_cluster, monkeypatch):
    monkeypatch.setattr(rolling_cache, "CALLS_MAX", CALLS_MAX)
    return new_cluster(NODES)


async def submit(node, user: str = "ana") -> int:
    async with node.client(user) as client:
        return (await client.post("/v1/jobs", json={"argv": ["true"]})).json()["id"]


async def listed(client, mode: str = "use") -> set[int]:
    return {job["id"] for job in (await client.get(f"/v1/jobs?cache={mode}")).json()}


@pytest.mark.parametrize("path", ["jobs?active_since=1h&", "events?since=15m&", "images?", "volumes?", "usage?"])
async def test_refresh_calls_a_bounded_number_of_nodes(large, path):
    async with large["n1"].client() as client:
        for calls in (NODES - 1, CALLS_MAX, CALLS_MAX):
            large.wire.carried.clear()
            response = await client.get(f"/v1/{path}cache=use")
            assert (response.status_code, len(large.wire.carried)) == (200, calls)
            assert "x-fofoca-age" in response.headers
            assert "x-fofoca-missing" not in response.headers


async def test_refreshes_reach_active_nodes_first_and_all_nodes_in_turn(large):
    first = await submit(large["n9"])
    async with large["n1"].client() as client:
        assert await listed(client) == {first}
        soon = {first, await submit(large["n9"]), await submit(large["n1"])}
        assert await listed(client) == soon
        everything = soon | {await submit(node) for node in large.nodes.values()}
        for _ in range(2 * NODES // CALLS_MAX):
            found = await listed(client)
        assert found == everything
        everything |= {await submit(node) for node in large.nodes.values()}
        assert await listed(client, "renew") == await listed(client) == everything


async def test_stored_responses_are_not_shared_between_users_or_roles(large):
    jobs = {await submit(node, "bob") for node in large.nodes.values()}
    async with large["n1"].client("ana", "operator") as operator, large["n1"].client("ana") as user:
        assert (await listed(operator), await listed(user)) == (jobs, set())
    async with large["n1"].client("bob") as bob, large["n1"].client("eve") as eve:
        assert (await listed(bob), await listed(eve)) == (jobs, set())


async def test_unresponsive_node_is_reported_until_it_responds(large):
    large.wire.cut.add("n5:8642")
    async with large["n1"].client() as client:
        for _ in range(2):
            assert (await client.get("/v1/jobs?cache=use")).headers["x-fofoca-missing"] == "n5"
        large.wire.cut.clear()
        assert "x-fofoca-missing" not in (await client.get("/v1/jobs?cache=use")).headers


@pytest.mark.parametrize("path", ["jobs?whole=1", "events?follow=1", "events?after=1"])
async def test_cache_is_rejected_where_the_response_must_be_current(cluster, path):
    async with cluster["n1"].client() as client:
        assert (await client.get(f"/v1/{path}&cache=use")).json()["field"] == "cache"
