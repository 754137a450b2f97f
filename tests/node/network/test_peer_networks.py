"""Tests for the network status that a node gossips, and for its handling of other nodes' updates."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest
import trio

from cluster import StateChanged
from node.network import peer_networks
from node.network.dns.names import NameQuery, TaskAddresses
from node.network.peer_networks import KEY, METHOD, NetworkStatus, PeerNetworks
from node.network.records import Attachment
from node.network.rules import RemoteContainer
from tests.node.shell import Wire


class Bridge:
    """A fake `ContainerNetwork` with only the methods that these tests need. It loads no kernel rules."""

    local_pools = ("10.1.0.0/24",)

    def __init__(self) -> None:
        self.running: dict[str, Attachment] = {}
        self.followed = self.remote_changes = 0
        self.allowed: set[RemoteContainer] = set()

    def attachments(self) -> dict[str, Attachment]:
        return self.running

    def update_cluster(self, pools: object, hosts: object) -> None:
        self.followed += 1

    def update_remotes(self, removed: set[RemoteContainer], added: set[RemoteContainer]) -> None:
        self.remote_changes += len(removed) + len(added)
        self.allowed = self.allowed - removed | added


class Node:
    """One node's `PeerNetworks` and every value that it published, including duplicates."""

    def __init__(self, *, routed: bool) -> None:
        self.bridge = Bridge()
        self.wire = Wire()
        self.published: list[bytes] = []
        network: Any = self.bridge
        self.networks = PeerNetworks(
            network,
            self.wire.join("n1"),
            lambda _, status: self.published.append(status),
            "127.0.0.1",
            routed=routed,
            boot_epoch=1,
        )

    async def run_a_task(self, owner: str = "ana") -> None:
        name = f"{len(self.bridge.running) + 1}.0.1"
        self.bridge.running[name] = Attachment(name, owner, 1, ())
        self.networks.on_containers_changed()
        await trio.sleep(1)

    async def receive_status(self, version: int, *pools: str, digests: tuple[int, ...] = ()) -> None:
        status = NetworkStatus(version, "127.0.0.2", pools or ("10.2.0.0/24",), routed=True, digests=digests)
        self.networks.apply_status("n2", msgspec.msgpack.encode(status))
        await trio.sleep(1)


@pytest.fixture(autouse=True)
def no_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the host's routes unchanged, and run thread work inline because virtual time does not wait for threads."""

    async def run_inline(call: Callable[[], None]) -> None:
        call()

    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)
    monkeypatch.setattr(peer_networks, "sync_routes", dict)


@asynccontextmanager
async def running(*, routed: bool) -> AsyncIterator[Node]:
    node = Node(routed=routed)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.networks.run)
        await trio.sleep(1)
        yield node
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("routed", "words"), [(False, 1), (True, 3)])
async def test_containers_are_announced_only_on_routed_network(
    routed: bool, words: int, autojump_clock: trio.abc.Clock
) -> None:
    async with running(routed=routed) as node:
        await node.run_a_task()
        await node.run_a_task("ben")
        assert len(set(node.published)) == words


async def test_updates_about_other_owners_containers_cause_no_work(autojump_clock: trio.abc.Clock) -> None:
    async with running(routed=True) as node:
        await node.run_a_task()
        await node.receive_status(1)
        published_count, followed = len(node.published), node.bridge.followed
        for version in range(2, 30):
            await node.receive_status(version)
        assert (len(node.published), node.bridge.followed) == (published_count, followed)
        await node.receive_status(30, "10.3.0.0/24")
        assert node.bridge.followed == followed + 1


async def test_dns_and_rules_track_remote_tasks_until_node_is_forgotten(
    autojump_clock: trio.abc.Clock,
) -> None:
    remote_tasks = [TaskAddresses("ana", job, index, (f"10.2.0.{job + index}",)) for job in (7, 8) for index in (0, 20)]

    async def list_tasks(_sender: str, _owners: frozenset[str]) -> list[TaskAddresses]:
        return remote_tasks

    async with running(routed=True) as node:
        node.wire.join("n2").register(METHOD, list_tasks)
        await node.run_a_task()
        await node.receive_status(1, digests=node.networks.status().digests)
        assert [each.index for each in node.networks.tasks_of(NameQuery(7, None))] == [0, 20]
        assert not list(node.networks.tasks_of(NameQuery(9, None)))
        assert {each.address for each in node.bridge.allowed} == {"10.2.0.7", "10.2.0.27", "10.2.0.8", "10.2.0.28"}
        del remote_tasks[1:]
        await node.receive_status(2, digests=node.networks.status().digests)
        assert not list(node.networks.tasks_of(NameQuery(8, None)))
        assert {each.address for each in node.bridge.allowed} == {"10.2.0.7"}
        node.networks.on_state(StateChanged("n2", KEY, None))
        await trio.sleep(1)
        assert not list(node.networks.tasks_of(NameQuery(7, None)))
        assert not node.bridge.allowed


async def test_update_from_one_node_refreshes_only_that_node(
    autojump_clock: trio.abc.Clock,
) -> None:
    def serve(number: int) -> None:
        async def list_tasks(_sender: str, _owners: frozenset[str]) -> list[TaskAddresses]:
            queried.append(number)
            tasks = (TaskAddresses("ana", 7, 10 * number + at, (f"10.2.{number}.{at + 2}",)) for at in range(10))
            return [each for each in tasks if each.index not in ended]

        node.wire.join(f"m{number}").register(METHOD, list_tasks)

    def receive_status(number: int, version: int) -> None:
        status = NetworkStatus(version, "127.0.0.2", (f"10.2.{number}.0/24",), True, node.networks.status().digests)
        node.networks.apply_status(f"m{number}", msgspec.msgpack.encode(status))

    queried, ended = list[int](), set[int]()
    async with running(routed=True) as node:
        await node.run_a_task()
        for number in range(100):
            serve(number)
            receive_status(number, 1)
        await trio.sleep(1)
        assert (len(queried), len(node.bridge.allowed), node.bridge.remote_changes) == (100, 1000, 1000)
        ended.add(59)
        receive_status(5, 2)
        await trio.sleep(1)
        assert (queried[100:], len(node.bridge.allowed), node.bridge.remote_changes) == ([5], 999, 1001)
        assert [each.addresses for each in node.networks.tasks_of(NameQuery(7, 123))] == [("10.2.12.5",)]
        assert len(list(node.networks.tasks_of(NameQuery(7, None)))) == 999
        await node.run_a_task("ben")
        assert node.bridge.remote_changes == 1001
