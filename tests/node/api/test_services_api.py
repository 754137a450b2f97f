"""Tests for /v1/services when the controller or an instance's node does not respond."""

from __future__ import annotations

from types import SimpleNamespace

import trio
import trio.testing

from node.base.errors import PeerUnreachable
from scheduler.model.job import JobKind, JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.service import InstanceView, Service, ServiceState, ServiceVersion, ServiceView
from tests.node.api.conftest import FakeNode, make_cluster


class UnresponsivePeers:
    """Fake peers whose calls always time out."""

    def register(self, _method: str, _receiver: object) -> None:
        """Ignore the registration, because the application is built a second time for the same node."""

    async def call(self, node: str, _method: str, _payload: bytes, timeout_s: float) -> bytes:
        await trio.sleep(timeout_s)
        raise PeerUnreachable(node, "no answer")


def serving_node(controller: str) -> FakeNode:
    """Return n1 with a service that has one instance on n1 and one on n2."""
    spec = JobSpec(name="web", argv=("a",), image="shop", request=Resources(), kind=JobKind.SERVICE)
    version = ServiceVersion(1, spec)
    service = Service("ana", "web", 1, controller, (version,), 1, proven=1, replicas=2)
    instances = tuple(InstanceView(1000 + n, 0, f"n{n}", State.RUNNING, 1, ready=True) for n in (1, 2))
    view = ServiceView(service, ServiceState.HEALTHY, instances)
    machine = SimpleNamespace(
        matching_service_names=lambda _owner, name, _image: [name],
        service_keeper=lambda _key: controller,
        can_control_services=lambda _node: True,
    )
    node = make_cluster()["n1"]
    control = SimpleNamespace(machine=machine, show=lambda _key: view, address_of=lambda _key: "240.0.0.9")
    node.provide(peers=UnresponsivePeers(), services=control)
    return node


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
