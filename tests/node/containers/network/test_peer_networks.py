"""What a node says of its containers' network, and when others' words concern it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest
import trio

from cluster import StateChanged
from node.containers.network import peer_networks
from node.containers.network.dns.names import NameQuery, TaskAddresses
from node.containers.network.peer_networks import KEY, METHOD, NetworkCard, PeerNetworks
from node.containers.network.records import Attachment
from node.containers.network.rules import RemoteContainer
from tests.node.shell import Wire


class Bridge:
    """As much of a ContainerNetwork as is asked of it, without a kernel's rules."""

    own_pools = ("10.1.0.0/24",)

    def __init__(self) -> None:
        self.running: dict[str, Attachment] = {}
        self.followed = self.told = 0
        self.let_in: set[RemoteContainer] = set()

    def attachments(self) -> dict[str, Attachment]:
        return self.running

    def follow_cluster(self, pools: object, hosts: object) -> None:
        self.followed += 1

    def follow_remotes(self, gone: set[RemoteContainer], come: set[RemoteContainer]) -> None:
        self.told += len(gone) + len(come)
        self.let_in = self.let_in - gone | come


class Node:
    """One node's part, and all that it published, repetitions too."""

    def __init__(self, *, routed: bool) -> None:
        self.bridge = Bridge()
        self.wire = Wire()
        self.said: list[bytes] = []
        network: Any = self.bridge
        self.part = PeerNetworks(
            network,
            self.wire.join("n1"),
            lambda _, card: self.said.append(card),
            "127.0.0.1",
            routed=routed,
            boot_epoch=1,
        )

    async def run_a_task(self, owner: str = "ana") -> None:
        name = f"{len(self.bridge.running) + 1}.0.1"
        self.bridge.running[name] = Attachment(name, owner, 1, ())
        self.part.changed()
        await trio.sleep(1)

    async def hear(self, version: int, *pools: str, digests: tuple[int, ...] = ()) -> None:
        card = NetworkCard(version, "127.0.0.2", pools or ("10.2.0.0/24",), routed=True, digests=digests)
        self.part.heard("n2", msgspec.msgpack.encode(card))
        await trio.sleep(1)


@pytest.fixture(autouse=True)
def no_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither routes of this host, nor threads, which a test's clock does not wait for."""

    async def at_once(call: Callable[[], None]) -> None:
        call()

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr(peer_networks, "follow", dict)


@asynccontextmanager
async def running(*, routed: bool) -> AsyncIterator[Node]:
    node = Node(routed=routed)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.part.run)
        await trio.sleep(1)
        yield node
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("routed", "words"), [(False, 1), (True, 3)])
async def test_others_hear_of_containers_only_where_there_is_a_way_to_them(
    routed: bool, words: int, autojump_clock: trio.abc.Clock
) -> None:
    async with running(routed=routed) as node:
        await node.run_a_task()
        await node.run_a_task("ben")
        assert len(set(node.said)) == words


async def test_news_of_strangers_containers_is_no_work(autojump_clock: trio.abc.Clock) -> None:
    async with running(routed=True) as node:
        await node.run_a_task()
        await node.hear(1)
        turns, followed = len(node.said), node.bridge.followed
        for version in range(2, 30):
            await node.hear(version)
        assert (len(node.said), node.bridge.followed) == (turns, followed)
        await node.hear(30, "10.3.0.0/24")
        assert node.bridge.followed == followed + 1


async def test_names_and_rules_know_the_tasks_of_another_node_until_it_is_forgotten(
    autojump_clock: trio.abc.Clock,
) -> None:
    theirs = [TaskAddresses("ana", job, index, (f"10.2.0.{job + index}",)) for job in (7, 8) for index in (0, 20)]

    async def tell(_sender: str, _owners: bytes) -> bytes:
        return msgspec.msgpack.encode(theirs)

    async with running(routed=True) as node:
        node.wire.join("n2").register(METHOD, tell)
        await node.run_a_task()
        await node.hear(1, digests=node.part.card().digests)
        assert [each.index for each in node.part.tasks_of(NameQuery(7, None))] == [0, 20]
        assert not list(node.part.tasks_of(NameQuery(9, None)))
        assert {each.address for each in node.bridge.let_in} == {"10.2.0.7", "10.2.0.27", "10.2.0.8", "10.2.0.28"}
        del theirs[1:]
        await node.hear(2, digests=node.part.card().digests)
        assert not list(node.part.tasks_of(NameQuery(8, None)))
        assert {each.address for each in node.bridge.let_in} == {"10.2.0.7"}
        node.part.on_state(StateChanged("n2", KEY, None))
        await trio.sleep(1)
        assert not list(node.part.tasks_of(NameQuery(7, None)))
        assert not node.bridge.let_in


async def test_news_of_one_node_is_all_that_is_looked_at_where_a_job_runs_on_many(
    autojump_clock: trio.abc.Clock,
) -> None:
    def serve(number: int) -> None:
        async def answer(_sender: str, _owners: bytes) -> bytes:
            asked.append(number)
            tasks = (TaskAddresses("ana", 7, 10 * number + at, (f"10.2.{number}.{at + 2}",)) for at in range(10))
            return msgspec.msgpack.encode([each for each in tasks if each.index not in ended])

        node.wire.join(f"m{number}").register(METHOD, answer)

    def hear(number: int, version: int) -> None:
        card = NetworkCard(version, "127.0.0.2", (f"10.2.{number}.0/24",), True, node.part.card().digests)
        node.part.heard(f"m{number}", msgspec.msgpack.encode(card))

    asked, ended = list[int](), set[int]()
    async with running(routed=True) as node:
        await node.run_a_task()
        for number in range(100):
            serve(number)
            hear(number, 1)
        await trio.sleep(1)
        assert (len(asked), len(node.bridge.let_in), node.bridge.told) == (100, 1000, 1000)
        ended.add(59)
        hear(5, 2)
        await trio.sleep(1)
        assert (asked[100:], len(node.bridge.let_in), node.bridge.told) == ([5], 999, 1001)
        assert [each.addresses for each in node.part.tasks_of(NameQuery(7, 123))] == [("10.2.12.5",)]
        assert len(list(node.part.tasks_of(NameQuery(7, None)))) == 999
        await node.run_a_task("ben")
        assert node.bridge.told == 1001
