"""Tests for etcd membership planning while hosts join, become unreachable and fail permanently, in virtual time."""

import random

import pytest

from cluster.replication.planner import (
    Add,
    CandidateHost,
    EtcdMember,
    Promote,
    Remove,
    choose_members,
    failure_tolerance,
    next_step,
    quorum,
)

STEP_S = 30.0
SILENT_MAX_S = 3_600.0


class World:
    """A model of hosts and their etcd.

    It applies planned steps while it has a quorum, and a learner catches up within two steps.
    """

    def __init__(self, hosts: list[CandidateHost]) -> None:
        self.hosts = {host.name: host for host in hosts}
        self.members = {name: EtcdMember(name, name) for name in choose_members(hosts)}
        self.off: set[str] = set()
        self.blank: set[str] = set()
        """Hosts that are reachable but have lost the data of their etcd member."""
        self.steps = 0

    def voters(self) -> list[EtcdMember]:
        return [member for member in self.members.values() if not member.is_learner]

    def spare(self) -> int:
        return failure_tolerance(
            len(self.voters()), sum(member.host not in self.off | self.blank for member in self.voters())
        )

    def seen(self) -> list[CandidateHost]:
        return [
            CandidateHost(host.name, host.rack, host.name not in self.off, host.leaving) for host in self.hosts.values()
        ]

    def tick(self) -> None:
        for name, member in self.members.items():
            silent_s = member.silent_s + STEP_S if name in self.off | self.blank else 0.0
            learned = member.is_learner and not silent_s
            lost = name in self.blank
            self.members[name] = EtcdMember(name, name, member.is_learner, learned, silent_s, lost)
        if self.spare() < 0:
            return
        before = self.spare()
        step = next_step(self.seen(), list(self.members.values()), SILENT_MAX_S)
        self.steps += step is not None
        match step:
            case Add(host):
                assert host not in self.members
                assert host not in self.off
                self.members[host] = EtcdMember(host, host, is_learner=True)
            case Promote(member):
                assert self.members[member.id].caught_up
                self.members[member.id] = EtcdMember(member.id, member.host)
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


def hosts(count: int, racks: int = 1) -> list[CandidateHost]:
    return [CandidateHost(f"n{number:02}", f"r{number % racks}") for number in range(count)]


@pytest.mark.parametrize("seed", range(60))
@pytest.mark.slow
def test_members_are_replaced_as_hosts_fail_permanently_one_by_one(seed: int) -> None:
    """etcd replaces each failed member before the next host fails, until three hosts remain."""
    rng = random.Random(seed)
    world = World(hosts(rng.randint(4, 14), rng.randint(1, 4)))
    world.settle()
    while len(world.hosts) > 3:
        gone = rng.choice(sorted(world.hosts))
        world.off.add(gone)
        if rng.random() < 0.5:
            del world.hosts[gone]  # removed from the cluster immediately
        world.settle(int(SILENT_MAX_S / STEP_S) + 30)
        world.hosts.pop(gone, None)
        assert not world.names & world.off, "a lost host is still a member"
        assert world.spare() >= 1
    steps = world.steps
    world.settle()
    assert world.steps == steps, "it never comes to rest"


@pytest.mark.parametrize("seed", range(60))
def test_flapping_hosts_never_cause_quorum_loss(seed: int) -> None:
    rng = random.Random(seed)
    world = World(hosts(rng.randint(3, 12), 3))
    for _ in range(400):
        world.tick()
        if rng.random() < 0.1:
            world.off ^= {rng.choice(sorted(world.hosts))}
        # Limit the failures to the number that etcd tolerates. There is no guarantee beyond that.
        while world.spare() < 0:
            world.off.remove(rng.choice(sorted(world.off & world.names)))
    world.off.clear()
    world.settle()
    assert len(world.names) in (3, 5)
    assert world.spare() >= 1


def test_unreachable_host_remains_member_for_an_hour() -> None:
    world = World(hosts(4))
    world.off.add(lost := min(world.names))
    world.settle(int(SILENT_MAX_S / STEP_S) - 1)
    assert lost in world.names
    world.settle(10)
    assert lost not in world.names
    assert len(world.names) == 3


def test_drained_host_is_removed_after_its_successor_is_promoted() -> None:
    world = World(hosts(4))
    leaving = min(world.names)
    world.hosts[leaving] = CandidateHost(leaving, "r0", leaving=True)
    for _ in range(10):
        world.tick()
        assert world.spare() >= 1
    assert leaving not in world.names


def test_membership_never_changes_with_only_three_hosts() -> None:
    world = World(hosts(3))
    world.off.add("n01")
    world.settle(1_000)
    assert (world.names, world.steps) == ({"n00", "n01", "n02"}, 0)


def test_host_that_lost_its_disk_rejoins_if_no_other_host_is_available() -> None:
    world = World(hosts(3))
    world.blank.add("n01")
    world.settle(10)
    assert world.names == {"n00", "n01", "n02"}
    assert (world.spare(), world.steps) == (1, 3)


def test_members_are_spread_across_racks_or_chosen_by_operator() -> None:
    some = [
        CandidateHost("a1", "a"),
        CandidateHost("a2", "a"),
        CandidateHost("a3", "a"),
        CandidateHost("b1", "b"),
        CandidateHost("c1", "c"),
    ]
    assert {name[0] for name in choose_members(some)} == {"a", "b", "c"}
    assert set(choose_members(some, requested=("a1", "a2", "a3"))) == {"a1", "a2", "a3"}
    assert len(choose_members(hosts(9))) == 3
    assert len(choose_members(hosts(10))) == 5
    assert (quorum(3), quorum(5)) == (2, 3)


def test_members_move_to_new_racks_when_available() -> None:
    world = World(hosts(3))
    world.hosts["z1"] = CandidateHost("z1", "other")
    world.settle(10)
    assert "z1" in world.names
    assert len(world.names) == 3


def test_replacement_for_a_member_that_has_returned_displaces_no_other_member():
    learner = EtcdMember("n4", "n4", is_learner=True, caught_up=True)
    members = [*(EtcdMember(name, name) for name in ("n2", "n3", "n6")), learner]
    assert next_step([CandidateHost(member.host) for member in members], members, STEP_S) == Remove(learner)


def test_host_that_awaits_its_reboot_is_added_last():
    hosts = [*map(CandidateHost, ("n1", "n2", "n4")), CandidateHost("n3", awaits_reboot=True)]
    assert next_step(hosts, [EtcdMember(name, name) for name in ("n1", "n2")], STEP_S) == Add("n4")
