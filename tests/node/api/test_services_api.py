"""Tests for /v1/services when the controller or an instance's node does not respond."""

import trio
import trio.testing

from tests.node.api.samples import serving_node


async def test_instance_on_suspect_node_is_flagged_before_it_is_lost() -> None:
    node = serving_node("n1")
    node.states["n2"] = "suspect"
    async with node.client() as client:
        shown = (await client.get("/v1/services/web")).json()
    assert [instance["reason"] for instance in shown["instances"]] == ["", "its node is not responding"]


async def test_service_is_shown_promptly_when_controller_hangs(autojump_clock: trio.testing.MockClock) -> None:
    async with serving_node("n2").client() as client:
        began_s = trio.current_time()
        assert (await client.get("/v1/services/web")).json()["keeper"] == "n2"
    assert trio.current_time() - began_s < 3.0
