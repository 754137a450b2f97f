"""Gossip admits only agents with a supported protocol version, and announces each agent's range."""

import pytest

from cluster import GossipConfig, Status
from cluster.gossip.config import PROTOCOL_MAX, PROTOCOL_MIN
from scheduler.model.cluster_version import CURRENT, PREVIOUS
from sim.gossip.world import GossipWorld
from sim.kernel import Kernel
from sim.network import Network
from tests.cluster.gossip_runs import run, states

PREVIOUS_RELEASE = GossipConfig(protocol_min=PREVIOUS, protocol_max=PREVIOUS)


def start(seed=1, **configs):
    kernel = Kernel(seed)
    world = GossipWorld(kernel, Network(kernel))
    for name, config in configs.items():
        world.config = config
        node = world.add(name)
        node.boot([next(iter(world.nodes.values())).address])
    run(world, 5)
    return world


def names(world, node):
    return {member.name for member in world.nodes[node].machine.members() if member.state <= Status.SUSPECT}


def apply(world, name, method, argument):
    node = world.nodes[name]
    node.perform(getattr(node.machine, method)(world.kernel.now, argument))


def test_protocols_are_the_supported_cluster_versions():
    assert (PROTOCOL_MIN, PROTOCOL_MAX) == (PREVIOUS, CURRENT)


def test_previous_release_is_a_member_and_its_range_is_visible():
    world = start(new=GossipConfig(), old=PREVIOUS_RELEASE)
    assert states(world, "old") == states(world, "new") == {Status.ALIVE}
    assert world.nodes["new"].machine.member("old").protocol_max == PREVIOUS
    assert not any(node.machine.counters.packets_bad for node in world.nodes.values())


@pytest.mark.parametrize("old", [PREVIOUS_RELEASE, GossipConfig(protocol_min=1, protocol_max=1)])
def test_agent_without_a_common_version_does_not_join_and_is_reported(old):
    world = start(new=GossipConfig(protocol_min=PROTOCOL_MAX), old=old)
    assert (names(world, "new"), names(world, "old")) == ({"new"}, {"old"})
    assert set(world.nodes["new"].machine.excluded()) == {"old"}


def test_joining_agent_learns_the_version_of_a_newer_cluster():
    world = start(newer=GossipConfig(protocol_min=CURRENT + 1, protocol_max=CURRENT + 2), joining=GossipConfig())
    assert world.nodes["joining"].machine.has_synchronized
    assert world.nodes["joining"].machine.excluded()["newer"].protocol_min == CURRENT + 1


def test_new_host_joins_a_cluster_that_has_raised_its_version():
    world = start(risen=GossipConfig(protocol_min=PROTOCOL_MAX), new=GossipConfig(protocol_min=1))
    assert world.nodes["new"].machine.member("risen").protocol_min == PROTOCOL_MAX
    assert states(world, "new") == {Status.ALIVE}


@pytest.mark.parametrize("seed", range(5))
def test_raising_the_version_cuts_off_a_running_agent_of_the_previous_release(seed):
    world = start(seed, a=GossipConfig(), b=GossipConfig(), c=GossipConfig(), old=PREVIOUS_RELEASE)
    for name in "abc":
        apply(world, name, "require_protocol", PROTOCOL_MAX)
    run(world, 300)
    assert [names(world, name) for name in "abc"] == [set("abc")] * 3
    assert names(world, "old") == {"old"}
