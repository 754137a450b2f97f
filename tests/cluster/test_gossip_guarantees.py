"""Tests for the guarantees of gossip in virtual time: failure detection, state propagation, partition healing and
resistance to bad input.
"""

import random

import pytest

from cluster import (
    Effect,
    Gossip,
    GossipConfig,
    Identity,
    KeyRing,
    MemberChanged,
    NameConflict,
    NotRunning,
    OpenStream,
    SendDatagram,
    StateChanged,
    Status,
    StreamReply,
)
from cluster.gossip import wire
from cluster.gossip.config import PACKET_BYTES_MAX, PROTOCOL_MAX
from sim.gossip.world import GossipWorld, SimNode
from sim.kernel import Kernel
from sim.network import Link, Network
from tests.cluster.gossip_runs import run, states


def make_world(count: int, seed: int = 1, link: Link | None = None, config: GossipConfig | None = None) -> GossipWorld:
    kernel = Kernel(seed)
    world = GossipWorld(kernel, Network(kernel, link), config or GossipConfig())
    world.start_converged(count)
    return world


def record(world: GossipWorld) -> list[tuple[float, str, object]]:
    log: list[tuple[float, str, object]] = []
    world.observer = lambda node, event: log.append((world.kernel.now, node.name, event))
    return log


# -- Failure detection


@pytest.mark.parametrize("seed", range(4))
def test_killed_agent_on_live_host_is_down_within_2_5_seconds(seed: int) -> None:
    world = make_world(30, seed)
    run(world, 5 + seed / 7)
    world.nodes["n3"].kill()
    run(world, 2.5)
    assert states(world, "n3") == {Status.DOWN}, f"seed {seed}"


@pytest.mark.parametrize("count", [2, 3, 4])
def test_small_cluster_detects_down_agent(count: int) -> None:
    world = make_world(count)
    run(world, 5)
    world.nodes["n1"].kill()
    run(world, 3)
    assert states(world, "n1") == {Status.DOWN}


@pytest.mark.parametrize("seed", range(4))
def test_crashed_host_is_failed_within_seven_seconds_and_never_down(seed: int) -> None:
    world = make_world(30, seed)
    log = record(world)
    run(world, 5 + seed / 7)
    world.network.set_host(world.nodes["n3"].address, up=False)
    world.nodes["n3"].kill()
    run(world, 7)
    assert states(world, "n3") == {Status.FAILED}, f"seed {seed}"
    assert not [event for _, _, event in log if isinstance(event, MemberChanged) and event.new == Status.DOWN]


def test_down_member_becomes_failed_when_its_host_dies() -> None:
    world = make_world(12)
    run(world, 5)
    world.nodes["n3"].kill()
    run(world, 60)
    assert states(world, "n3") == {Status.DOWN}, "a host that goes on refusing stays down for ever"
    world.network.set_host(world.nodes["n3"].address, up=False)
    run(world, 30)
    assert states(world, "n3") == {Status.FAILED}


def test_bad_link_does_not_turn_down_member_into_failed() -> None:
    world = make_world(12)
    run(world, 5)
    down = world.nodes["n3"]
    down.kill()
    run(world, 5)
    watchers = [
        node
        for node in world.nodes.values()
        if node.running and any(entry.name == "n3" for entry in node.machine._core.table.ring_targets(8))
    ]
    assert watchers
    for node in watchers:
        world.network.cut(node.address, down.address)
    run(world, 120)
    assert states(world, "n3") == {Status.DOWN}


def test_member_with_stopped_agent_stays_down_when_only_two_nodes_suspect_its_host() -> None:
    world = make_world(12)
    run(world, 5)
    down = world.nodes["n3"]
    down.kill()
    run(world, 5)
    for accuser in ("n1", "n2"):
        world.nodes["n5"].machine._membership.apply(wire.Suspect("n3", 1, 0, accuser, False), accuser)
    run(world, 120)
    assert states(world, "n3") == {Status.DOWN}


def test_suspicion_does_not_expire_during_local_stall() -> None:
    world = make_world(5)
    run(world, 2)
    machine = world.nodes["n1"].machine
    machine._membership.apply(wire.Suspect("n3", 1, 0, "n2", False), "n2")
    late = world.kernel.now + 3600
    failures = [event for event in machine.handle_timer(late) if isinstance(event, MemberChanged)]
    assert [event for event in failures if event.new == Status.FAILED] == []
    assert machine.member("n3").state == Status.SUSPECT  # type: ignore[union-attr]
    assert machine.next_timer() is not None
    assert machine.next_timer() >= late  # type: ignore[operator]


