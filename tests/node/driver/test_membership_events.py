"""Tests for converting gossip into membership events for the scheduler, and for claiming node numbers.

Gossip runs in virtual time.
"""

import random
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path

import msgspec
import pytest
import trio

from cluster import Member, MemberChanged, StateChanged, Status
from node.driver import home_registry
from node.driver.home_registry import HomeRegistry, decode
from node.driver.members import ANNOUNCEMENT_KEY, RETIRED_METHOD, Members, NodeAnnouncement
from node.peers.rpc import Peers
from scheduler.core.records import SERVICES
from scheduler.model.events import (
    Event,
    GossipReceived,
    MemberDown,
    MemberFailed,
    MemberForgotten,
    MemberLeft,
    MemberUp,
)
from scheduler.model.timeline import Timeline
from tests.node.shell import Wire
from tests.scheduler.services.service_cluster import ServiceCluster

TIMELINES = (Timeline("t"),)


class FakeGossipNetwork:
    """A fake gossip network that delivers each update after a random delay, or immediately if it has no nursery."""

    def __init__(self, nursery: trio.Nursery | None = None, seed: int = 0, delay_s_max: float = 0.0) -> None:
        self._nursery = nursery
        self._random = random.Random(seed)
        self._delay_s_max = delay_s_max
        self.wire = Wire()
        self.nodes: dict[str, GossipNode] = {}

    def join(self, name: str, boot_epoch: int = 1) -> GossipNode:
        node = self.nodes[name] = GossipNode(name, self, boot_epoch)
        for other in list(self.nodes.values()):
            if other is not node:
                other.set_member_status(node.name)
                node.set_member_status(other.name)
                for key, value in other.published.items():
                    node.receive(other.name, key, value)
        return node

    def spread(self, name: str, key: str, value: bytes, version: int) -> None:
        for other in self.nodes.values():
            if other.name == name:
                continue
            if self._nursery is None:
                other.receive(name, key, value, version)
            else:
                self._nursery.start_soon(self._later, other, name, key, value, version)

    async def _later(self, other: GossipNode, name: str, key: str, value: bytes, version: int) -> None:
        await trio.sleep(self._random.uniform(0, self._delay_s_max))
        other.receive(name, key, value, version)


class GossipNode:
    """One node's fake gossip endpoint and its `Members`."""

    def __init__(self, name: str, network: FakeGossipNetwork, boot_epoch: int) -> None:
        self.name = name
        self.boot_epoch = boot_epoch
        self.published: dict[str, bytes] = {}
        self._network = network
        self._known: dict[str, Member] = {}
        self._versions = count(1)
        self._newest: dict[tuple[str, str], int] = {}
        self._states: dict[str, dict[str, bytes]] = {}
        self.peers: Peers = network.wire.join(name)
        self.members_ = Members(name, self, self.peers, name)
        self.events: list[Event] = []
        self.appeared: list[str] = []

    def connect(self) -> None:
        self.members_.connect(self.events.append, self.appeared.append)

    def members(self) -> Sequence[Member]:
        return list(self._known.values())

    def member(self, name: str) -> Member | None:
        return self._known.get(name)

    def state_of(self, name: str) -> Mapping[str, bytes]:
        return self._states.get(name, {})

    def set_state(self, key: str, value: bytes) -> None:
        self.published[key] = value
        self._network.spread(self.name, key, value, next(self._versions))

    def remove(self, name: str, *, has_stopped: bool) -> None:
        if has_stopped and self._known[name].state is Status.DOWN:
            self.set_member_status(name, Status.LEFT)

    def set_member_status(self, name: str, state: Status | None = Status.ALIVE) -> None:
        member = Member(name, ("127.0.0.1", 1), Status.FAILED if state is None else state, 1, 1)
        self._known[name] = member
        if state is None:
            del self._known[name]
        self.members_.on_member(MemberChanged(member, None, state, "a test", self.name))

    def receive(self, name: str, key: str, value: bytes, version: int | None = None) -> None:
        """Apply a member's published value, unless a newer version was already received."""
        version = next(self._versions) if version is None else version
        if version < self._newest.get((name, key), 0):
            return
        self._newest[(name, key)] = version
        self._states.setdefault(name, {})[key] = value
        self.members_.on_state(StateChanged(name, key, value))


