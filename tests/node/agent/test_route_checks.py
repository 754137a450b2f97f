"""The checks that lift the fences of former service backends, with real fences and scripted hosts."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from cluster.backend_fences import BackendFences, FenceState
from node.agent.route_checks import INTERVAL_S, RouteChecks
from node.base.errors import Busy
from node.peers.fan_out import Targets
from scheduler.model.messages import NodeInstances

FIRST, SECOND = "10.1.0.1", "10.1.0.2"


class Fences(BackendFences):
    saved: frozenset = frozenset()
    is_disk_full = False

    async def save(self) -> None:
        await trio.lowlevel.checkpoint()
        if self.is_disk_full:
            raise OSError("no space left")
        self.saved = frozenset(self.state.fences)


class Node:
    """The parts of an agent that RouteChecks uses. `routes` has the local addresses to which each host routes."""

    name = "n1"

    def __init__(self, nursery: trio.Nursery, *hosts: str) -> None:
        self.fences = Fences(FenceState(), ())
        self.book = SimpleNamespace(misrouted_addresses=lambda host: self.misrouted.get(host))
        self.targets = Targets(hosts)
        self.routes: dict[str, list[str]] = {}
        self.misrouted: dict[str, list[str]] = {}
        self.busy: set[str] = set()
        self.latency_s = 0.0
        self.calls: list[str] = []
        self.opened: list[str] = []
        self.route_updates = 0
        nursery.start_soon(RouteChecks(self, self, self, self).run)

    def subscribe(self, listener) -> None:
        self._listener = listener

    def register(self, _method, _handler) -> None:
        pass

    def others(self) -> Targets:
        return self.targets

    def update_fences(self, hosts: list[str]) -> None:
        self.opened += hosts

    def update_routes(self) -> None:
        self.route_updates += 1

    async def call(self, host: str, _method, node: str, _timeout_s: float) -> list[NodeInstances]:
        assert node == self.name
        self.calls.append(host)
        instance = SimpleNamespace(addresses=tuple(self.routes.get(host, ())), ports=())
        await trio.sleep(self.latency_s)
        if host in self.busy:
            raise Busy("The agent is starting.")
        return [NodeInstances("ana/web", 1, 1, (instance,))]

    async def exit_instance(self, target) -> None:
        await trio.testing.wait_all_tasks_blocked()
        self.fences.hold("instance", {target: "ana/web"})
        self.fences.release("instance")
        self._listener()

    @property
    def fenced(self) -> set:
        return set(self.fences.state.fences)


async def test_fence_is_lifted_when_the_last_host_has_dropped_its_route(nursery, autojump_clock):
    node = Node(nursery, "n2", "n3")
    node.routes["n3"] = [FIRST]
    await node.exit_instance(FIRST)
    await trio.sleep(10)
    assert (node.fences.saved, node.calls.count("n2"), node.route_updates) == ({FIRST}, 1, 0)
    assert (node.fences.stale_addresses("n2"), node.fences.stale_addresses("n3")) == ([], [FIRST])
    assert "n2" in node.opened

    node.routes.clear()
    await trio.sleep(5)
    assert (node.fences.saved, node.route_updates) == (set(), 1)
    node.calls.clear()
    await trio.sleep(60)
    assert node.calls == []


async def test_response_does_not_confirm_a_fence_that_is_newer_than_its_request(nursery, autojump_clock):
    node = Node(nursery, "n2")
    node.latency_s = 4.0
    await node.exit_instance(FIRST)
    await trio.sleep(2)
    node.routes["n2"] = [SECOND]
    await node.exit_instance(SECOND)
    await trio.sleep(1)
    assert node.calls == ["n2"]
    await trio.sleep(20)
    assert node.fenced == {SECOND}


@pytest.mark.parametrize("absence", ["unreachable", "busy"])
async def test_fence_lasts_until_an_absent_host_has_confirmed(nursery, autojump_clock, absence):
    node = Node(nursery, "n2", "n3")
    if absence == "busy":
        node.busy.add("n3")
    else:
        node.targets = Targets(["n2"], **{absence: ["n3"]})
    await node.exit_instance(FIRST)
    await trio.sleep(60)
    assert (node.fenced, "n3" in node.calls) == ({FIRST}, absence == "busy")

    node.busy.clear()
    node.targets = Targets(["n2", "n3"])
    await trio.sleep(5)
    assert node.fenced == set()


@pytest.mark.parametrize(("blocked", "first_calls"), [((), ["n2"]), (("n3", "n4"), ["n3", "n4"])])
async def test_hosts_are_checked_one_at_a_time_unless_a_fence_blocks_their_traffic(
    nursery, autojump_clock, blocked, first_calls
):
    node = Node(nursery, "n2", "n3", "n4", "n5")
    node.misrouted = {host: [FIRST] for host in blocked}
    await node.exit_instance(FIRST)
    await trio.sleep(INTERVAL_S / 2)
    await node.exit_instance(("tcp", 30000))
    await trio.sleep(INTERVAL_S / 4)
    assert sorted(node.calls) == first_calls
    await trio.sleep(10 * INTERVAL_S)
    assert node.fenced == set()


async def test_full_disk_does_not_stop_the_checks(nursery, autojump_clock):
    node = Node(nursery, "n2")
    node.fences.is_disk_full = True
    await node.exit_instance(FIRST)
    await trio.sleep(5)
    assert node.fenced == set()