def test_bad_link_to_live_member_causes_no_false_failure() -> None:
    world = make_world(12)
    log = record(world)
    for pair in (("n1", "n3"), ("n3", "n1")):
        world.network.cut(world.nodes[pair[0]].address, world.nodes[pair[1]].address)
    run(world, 120)
    assert not [event for _, _, event in log if isinstance(event, MemberChanged) and event.new in (2, 3)]


def test_refused_port_alone_causes_no_false_failure() -> None:
    world = make_world(12)
    run(world, 2)
    liar = world.nodes["n1"]
    for _ in range(20):
        liar.perform(liar.machine.handle_refused(world.kernel.now, world.nodes["n3"].address))
        run(world, 0.3)
    assert states(world, "n3") == {Status.ALIVE}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_33_percent_packet_loss_causes_no_false_failure(seed: int) -> None:
    world = make_world(20, seed, Link(loss=0.33))
    log = record(world)
    run(world, 90)
    assert not [event for _, _, event in log if isinstance(event, MemberChanged) and event.new in (2, 3)], (
        f"seed {seed}"
    )


@pytest.mark.parametrize("seed", range(3))
def test_ten_second_stall_causes_no_false_failure(seed: int) -> None:
    world = make_world(20, seed)
    log = record(world)
    run(world, 5)
    for name in ("n3", "n4"):
        world.nodes[name].starve(10)
    run(world, 40)
    assert not [event for _, _, event in log if isinstance(event, MemberChanged) and event.new in (2, 3)], (
        f"seed {seed}"
    )
    assert world.nodes["n3"].machine.counters.stalls > 0
    assert world.has_converged()


def test_permanently_stalled_node_is_eventually_failed() -> None:
    world = make_world(12)
    run(world, 5)
    world.nodes["n3"].starve(1e6)
    run(world, 60)
    assert states(world, "n3") == {Status.FAILED} | set()


def test_loop_lag_degrades_local_health_and_acks_restore_it() -> None:
    world = make_world(5)
    run(world, 2)
    machine = world.nodes["n1"].machine
    world.nodes["n1"].starve(3.0)  # its timers fire three seconds late
    run(world, 3.1)
    assert machine.counters.stalls >= 1
    assert machine.counters.health >= 1
    run(world, 60)
    assert machine.counters.health == 0


# -- Identity


def test_refuted_suspicion_never_causes_failure() -> None:
    world = make_world(8)
    run(world, 2)
    target = world.nodes["n3"]
    accuser = world.nodes["n1"]
    log = record(world)
    for _ in range(15):
        identity = target.machine.identity
        lie = wire.Suspect("n3", identity.boot_epoch, identity.incarnation, "n1", False)
        accuser.machine._membership.apply(lie, "n2")
        run(world, 2)
    assert target.machine.identity.incarnation >= 10
    assert not [event for _, _, event in log if isinstance(event, MemberChanged) and event.new in (2, 3)]
    assert states(world, "n3") == {Status.ALIVE}


def test_restart_at_new_address_is_same_member_with_newer_boot() -> None:
    world = make_world(10)
    run(world, 3)
    node = world.nodes["n3"]
    node.kill()
    node.address = ("10.9.9.9", 7946)
    node.boot([world.nodes["n0"].address])
    run(world, 3)
    for other in world.nodes.values():
        member = other.machine.member("n3")
        assert member is not None
        assert (member.address, member.boot_epoch, member.state) == (("10.9.9.9", 7946), 2, Status.ALIVE)
        assert len(other.machine.members()) == 10


def test_instant_restart_is_not_a_failure() -> None:
    world = make_world(10)
    run(world, 3)
    log = record(world)
    node = world.nodes["n3"]
    node.kill()
    node.boot([world.nodes["n0"].address])
    run(world, 20)
    assert states(world, "n3") == {Status.ALIVE}
    failures = [event for _, _, event in log if isinstance(event, MemberChanged) and event.new in (2, 3)]
    assert not failures


def test_node_that_lost_its_boot_epoch_supersedes_its_earlier_identity() -> None:
    world = make_world(6)
    run(world, 2)
    node = world.nodes["n3"]
    node.kill()
    node.boot_epoch = 0
    node.machine._core.identity = Identity("n3", node.address, 9)
    for other in world.nodes.values():
        if other is not node:
            other.machine._membership.apply(wire.Alive("n3", *node.address, 9, 4, b"earlier!", 1, PROTOCOL_MAX), "")
    node.boot([world.nodes["n0"].address])
    run(world, 10)
    assert node.machine.identity.boot_epoch == 9
    assert node.machine.identity.incarnation > 4
    assert states(world, "n3") == {Status.ALIVE}