def encoded_status(number: int, boot_epoch: int = 1, *, settled: bool = True) -> bytes:
    return msgspec.msgpack.encode(NodeAnnouncement(number, settled, boot_epoch, "127.0.0.1:1", TIMELINES))


@pytest.fixture
def n1() -> GossipNode:
    node = FakeGossipNetwork().join("n1")
    node.connect()
    return node


def test_member_is_up_only_after_its_node_number_is_final(n1: GossipNode) -> None:
    n1.set_member_status("n2")
    n1.receive("n2", ANNOUNCEMENT_KEY, encoded_status(2, settled=False))
    assert n1.events == []
    assert n1.members_.alive() == []
    n1.receive("n2", ANNOUNCEMENT_KEY, encoded_status(2))
    assert n1.events == [MemberUp("n2", 2, 1, TIMELINES)]
    assert n1.members_.alive() == n1.appeared == ["n2"]
    assert n1.peers.home_of(1002) == "n2"


@pytest.mark.parametrize(
    ("state", "event"),
    [(Status.DOWN, MemberDown("n2")), (Status.FAILED, MemberFailed("n2")), (Status.LEFT, MemberLeft("n2"))],
)
def test_down_failed_left_and_return_each_produce_their_event(state: Status, event: Event, n1: GossipNode) -> None:
    n1.set_member_status("n2")
    n1.receive("n2", ANNOUNCEMENT_KEY, encoded_status(2))
    n1.set_member_status("n2", Status.SUSPECT)
    assert n1.events == [MemberUp("n2", 2, 1, TIMELINES)], "a suspect is still up"
    n1.set_member_status("n2", state)
    assert n1.events[-1] == event
    assert n1.members_.alive() == []
    n1.set_member_status("n2")
    assert n1.events[-1] == MemberUp("n2", 2, 1, TIMELINES)


@pytest.mark.parametrize("state", [Status.LEFT, Status.DOWN])
async def test_retirement_removes_the_host_unless_it_has_restarted(state: Status) -> None:
    network = FakeGossipNetwork()
    removals = []
    *others, retiring = nodes = [network.join(name) for name in ("n1", "n2", "n3")]

    async def remove_host(name: str) -> None:
        removals.append(name)

    for number, node in enumerate(nodes, 1):
        node.members_.publish(number, 1, settled=True)
        node.members_.remove_host = remove_host
        node.connect()
    for node in others:
        node.set_member_status("n3", state)
    await retiring.peers.call("n1", RETIRED_METHOD, ("n3", 0), 5.0)
    assert not removals, "the notification is about an earlier start"
    await retiring.peers.call("n1", RETIRED_METHOD, ("n3", 1), 5.0)
    assert removals == ["n3"]


def test_new_boot_epoch_is_reported_without_intervening_failure(n1: GossipNode) -> None:
    n1.set_member_status("n2")
    n1.receive("n2", ANNOUNCEMENT_KEY, encoded_status(2, boot_epoch=1))
    n1.receive("n2", ANNOUNCEMENT_KEY, encoded_status(2, boot_epoch=2))
    assert n1.events == [MemberUp("n2", 2, 1, TIMELINES), MemberUp("n2", 2, 2, TIMELINES)]


def test_forgotten_member_is_removed_from_peers_and_alive_list(n1: GossipNode) -> None:
    n1.set_member_status("n2")
    n1.receive("n2", ANNOUNCEMENT_KEY, encoded_status(2))
    n1.set_member_status("n2", None)
    assert n1.events[-1] == MemberForgotten("n2")
    assert n1.peers.address_of("n2") is None
    assert n1.members_.alive() == []


def test_malformed_status_is_ignored_and_node_can_still_go_down(n1: GossipNode) -> None:
    n1.set_member_status("n2")
    n1.receive("n2", ANNOUNCEMENT_KEY, b"\xc1")
    assert n1.events == []
    n1.set_member_status("n2", Status.DOWN)
    assert n1.events == [MemberDown("n2")]


