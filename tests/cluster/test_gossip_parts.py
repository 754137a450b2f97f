"""Tests for the components of gossip: suspicion timeouts, local health, rumour budgets, versioned state, the ring and
configuration.
"""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster import GossipConfig, InvalidConfig, InvalidState
from cluster.gossip import wire
from cluster.gossip.config import ENTRY_BYTES_MAX, STATE_BYTES_MAX, STATE_KEYS_MAX
from cluster.gossip.dissemination import RumourQueue
from cluster.gossip.errors import IllegalTransition
from cluster.gossip.membership import TRANSITIONS, MemberEntry, MemberTable
from cluster.gossip.state import Buckets, StateStore
from cluster.gossip.suspicion import LocalHealth, Suspicion, timeout_s
from cluster.gossip.wire import Status

CONFIG = GossipConfig()


def alive(name: str, boot: int = 1, incarnation: int = 0) -> wire.Alive:
    return wire.Alive(name, "10.0.0.1", 1 + hash(name) % 60000, boot, incarnation, name.encode().ljust(8)[:8], 1, 1)


# -- Suspicion


@given(st.integers(2, 5000), st.booleans())
def test_confirmations_only_shorten_suspicion_timeout(members: int, silent: bool) -> None:
    times = [timeout_s(CONFIG, members, count, silent) for count in range(6)]
    assert times == sorted(times, reverse=True)
    assert min(times) >= CONFIG.suspicion_min_s
    assert timeout_s(CONFIG, members, 1, silent=True) >= timeout_s(CONFIG, members, 1, silent=False)


def test_fully_confirmed_timeout_is_minimal_and_longer_for_silent_host() -> None:
    assert timeout_s(CONFIG, 30, CONFIG.suspicion_confirmations, silent=False) == CONFIG.suspicion_min_s
    assert timeout_s(CONFIG, 30, 0, silent=False) == CONFIG.suspicion_min_s * CONFIG.suspicion_max_factor
    assert timeout_s(CONFIG, 30, 3, silent=True) == CONFIG.suspicion_min_s * CONFIG.silent_factor


def test_memberlist_config_gives_memberlist_timeouts() -> None:
    config = GossipConfig.memberlist_like()
    assert timeout_s(config, 1000, 2, silent=True) == pytest.approx(4 * 3)
    assert timeout_s(config, 100, 0, silent=False) == pytest.approx(6 * 4 * 2)
    assert config.retransmissions(60) == 8


def test_each_node_confirms_a_suspicion_only_once() -> None:
    suspicion = Suspicion(0.0, "a", silent=False)
    assert not suspicion.confirm("a", False, 3)
    assert suspicion.confirm("b", False, 3)
    assert not suspicion.confirm("b", False, 3)
    assert suspicion.confirm("b", True, 3), "that the host answers is news even from the same accuser"
    assert suspicion.confirmations == 1


@given(st.lists(st.integers(-5, 20)))
def test_local_health_stays_within_bounds(steps: list[int]) -> None:
    health = LocalHealth(8)
    for step in steps:
        health.change(step)
        assert 0 <= health.score <= 8


# -- Rumours


@given(st.integers(1, 12), st.lists(st.integers(0, 20), max_size=200))
def test_rumour_respects_budget_and_is_never_sent_twice_to_a_peer(budget: int, peers: list[int]) -> None:
    spreader = RumourQueue()
    spreader.add("x", b"rumour", source="p0")
    recipients: list[int] = []
    for peer in peers:
        if spreader.take(f"p{peer}", 100, budget):
            recipients.append(peer)
    assert len(recipients) == len(set(recipients)) == min(budget, len(set(peers) - {0}))
    assert 0 not in recipients


def test_least_sent_rumour_goes_first_and_newer_replaces_older() -> None:
    spreader = RumourQueue()
    spreader.add("a", b"aaaa1")
    spreader.take("p", 100, 9)
    spreader.add("b", b"bbbb1")
    assert spreader.take("q", 5, 9) == [b"bbbb1"]
    spreader.add("a", b"aaaa2")
    assert spreader.take("r", 5, 9) == [b"aaaa2"]
    assert len(spreader) == 2


@given(st.lists(st.integers(1, 60), min_size=1, max_size=300), st.integers(0, 500))
def test_rumours_never_exceed_packet_space(sizes: list[int], room: int) -> None:
    spreader = RumourQueue()
    for number, size in enumerate(sizes):
        spreader.add(number, bytes(size))
    assert sum(map(len, spreader.take("p", room, 3))) <= room


# -- State

writes = st.lists(st.tuples(st.sampled_from("abc"), st.none() | st.binary(max_size=9)), min_size=1, max_size=12)