def test_name_conflict_is_reported_without_flapping() -> None:
    world = make_world(6)
    run(world, 2)
    log = record(world)
    impostor = SimNode(world, "n3", ("10.8.8.8", 7946))
    impostor.boot_epoch = 5
    impostor.boot([world.nodes["n0"].address])
    run(world, 20)
    assert [event for _, name, event in log if name == "n3" and isinstance(event, NameConflict)]
    changes = [event for _, name, event in log if name == "n0" and isinstance(event, MemberChanged)]
    assert len([event for event in changes if event.member.name == "n3"]) <= 3


def test_graceful_leave_is_not_a_failure_and_is_soon_forgotten() -> None:
    world = make_world(8, config=GossipConfig(forget_left_after_s=30.0))
    run(world, 2)
    log = record(world)
    node = world.nodes["n3"]
    node.call(node.machine.leave)
    run(world, 0.5)
    node.kill()
    run(world, 5)
    assert states(world, "n3") == {Status.LEFT}
    run(world, 120)
    assert states(world, "n3") == {None}
    statuses = {event.new for _, _, event in log if isinstance(event, MemberChanged)}
    assert statuses == {Status.LEFT, None}


def test_failed_member_is_forgotten_and_not_resurrected_by_anti_entropy() -> None:
    world = make_world(8, config=GossipConfig(forget_after_s=60.0))
    run(world, 2)
    world.network.set_host(world.nodes["n3"].address, up=False)
    world.nodes["n3"].kill()
    run(world, 20)
    assert states(world, "n3") == {Status.FAILED}
    run(world, 150)
    assert states(world, "n3") == {None}


def test_removal_of_failed_member_spreads_and_member_can_rejoin() -> None:
    world = make_world(8, config=GossipConfig(forget_left_after_s=30.0))
    run(world, 2)
    node = world.nodes["n3"]
    remover = world.nodes["n1"]
    remover.call(lambda now: remover.machine.remove(now, "n3"))
    run(world, 2)
    assert states(world, "n3") == {Status.ALIVE}
    world.network.set_host(node.address, up=False)
    run(world, 20)
    assert states(world, "n3") >= {Status.FAILED}
    remover.call(lambda now: remover.machine.remove(now, "n3"))
    run(world, 2)
    assert {other.machine.member("n3").state for name, other in world.nodes.items() if name != "n3"} == {Status.LEFT}
    world.network.set_host(node.address, up=True)
    run(world, 60)
    assert states(world, "n3") == {Status.ALIVE}


# -- State


def test_state_change_reaches_all_nodes_promptly_and_once() -> None:
    world = make_world(30)
    run(world, 3)
    log = record(world)
    world.nodes["n5"].set_state("note", b"70")
    run(world, 0.3)
    received = [(name, event) for _, name, event in log if isinstance(event, StateChanged)]
    assert sorted(name for name, _ in received) == sorted(name for name in world.nodes if name != "n5")
    assert {event for _, event in received} == {StateChanged("n5", "note", b"70")}
    assert all(node.machine.state_of("n5") == {"note": b"70"} for node in world.nodes.values())