def test_only_report_and_leader_gossip_keys_reach_the_scheduler(n1: GossipNode) -> None:
    n1.set_member_status("n2")
    for key in ("report", "leader", "weather"):
        n1.receive("n2", key, b"x")
    assert n1.events == [GossipReceived("n2", "report", b"x"), GossipReceived("n2", "leader", b"x")]


def test_gossip_received_before_scheduler_connects_is_replayed() -> None:
    node = FakeGossipNetwork().join("n1")
    node.set_member_status("n2")
    node.receive("n2", ANNOUNCEMENT_KEY, encoded_status(2))
    node.receive("n2", "report", b"x")
    assert node.events == []
    node.connect()
    assert node.events == [MemberUp("n2", 2, 1, TIMELINES), GossipReceived("n2", "report", b"x")]


@pytest.mark.parametrize("seed", range(30))
async def test_concurrently_claimed_node_numbers_are_unique_and_small(
    seed: int, autojump_clock: trio.abc.Clock
) -> None:
    rng = random.Random(seed)
    names = [f"n{index}" for index in range(rng.randint(2, 12))]
    numbers: dict[str, int] = {}

    async def claim(node: GossipNode) -> None:
        await trio.sleep(rng.uniform(0, 5))
        numbers[node.name] = await node.members_.claim_number(
            boot_epoch=node.boot_epoch, seeds=True, probe_interval_s=1.0
        )
        node.members_.publish(numbers[node.name], node.boot_epoch, settled=True)

    async with trio.open_nursery() as nursery:
        network = FakeGossipNetwork(nursery, seed, delay_s_max=len(names).bit_length())
        nodes = [network.join(name, boot_epoch=rng.randint(1, 3)) for name in names]
        for node in nodes:
            nursery.start_soon(claim, node)
    assert len(set(numbers.values())) == len(names), f"seed {seed}: {numbers}"
    assert max(numbers.values()) <= 2 * len(names), f"seed {seed}: {numbers}"


async def test_node_with_seeds_claims_no_number_until_it_reaches_one(autojump_clock: trio.abc.Clock) -> None:
    node = FakeGossipNetwork().join("n1")
    with trio.move_on_after(1000):
        await node.members_.claim_number(boot_epoch=1, seeds=True, probe_interval_s=1.0)
        raise AssertionError("a number out of thin air")
    node.set_member_status("n2")
    node.receive("n2", ANNOUNCEMENT_KEY, encoded_status(1))
    assert await node.members_.claim_number(boot_epoch=1, seeds=True, probe_interval_s=1.0) == 2


# --- Registry of home nodes


def homes_of(node: GossipNode) -> set[tuple[str, int]]:
    return {(home.name, home.number) for home in decode(node.members_.homes.encoded()).homes}


async def test_new_node_learns_of_homes_that_gossip_has_forgotten() -> None:
    network = FakeGossipNetwork()
    old = network.join("n1")
    old.members_.homes.complete = True
    old.receive("n2", ANNOUNCEMENT_KEY, encoded_status(2))
    old.set_member_status("n2", None)
    old.members_.publish(1, 1, settled=True)
    new = network.join("n3")
    assert await new.members_.learn_homes(2, 1.0)
    assert homes_of(new) == {("n1", 1), ("n2", 2)}
    assert await new.members_.claim_number(boot_epoch=2, seeds=True, probe_interval_s=0.0) == 3
    assert new.members_.homes.holder(2) == "n2"


async def test_new_nodes_agree_that_no_earlier_homes_exist() -> None:
    network = FakeGossipNetwork()
    nodes = [network.join(name) for name in ("n1", "n2")]
    assert not await nodes[0].members_.learn_homes(2, 0.01), "the other may know something"
    nodes[1].members_.publish(0, 1, settled=False)
    assert await nodes[0].members_.learn_homes(2, 1.0)


