"""Who the members of the cluster's etcd are, while hosts come, go silent and go for good, in virtual time."""

from __future__ import annotations

import random

import pytest

from node.ledger.managed_etcd.member_planner import (
    Add,
    Host,
    Member,
    Promote,
    Remove,
    choose,
    next_step,
    quorum,
    spare,
)

STEP_S = 30.0
SILENT_MAX_S = 3_600.0


class World:
    """Hosts and an etcd that does as it is told where its quorum lives, and learns within two steps."""

    def __init__(self, hosts: list[Host]) -> None:
        self.hosts = {host.name: host for host in hosts}
        self.members = {name: Member(name, name) for name in choose(hosts)}
        self.off: set[str] = set()
        self.blank: set[str] = set()
        """Hosts that are there, and know nothing of their member."""
        self.steps = 0

    def voters(self) -> list[Member]:
        return [member for member in self.members.values() if not member.learns]

    def spare(self) -> int:
        return spare(len(self.voters()), sum(member.host not in self.off | self.blank for member in self.voters()))

    def seen(self) -> list[Host]:
        return [Host(host.name, host.rack, host.name not in self.off, host.leaving) for host in self.hosts.values()]

    def tick(self) -> None:
        for name, member in self.members.items():
            silent_s = member.silent_s + STEP_S if name in self.off | self.blank else 0.0
            learned, lost = member.learns and not silent_s, name in self.blank
            self.members[name] = Member(name, name, member.learns, learned, silent_s, lost)
        if self.spare() < 0:
            return
        before = self.spare()
        step = next_step(self.seen(), list(self.members.values()), SILENT_MAX_S)
        self.steps += step is not None
        match step:
            case Add(host):
                assert host not in self.members
                assert host not in self.off
                self.members[host] = Member(host, host, learns=True)
            case Promote(member):
                assert self.members[member.id].learned
                self.members[member.id] = Member(member.id, member.host)
            case Remove(member):
                del self.members[member.id]
                self.blank.discard(member.host)
        assert self.spare() >= min(before, 0), f"{step} leaves too few"

    def settle(self, ticks: int = 200) -> None:
        for _ in range(ticks):
            self.tick()

    @property
    def names(self) -> set[str]:
        return {member.host for member in self.voters()}


def hosts(count: int, racks: int = 1) -> list[Host]:
    return [Host(f"n{number:02}", f"r{number % racks}") for number in range(count)]


@pytest.mark.parametrize("seed", range(60))
def test_hosts_are_lost_for_good_one_after_the_other(seed: int) -> None:
    """Each time etcd has found new members before the next one goes, until three hosts are left."""
    rng = random.Random(seed)
    world = World(hosts(rng.randint(4, 14), rng.randint(1, 4)))
    world.settle()
    while len(world.hosts) > 3:
        gone = rng.choice(sorted(world.hosts))
        world.off.add(gone)
        if rng.random() < 0.5:
            del world.hosts[gone]  # forgotten at once
        world.settle(int(SILENT_MAX_S / STEP_S) + 30)
        world.hosts.pop(gone, None)
        assert not world.names & world.off, "a lost host is still a member"
        assert world.spare() >= 1
    steps = world.steps
    world.settle()
    assert world.steps == steps, "it never comes to rest"


@pytest.mark.parametrize("seed", range(60))
def test_hosts_that_come_and_go_never_cost_the_quorum(seed: int) -> None:
    rng = random.Random(seed)
    world = World(hosts(rng.randint(3, 12), 3))
    for _ in range(400):
        world.tick()
        if rng.random() < 0.1:
            world.off ^= {rng.choice(sorted(world.hosts))}
        # As many as may be lost are lost at most: more than that is nobody's to promise.
        while world.spare() < 0:
            world.off.remove(rng.choice(sorted(world.off & world.names)))
    world.off.clear()
    world.settle()
    assert len(world.names) in (3, 5)
    assert world.spare() >= 1


def test_a_silent_host_keeps_its_place_for_an_hour() -> None:
    world = World(hosts(4))
    world.off.add(lost := min(world.names))
    world.settle(int(SILENT_MAX_S / STEP_S) - 1)
    assert lost in world.names
    world.settle(10)
    assert lost not in world.names
    assert len(world.names) == 3


def test_a_drained_host_goes_after_its_successor_has_a_vote() -> None:
    world = World(hosts(4))
    leaving = min(world.names)
    world.hosts[leaving] = Host(leaving, "r0", leaving=True)
    for _ in range(10):
        world.tick()
        assert world.spare() >= 1
    assert leaving not in world.names


def test_three_of_three_hosts_stay_whatever_happens() -> None:
    world = World(hosts(3))
    world.off.add("n01")
    world.settle(1_000)
    assert (world.names, world.steps) == ({"n00", "n01", "n02"}, 0)


def test_a_host_that_lost_its_disk_begins_anew_where_no_other_is_free() -> None:
    world = World(hosts(3))
    world.blank.add("n01")
    world.settle(10)
    assert world.names == {"n00", "n01", "n02"}
    assert (world.spare(), world.steps) == (1, 3)


def test_members_are_spread_over_racks_and_as_operators_ask() -> None:
    some = [Host("a1", "a"), Host("a2", "a"), Host("a3", "a"), Host("b1", "b"), Host("c1", "c")]
    assert {name[0] for name in choose(some)} == {"a", "b", "c"}
    assert set(choose(some, asked=("a1", "a2", "a3"))) == {"a1", "a2", "a3"}
    assert len(choose(hosts(9))) == 3
    assert len(choose(hosts(10))) == 5
    assert (quorum(3), quorum(5)) == (2, 3)


def test_members_move_to_other_racks_once_there_are_some() -> None:
    world = World(hosts(3))
    world.hosts["z1"] = Host("z1", "other")
    world.settle(10)
    assert "z1" in world.names
    assert len(world.names) == 3