@given(writes, st.randoms(use_true_random=False))
def test_replicas_converge_despite_reordered_and_duplicate_deltas(
    changes: list[tuple[str, bytes | None]], rng: random.Random
) -> None:
    owner = StateStore()
    replica = StateStore()
    entries = [entry for key, value in changes if (entry := owner.write("n", 1, key, value)) is not None]
    deltas = [*entries, *rng.sample(entries, len(entries) // 2)]
    rng.shuffle(deltas)
    for entry in deltas:
        replica.merge("n", 1, (entry,))
    assert replica.values("n") == owner.values("n")
    assert replica.digest("n") == owner.digest("n")


def test_state_of_newer_boot_replaces_and_older_boot_is_ignored() -> None:
    store = StateStore()
    store.merge("n", 2, (wire.Entry("k", 9, b"new"),))
    assert store.merge("n", 1, (wire.Entry("k", 99, b"old"),)) == []
    assert store.values("n") == {"k": b"new"}
    store.merge("n", 3, (wire.Entry("j", 1, b"newest"),))
    assert store.values("n") == {"j": b"newest"}


def test_node_state_size_is_limited() -> None:
    store = StateStore()
    full = b"x" * (ENTRY_BYTES_MAX - 1)
    for number in range(STATE_BYTES_MAX // ENTRY_BYTES_MAX):
        store.write("n", 1, "klm"[number], full)
    digest = store.digest("n")
    for key, value in (("k", full + b"x"), ("j", b"x"), ("", b""), ("k" * 33, b"")):
        with pytest.raises(InvalidState):
            store.write("n", 1, key, value)
    assert store.digest("n") == digest
    for number in range(STATE_KEYS_MAX + 5):
        store.merge("m", 1, (wire.Entry(f"k{number}", 1, bytes(900)),))
    assert sum(map(len, store.values("m").values())) <= 2 * STATE_BYTES_MAX


@given(st.dictionaries(st.integers(0, 2**32 - 1), st.integers(1, 2**63 - 1), max_size=40), st.integers(0, 8))
def test_digest_buckets_differ_exactly_where_member_tables_differ(digests: dict[int, int], power: int) -> None:
    one = Buckets()
    two = Buckets()
    for number, digest in digests.items():
        one.put(number, 1)
        one.put(number, digest)
        two.put(number, digest)
    assert one.root == two.root
    assert one.fold(2**power) == two.fold(2**power)
    two.put(77, 5)
    differing = {index for index in range(2**power) if one.fold(2**power)[index] != two.fold(2**power)[index]}
    assert differing == ({77 % 2**power} if digests.get(77) != 5 else set())


# -- Member table


def test_member_status_follows_transition_table() -> None:
    for old in Status:
        for new in Status:
            table = MemberTable("me")
            entry = MemberEntry(alive("n"), old, 0.0)
            table.put(entry)
            if old == new or (old, new) in TRANSITIONS:
                table.change(entry, new, 1.0)
            else:
                with pytest.raises(IllegalTransition):
                    table.change(entry, new, 1.0, alive("n", 2))
                assert (entry.status, entry.alive.boot_epoch, entry.since_s) == (old, 1, 0.0)


@given(st.lists(st.tuples(st.integers(0, 9), st.sampled_from(Status)), max_size=60), st.randoms(use_true_random=False))
def test_random_samples_and_probe_ring_contain_the_live_members(
    steps: list[tuple[int, Status]], rng: random.Random
) -> None:
    table = MemberTable("me")
    for number, status in steps:
        entry = table.get(f"n{number}")
        if entry is None:
            table.put(MemberEntry(alive(f"n{number}"), status, 0.0))
        elif status == Status.LEFT and entry.status != Status.ALIVE:
            table.forget(entry)
        elif (entry.status, status) in TRANSITIONS:
            table.change(entry, status, 0.0)
    live = {entry.name for entry in table if entry.live}
    assert {entry.name for entry in table.live} == live
    assert {entry.name for entry in table.sample(rng, 20)} == live
    drawn = [entry.name for entry in table.sample(rng, 3)]
    assert len(drawn) == len(set(drawn)) == min(3, len(live))
    assert set(table.failed) == {entry.name for entry in table if entry.status == Status.FAILED}
    targets = table.ring_targets(2)
    assert sum(entry.live for entry in targets) == min(1, len(live))


# -- Configuration


@pytest.mark.parametrize(
    "wrong",
    [
        {"probe_interval_s": 0.0},
        {"probe_timeout_s": 0.6},
        {"suspicion_min_s": float("nan")},
        {"suspicion_min_s": 0.5},
        {"silent_factor": 0.5},
        {"spread_fanout": 0},
        {"rejoin_min_s": 99.0},
        {"protocol_min": 3, "protocol_max": 2},
        {"indirect_probes": -1},
    ],
)
def test_inconsistent_config_is_rejected(wrong: dict[str, float]) -> None:
    with pytest.raises(InvalidConfig):
        GossipConfig(**wrong)  # type: ignore[arg-type]


def test_rumour_budget_never_exceeds_memberlist() -> None:
    for members in (1, 5, 10, 30, 60, 100, 1000, 5000):
        assert CONFIG.retransmissions(members) <= GossipConfig.memberlist_like().retransmissions(members)


@pytest.mark.parametrize(("name", "value"), [("silent_factor", 0.5), ("forward_again_s", 50.0)])
def test_config_error_names_the_invalid_setting(name: str, value: float) -> None:
    with pytest.raises(InvalidConfig, match=f"^{name}: {value}"):
        GossipConfig(**{name: value})