def test_home_registry_survives_restart_and_tolerates_corrupt_file(tmp_path: Path) -> None:
    path = tmp_path / "homes"
    homes = HomeRegistry(path)
    homes.complete = True
    homes.note("n2", 2, "a", 5.0)
    path.write_bytes(homes.encoded())
    assert HomeRegistry(path).holder(2) == "n2"
    assert HomeRegistry(path).complete
    assert HomeRegistry(path).holder(2, except_timeline="a") == ""
    path.write_bytes(b"\xc1")
    assert not HomeRegistry(path).complete


def test_old_node_name_resolves_to_current_name_after_rename(n1: GossipNode) -> None:
    n1.members_.homes.note("old", 2, "t", 5.0)
    assert n1.members_.current_name("old") == "old"
    n1.set_member_status("new")
    n1.receive("new", ANNOUNCEMENT_KEY, encoded_status(2))
    assert [n1.members_.current_name(name) for name in ("old", "new", "n9")] == ["new", "new", "n9"]


async def test_failed_home_registry_write_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(home_registry, "RETRY_S", 0.01)
    path = tmp_path / "missing" / "homes"
    homes = HomeRegistry(path)
    homes.note("n2", 2, "a", 5.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(homes.persist_forever)
        await trio.sleep(0.05)
        path.parent.mkdir()
        with trio.fail_after(10):
            while not path.exists():
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    assert HomeRegistry(path).holder(2) == "n2"


@pytest.mark.parametrize(
    ("other", "yields"),
    [
        (encoded_status(1, boot_epoch=5), True),
        (encoded_status(1, boot_epoch=9), False),
        (encoded_status(2, boot_epoch=5), False),
    ],
)
def test_node_number_conflict_is_lost_by_node_that_started_last(n1: GossipNode, other: bytes, yields: bool) -> None:
    n1.members_.publish(1, 7, settled=True)
    n1.set_member_status("n2")
    n1.receive("n2", ANNOUNCEMENT_KEY, other)
    assert n1.members_.number_conflict.is_set() == yields


async def test_rebooted_node_receives_instances_if_its_digest_arrives_before_it_is_up() -> None:
    """An agent gossips the digest of its services while it starts, and announces itself only when it is ready."""
    cluster = ServiceCluster(2)
    cluster.deploy(1, replicas=1)
    cluster.until(lambda: cluster.healthy(1))
    (instance,) = cluster.show().instances
    running = cluster.world.hosts.pop(instance.node)
    (rebooted,) = cluster.world.hosts.values()
    cluster.world.hosts[running.name] = running
    digest = running.agent._parts.services.definitions.map.digest

    network = FakeGossipNetwork()
    observer = network.join(running.name)
    starting = network.join(rebooted.name)
    observer.connect()
    starting.set_state(SERVICES, digest)
    starting.members_.publish(rebooted.number, rebooted.boot_epoch + 1, settled=True)

    post = running.post
    rebooted.lose_power()
    cluster.advance(11)
    with pytest.MonkeyPatch.context() as patch:  # Replace the simulated gossip's events with those of `Members`.
        patch.setattr(running, "post", lambda event: isinstance(event, MemberUp | GossipReceived) or post(event))
        rebooted.power_on()
        cluster.advance(3)
    for event in observer.events:
        post(event)
    cluster.advance(10)
    assert cluster.serving(rebooted.name) == [1]


async def test_replicated_data_is_exchanged_only_if_it_differs_from_the_announced_digest():
    network = FakeGossipNetwork()
    data = {"n1": b"old", "n2": b"old"}
    for number, name in enumerate(data, start=1):
        node = network.join(name)
        node.peers.replicated.include("map", lambda name=name: data[name])
        node.connect()
        node.members_.publish(number, 1, settled=True)
    first, second = (node.members_ for node in network.nodes.values())
    assert (first.has_local_state("n2"), second.has_local_state("n1")) == (True, True)
    data["n2"] = b"new"
    assert (first.has_local_state("n2"), second.has_local_state("n1")) == (True, False), "the newer node sends its data"
    network.nodes["n1"].receive("n2", ANNOUNCEMENT_KEY, msgspec.msgpack.encode((2, True, 2, "127.0.0.1:1")))
    assert not first.has_local_state("n2"), "an earlier release announces no digest"