@pytest.mark.parametrize("count", [2, 3, 8, 12])
def test_idle_cluster_wakes_only_for_probes(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    world = make_world(count)
    for node in world.nodes.values():
        node.set_state("tag", node.name.encode())
    run(world, 10)
    wakes = [0]
    handle_timer = Gossip.handle_timer

    def counted(machine: Gossip, now: float) -> list[Effect]:
        wakes[0] += 1
        return handle_timer(machine, now)

    monkeypatch.setattr(Gossip, "handle_timer", counted)
    run(world, 20)
    assert wakes[0] <= 1.3 * 20 * count, "one a second each, and now and then a comparison"


def test_setting_same_state_sends_nothing_and_none_deletes_it() -> None:
    world = make_world(5)
    node = world.nodes["n1"]
    node.set_state("note", b"1")
    run(world, 2)
    assert node.machine.set_state(world.kernel.now, "note", b"1") == []
    node.set_state("note", None)  # type: ignore[arg-type]
    run(world, 2)
    assert all(other.machine.state_of("n1") == {} for other in world.nodes.values())


def test_lost_rumour_is_repaired_by_anti_entropy() -> None:
    world = make_world(12)
    run(world, 3)
    node = world.nodes["n5"]
    addresses = [other.address for other in world.nodes.values()]
    world.network.partition([node.address], [address for address in addresses if address != node.address])
    node.set_state("load", b"70")
    run(world, 0.9)
    world.network.heal()
    run(world, 35)
    assert all(other.machine.state_of("n5") == {"load": b"70"} for other in world.nodes.values())
    assert world.has_converged()


def test_state_from_unknown_boot_epoch_does_not_make_member_tables_diverge() -> None:
    world = make_world(4)
    run(world, 2)
    one, two, three, last = world.nodes.values()
    last.kill()
    world.network.partition([one.address], [two.address, three.address])
    # Only the state of the next boot arrives. Its `Alive` message was lost.
    one.machine._anti_entropy.on_delta(wire.Delta("n3", last.boot_epoch + 1, (wire.Entry("load", 1, b"lost"),)), "n1")
    run(world, 5)
    world.network.heal()
    run(world, 60)
    assert world.has_converged()
    assert {bytes(node.machine.state_of("n3").get("load", b"")) for node in (one, two, three)} == {b""}
    last.boot([one.address])
    last.set_state("load", b"70")
    run(world, 5)
    assert all(node.machine.state_of("n3") == {"load": b"70"} for node in world.nodes.values())
    assert world.has_converged()


def test_joining_node_syncs_full_state_from_at_least_two_peers() -> None:
    world = make_world(20)
    for node in world.nodes.values():
        node.set_state("load", node.name.encode())
    run(world, 5)
    contacted: list[str] = []
    for node in world.nodes.values():
        node._on_request = (  # type: ignore[method-assign]
            lambda source, data, reply, node=node: (
                contacted.append(node.name),
                node.call(node._serve, data, source, reply),
            )
        )
        world.network.attach(node.address, on_datagram=node._on_datagram, on_request=node._on_request)
    late = world.add("late")
    late.boot([world.nodes["n0"].address])
    run(world, 2)
    assert late.machine.joined
    assert len(late.machine.members()) == 21
    assert all(late.machine.state_of(name) == {"load": name.encode()} for name in world.nodes if name != "late")
    assert len(set(contacted)) >= 2


# -- Healing


@pytest.mark.parametrize(("count", "seed"), [(2, 1), (5, 2), (24, 3)])
@pytest.mark.slow
def test_long_network_partition_heals_automatically(count: int, seed: int) -> None:
    world = make_world(count, seed)
    addresses = [node.address for node in world.nodes.values()]
    run(world, 2)
    world.network.partition(addresses[: count // 2], addresses[count // 2 :])
    run(world, 2 * 3600 if count < 24 else 600)
    assert states(world, "n0") >= {Status.FAILED}
    log = record(world)
    world.network.heal()
    run(world, 60)
    failures = [event for _, _, event in log if isinstance(event, MemberChanged) and event.new in (2, 3)]
    assert not failures, "the other side's verdicts are suspicions here, to be refuted first"
    assert all(states(world, name) == {Status.ALIVE} for name in world.nodes), f"seed {seed}"
    assert world.has_converged()


def test_fully_restarted_cluster_reforms_from_known_peers() -> None:
    world = make_world(10)
    run(world, 3)
    nodes = list(world.nodes.values())
    for node in nodes:
        node.kill()
    for number, node in enumerate(nodes):
        node.boot((), known_peers=[nodes[(number + step) % 10].address for step in (1, 2, 3)])
    run(world, 10)
    assert all(states(world, name) == {Status.ALIVE} for name in world.nodes)


def test_unreachable_seed_is_retried_indefinitely() -> None:
    kernel = Kernel(1)
    world = GossipWorld(kernel, Network(kernel))
    first = world.add("n0")
    second = world.add("n1")
    second.boot([first.address])
    run(world, 3600)
    first.boot(())
    run(world, 30)
    assert states(world, "n0") == states(world, "n1") == {Status.ALIVE}


def test_sixty_nodes_form_cluster_within_a_second_of_last_start() -> None:
    kernel = Kernel(1)
    world = GossipWorld(kernel, Network(kernel))
    nodes = [world.add(f"n{number}") for number in range(60)]
    for number, node in enumerate(nodes):
        kernel.after(number * 0.02, node.boot, [nodes[0].address] if number else [])
    kernel.run_until(60 * 0.02 + 1)
    assert all(len(node.machine.members()) == 60 for node in world.nodes.values())


# -- Untrusted input


def test_no_packet_exceeds_size_limit() -> None:
    world = make_world(40)
    sizes: list[int] = []
    send = world.network.send
    world.network.send = lambda source, target, data: (sizes.append(len(data)), send(source, target, data))  # type: ignore[method-assign]
    for node in world.nodes.values():
        node.set_state("report", bytes(1000))
        node.set_state("tag", b"x" * 15)
    run(world, 5)
    assert 1000 < max(sizes) <= PACKET_BYTES_MAX


def test_noise_and_packets_with_wrong_key_change_nothing() -> None:
    world = make_world(3)
    run(world, 2)
    node = world.nodes["n0"]
    rng = random.Random(1)
    digest = node.machine.digest
    members = node.machine.members()
    stranger = Gossip(GossipConfig(), Identity("n9", ("10.0.0.99", 1), 1), KeyRing(bytes([9]) * 32), rng)
    effects = stranger.start(0.0)
    effects += stranger.adopt(0.0, [node.machine.alive_message])
    effects += stranger.set_state(0.0, "k", b"v") + stranger.handle_timer(0.15) + stranger.handle_timer(1.1)
    packets = [effect.data for effect in effects if isinstance(effect, SendDatagram)]
    assert packets
    packets += [rng.randbytes(rng.randrange(1300)) for _ in range(300)]
    for packet in packets:
        assert node.machine.handle_datagram(world.kernel.now, packet, ("10.0.0.99", 1)) == []
        assert node.machine.handle_stream(world.kernel.now, packet, ("10.0.0.99", 1)) == []
    assert (node.machine.digest, node.machine.members()) == (digest, members)
    assert node.machine.counters.packets_bad == 2 * len(packets)


def test_reply_to_different_request_is_rejected() -> None:
    world = make_world(3)
    run(world, 2)
    one = world.nodes["n0"].machine
    two = world.nodes["n1"].machine
    for port in (1, 2):
        one._anti_entropy._open(("10.0.0.9", port), "")
    first, second = (effect for effect in one._take_effects() if isinstance(effect, OpenStream))
    (reply,) = [event for event in two.handle_stream(2.0, first.data, ("h", 1)) if isinstance(event, StreamReply)]
    one.handle_reply(2.0, second.stream_id, reply.data)
    assert one.counters.packets_bad == 1
    one.handle_reply(2.0, first.stream_id, reply.data)
    assert one.counters.packets_bad == 1


def test_use_before_start_and_second_start_raise() -> None:
    machine = Gossip(GossipConfig(), Identity("n", ("127.0.0.1", 1), 1), KeyRing(bytes(32)), random.Random(1))
    with pytest.raises(NotRunning):
        machine.handle_timer(0.0)
    machine.start(0.0)
    with pytest.raises(NotRunning):
        machine.start(0.0)


# -- Frequently changing state


@pytest.mark.parametrize("count", [2, 8, 32])
def test_frequent_update_in_small_cluster_costs_one_packet_per_peer(count: int) -> None:
    world = make_world(count)
    run(world, 5)
    log = record(world)
    packets = list[bytes]()
    send = world.network.send
    world.network.send = lambda source, target, data: (packets.append(data), send(source, target, data))  # type: ignore[method-assign]
    for payload in range(5):
        for node in world.nodes.values():
            node.set_state("load", bytes([payload]) * 200, often=True)
        run(world, 1)
    wanted = 5 * count * (count - 1)
    assert len([data for data in packets if len(data) > 200]) == wanted
    assert len([event for _, _, event in log if isinstance(event, StateChanged)]) == wanted


def test_lost_final_update_is_repaired_within_seconds() -> None:
    world = make_world(8)
    run(world, 5)
    node, *others = world.nodes.values()
    world.network.partition([node.address], [other.address for other in others])
    node.set_state("load", b"70", often=True)
    run(world, 0.01)
    assert not any(other.machine.state_of("n0") for other in others)
    world.network.heal()
    run(world, 4)
    assert all(other.machine.state_of("n0") == {"load": b"70"} for other in others)


def test_load_update_uses_less_than_half_the_bytes_of_other_updates() -> None:
    cost = {}
    for key in ("load", "other"):
        world = make_world(200)
        run(world, 5)
        before = sum(node.machine.counters.bytes_out_state for node in world.nodes.values())
        world.nodes["n3"].set_state(key, b"x" * 40)
        run(world, 1.5)
        informed = sum(key in node.machine.state_of("n3") for node in world.nodes.values())
        assert informed >= 180, "at once nearly all"
        cost[key] = sum(node.machine.counters.bytes_out_state for node in world.nodes.values()) - before
        run(world, 10)
        assert all(node.machine.state_of("n3") == {key: b"x" * 40} for node in world.nodes.values())
    assert cost["load"] < 0.5 * cost["other"]
