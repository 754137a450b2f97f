"""Simulated gossip is deterministic for a given seed and meets its targets on small clusters."""

import pytest

from cluster import Status
from sim.gossip.converged import converge
from sim.gossip.run import format_report, run_gossip
from sim.gossip.world import GossipWorld
from sim.kernel import Kernel
from sim.network import Link, Network


def test_same_arguments_give_identical_report() -> None:
    reports = [run_gossip(12, 5, duration_s=60.0, loss=0.1, starved=2, updates=5) for _ in range(2)]
    assert reports[0].as_dict() == reports[1].as_dict()
    assert format_report(reports[0]) == format_report(reports[1])
    assert run_gossip(12, 6, duration_s=60.0, loss=0.1, starved=2, updates=5).as_dict() != reports[0].as_dict()


def test_updates_failure_detection_and_idle_traffic_meet_targets_at_sixty_nodes() -> None:
    report = run_gossip(60, 7, duration_s=100.0)
    assert report.update.missed == report.agent_down.missed == report.host_failed.missed == 0, format_report(report)
    assert report.update.each_p99_s <= 0.3
    assert report.agent_down.last_max_s <= 2.5
    assert report.host_failed.last_max_s <= 7
    assert report.rest_bytes_s <= 250
    assert report.false_deaths_healthy == report.false_deaths_starved == 0
    assert report.agreed


def test_preloaded_membership_matches_membership_learned_by_gossip() -> None:
    kernel = Kernel(1)
    world = GossipWorld(kernel, Network(kernel, Link()))
    nodes = [world.add(f"n{number}") for number in range(40)]
    for node in nodes:
        node.boot(())
        node.set_state("load", node.name.encode())
    converge([node.machine for node in nodes])
    late = world.add("late")
    late.boot([nodes[0].address])
    kernel.run_until(20.0)
    assert world.has_converged()
    for node in nodes:
        assert {(member.name, member.address, member.state) for member in node.machine.members()} == {
            (peer.name, peer.address, Status.ALIVE) for peer in world.nodes.values()
        }
    nodes[1].set_state("load", b"new")
    kernel.run_until(kernel.now + 5)
    for node in nodes:
        assert node.machine.state_of("n1")["load"] == b"new"
        assert node.machine.state_of("n3")["load"] == b"n3"
    assert late.machine.state_of("n1") == {"load": b"new"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 3])
def test_no_more_false_deaths_than_memberlist_with_starved_nodes_and_loss(seed: int) -> None:
    ours, theirs = (
        run_gossip(20, seed, rules=rules, duration_s=90.0, loss=0.2, starved=4, agents_killed=0, hosts_crashed=1)
        for rules in ("fofoca", "memberlist")
    )
    assert ours.false_deaths_healthy == 0, format_report(ours)
    assert ours.false_deaths_starved <= theirs.false_deaths_starved, f"seed {seed}"
    assert ours.host_failed.last_max_s <= theirs.host_failed.last_max_s


def test_partition_heals_within_run() -> None:
    report = run_gossip(12, 3, duration_s=140.0, partition_s=60.0, updates=3, agents_killed=1, hosts_crashed=0)
    assert 0 <= report.healed_s <= 30
    assert report.agreed


@pytest.mark.parametrize("wrong", [{"nodes": 1}, {"nodes": 9, "rules": "serf"}, {"nodes": 9, "starved": 9}])
def test_out_of_range_arguments_are_rejected_by_name(wrong: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"nodes|rules|starved"):
        run_gossip(seed=1, **wrong)  # type: ignore[arg-type]


def test_node_that_joins_large_cluster_does_not_forward_existing_state() -> None:
    kernel = Kernel(1)
    world = GossipWorld(kernel, Network(kernel, Link()))
    nodes = [world.add(f"n{number}") for number in range(34)]
    for node in nodes:
        node.boot(())
        node.set_state("report", bytes(200))
    converge([node.machine for node in nodes])
    late = world.add("late")
    late.boot([nodes[0].address])
    kernel.run_until(5.0)
    assert all(late.machine.state_of(node.name) for node in nodes)
    assert late.machine.counters.bytes_out_state < 200 * len(nodes)


def test_nodes_that_start_together_agree_within_seconds_although_their_load_keeps_changing() -> None:
    kernel = Kernel(2)
    world = GossipWorld(kernel, Network(kernel, Link(loss=0.3)))
    nodes = [world.add(f"n{number}") for number in range(40)]
    for number, node in enumerate(nodes):
        node.boot([nodes[number // 3].address, nodes[1].address])
        node.set_state("card", b"ready")
        kernel.at(number / 2, node.set_state, "load", b"%d" % number)
    kernel.run_until(15.0)
    assert all("card" in node.machine.state_of(other.name) for node in nodes for other in nodes)
