"""A request to several nodes accounts for every node."""

import pytest
import trio

from node.base.errors import PeerUnreachable
from node.peers.fan_out import Responses, Targets, fan_out


@pytest.mark.parametrize("response", [[], {}, "", 0, False])
async def test_empty_response_is_not_silence(response):
    async def call(node):
        return response

    assert await fan_out(["n1"], call) == Responses({"n1": response}, [], [], {})


async def test_each_node_has_a_value_or_is_silent_or_sleeping():
    error = PeerUnreachable("failing", "the connection was refused")
    called = []

    async def call(node):
        called.append(node)
        if node == "failing":
            raise error
        return None if node == "late" else node.upper()

    responses = await fan_out(Targets(["late", "up", "failing"], ["down"], ["z", "y"]), call)
    assert responses == Responses({"up": "UP"}, ["down", "failing", "late"], ["y", "z"], {"failing": error})
    assert sorted(called) == ["failing", "late", "up"]


async def test_nodes_are_called_concurrently_and_listed_by_name(autojump_clock):
    delays_s = {"n3": 1, "n1": 3, "n2": 2}

    async def call(node):
        await trio.sleep(delays_s[node])
        return trio.current_time()

    responses = await fan_out(iter(delays_s), call)
    assert list(responses.values.items()) == [("n1", 3), ("n2", 2), ("n3", 1)]


async def test_internal_error_is_not_reported_as_a_silent_node():
    async def call(node):
        raise KeyError(node)

    with pytest.RaisesGroup(KeyError):
        await fan_out(["n1"], call)


async def test_stored_responses_replace_calls_and_an_omitted_node_is_silent():
    async def call(node):
        return "fresh"

    async def with_stored(nodes, call_one):
        return {"n1": "stored", "n2": await call_one("n2")}

    responses = await fan_out(["n1", "n2", "n3"], call, with_stored)
    assert (responses.values, responses.silent) == ({"n1": "stored", "n2": "fresh"}, ["n3"])
