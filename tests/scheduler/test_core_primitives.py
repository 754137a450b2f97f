"""Tests for the scheduler's building blocks: timers, retransmission, ranks, configuration, spec validation and the
codec.
"""

import contextlib
import itertools

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler.core.effects import Effects
from scheduler.core.retransmit import Retransmitter
from scheduler.core.timers import Timers
from scheduler.model.codec import ITEMS_MAX, decode, encode
from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import BadMessage, InvalidSpec
from scheduler.model.gossip import LeaderStatus, decode_gossip
from scheduler.model.job import ArrayRange, Constraint, JobSpec, Operator
from scheduler.model.messages import Admit, DirectiveDeclined, Gone, Item, Stop
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId
from scheduler.model.validate import validate
from scheduler.queue.rank import rank

MIB = 1 << 20
SPEC = JobSpec("job", ("true",), Resources(100, MIB))

# --- Timers


@given(st.lists(st.tuples(st.integers(0, 4), st.one_of(st.none(), st.integers(0, 20))), max_size=60))
def test_timers_fire_in_order_of_latest_deadlines(steps):
    timers = Timers()
    model = {}
    for name, at in steps:
        if at is None:
            timers.cancel(("kind", name))
            model.pop(name, None)
        else:
            timers.set(("kind", name), at)
            model[name] = at
    assert timers.next() == (min(model.values()) if model else None)
    fired = []
    while (key := timers.pop_due(100, timers.mark)) is not None:
        fired.append(model.pop(key[1]))
    assert fired == sorted(fired)
    assert not model


def test_timer_that_rearms_itself_immediately_does_not_loop():
    timers = Timers()
    timers.set(("a", None), 1.0)
    mark = timers.mark
    assert timers.pop_due(1.0, mark) == ("a", None)
    timers.set(("a", None), 1.0)
    assert timers.pop_due(1.0, mark) is None
    assert timers.next() == 1.0


def test_rescheduling_timer_does_not_grow_heap():
    timers = Timers()
    for at in range(20_000):
        timers.set(("a", None), float(at))
    assert len(timers._heap) < 200


# --- Retransmission


class RetransmitHarness:
    """A `Retransmitter` with a fake clock and a record of its transmissions."""

    def __init__(self, window: int = 1000, wait_s: float | None = None) -> None:
        self.config = SchedulerConfig(window=window, retry_s=1.0, retry_max_s=8.0)
        self.timers = Timers()
        self.reachable = True
        self.sent: list[tuple[float, list[int]]] = []
        self.retransmitter: Retransmitter[int] = Retransmitter(
            "words", self.config, self.timers, lambda _: self.reachable, self.transmit, wait_s
        )
        self.now = 0.0

    def transmit(self, fx: Effects, peer: str, keys: list[int]) -> None:
        self.sent.append((fx.now, keys))

    def flush(self) -> None:
        self.retransmitter.flush(Effects(self.now))

    def run_to(self, end_s: float) -> None:
        while (due := self.timers.next()) is not None and due <= end_s:
            self.now = due
            self.timers.pop_due(due, self.timers.mark)
            self.retransmitter.on_timeout(Effects(due), "n2")
            self.flush()
        self.now = end_s


def test_unacknowledged_message_is_resent_with_bounded_backoff():
    sender = RetransmitHarness()
    sender.retransmitter.send("n2", 1)
    sender.flush()
    sender.run_to(60)
    times = [at for at, _ in sender.sent]
    pauses = [late - early for early, late in itertools.pairwise(times)]
    assert pauses == sorted(pauses)
    assert max(pauses) == 8.0
    assert len(times) > 5


def test_acknowledgements_stop_resends_without_delaying_other_messages():
    sender = RetransmitHarness()
    sender.retransmitter.send("n2", 0)
    for key in range(1, 50):
        sender.retransmitter.send("n2", key)
        sender.flush()
        sender.run_to(sender.now + 0.2)
        sender.retransmitter.acknowledge("n2", key)
        sender.flush()
    assert [keys for _, keys in sender.sent].count([0]) >= 2
    assert sum(len(keys) for _, keys in sender.sent) < 80


def test_retransmit_timeout_adapts_to_peer_latency():
    sender = RetransmitHarness(wait_s=0.05)

    def sends_until_acknowledged(key: int, latency_s: float) -> int:
        before = len(sender.sent)
        sender.retransmitter.send("n2", key)
        sender.flush()
        sender.run_to(sender.now + latency_s)
        sender.retransmitter.acknowledge("n2", key)
        sender.flush()
        return len(sender.sent) - before

    assert sends_until_acknowledged(0, 0.3) > 1
    assert [sends_until_acknowledged(key, 0.3) for key in range(1, 10)] == [1] * 9
    for key in range(10, 30):
        sends_until_acknowledged(key, 0.01)
    assert sends_until_acknowledged(30, 0.12) == 2


def test_send_window_limits_in_flight_messages():
    sender = RetransmitHarness(window=3)
    for key in range(7):
        sender.retransmitter.send("n2", key)
    sender.flush()
    assert sender.sent == [(0.0, [0, 1, 2])]
    sender.retransmitter.acknowledge("n2", 1)
    sender.flush()
    assert sender.sent[-1] == (0.0, [3])


def test_nothing_is_sent_to_unreachable_peer_until_it_returns():
    sender = RetransmitHarness()
    sender.reachable = False
    sender.retransmitter.send("n2", 1)
    sender.flush()
    sender.run_to(100)
    assert sender.sent == []
    sender.reachable = True
    sender.retransmitter.resend_all("n2")
    sender.flush()
    assert sender.sent == [(100, [1])]


# --- Ranks


def test_rank_orders_by_priority_then_age_then_id():
    ranks = [rank(0, 5.0, 1002), rank(1, 9.0, 1003), rank(0, 4.0, 1004), rank(0, 4.0, 1001)]
    assert [rank.job for rank in sorted(ranks)] == [1003, 1001, 1004, 1002]


# --- Configuration


@pytest.mark.parametrize(
    "wrong",
    [
        {"policy": "random"},
        {"retry_s": 10.0, "retry_max_s": 5.0},
        {"lost_grace_s": 700.0},
        {"restart_s": 400.0},
    ],
)
def test_invalid_config_is_rejected_with_field_name(wrong):
    with pytest.raises(InvalidSpec) as caught:
        SchedulerConfig(**wrong)
    assert caught.value.field in {*wrong, "retry_max_s", "left_grace_s", "restart_max_s"}


# --- Spec validation


@pytest.mark.parametrize(
    ("facts", "field"),
    [
        ({"name": ""}, "name"),
        ({"name": "../etc"}, "name"),
        ({"argv": ()}, "argv"),
        ({"argv": ("a\0b",)}, "argv"),
        ({"request": Resources(0, MIB)}, "cpu"),
        ({"request": Resources(1, MIB - 1)}, "memory"),
        ({"request": Resources(1, MIB, (("gpu", 0),))}, "extra gpu"),
        ({"request": Resources(1, MIB, (("b", 1), ("a", 1)))}, "extra"),
        ({"limit": Resources(50, 0)}, "limit of cpu"),
        ({"env": (("A=B", "c"),)}, "env"),
        ({"array": ArrayRange(5, 4)}, "array"),
        ({"array": ArrayRange(0, 9, 0)}, "array"),
        ({"array": ArrayRange(0, 1_000_000)}, "array"),
        ({"priority": 1 << 40}, "priority"),
        ({"attempts_max": 0}, "attempts_max"),
        ({"time_limit_s": 0.0}, "time_limit_s"),
        ({"time_limit_s": float("nan")}, "time_limit_s"),
        ({"stop_grace_s": -1.0}, "stop_grace_s"),
        ({"constraints": (Constraint("zone", Operator.IN),)}, "constraint on zone"),
        ({"argv": ("x" * 140_000,)}, "argv"),
    ],
)
@pytest.mark.parametrize("known", [None, SPEC])
def test_invalid_spec_is_rejected_with_field_name_even_after_similar_valid_spec(facts, field, known):
    with pytest.raises(InvalidSpec) as caught:
        validate(msgspec.structs.replace(SPEC, **facts), known=known)
    assert caught.value.field == field
    assert str(caught.value).startswith(f"{field}: ")


def test_spec_may_request_more_than_any_node_has():
    validate(msgspec.structs.replace(SPEC, request=Resources(1_000_000, 1 << 50), array=ArrayRange(0, 999_999, 1, 7)))


# --- Codec

IDS = st.builds(AllocationId, st.integers(0, 1 << 40), st.integers(0, 1 << 30), st.integers(1, 1 << 20))
ITEMS = st.one_of(
    st.builds(Stop, IDS, st.text(max_size=20)),
    st.builds(Gone, st.lists(IDS, max_size=5).map(tuple)),
    st.builds(DirectiveDeclined, st.integers(0, 9), st.integers(0, 9), st.integers(0, 9)),
    st.just(Admit(1001, "user", SPEC, ((0, 1),), 1)),
)


@given(st.lists(ITEMS, max_size=30), st.integers(100, 2000))
def test_scheduler_messages_round_trip_in_order_within_size_limit(items, size_max):
    messages = list(encode(items, size_max))
    assert [item for message in messages for item in decode(message, 1 << 20)] == items
    assert all(len(message) <= size_max or len(decode(message, 1 << 20)) == 1 for message in messages)


@given(st.binary(max_size=200))
def test_random_bytes_raise_only_bad_message(noise):
    for read in (
        lambda: decode(noise, 1 << 20),
        lambda: decode_gossip(noise, LeaderStatus),
        lambda: decode_gossip(noise, Report),
    ):
        with contextlib.suppress(BadMessage):
            read()


@given(st.lists(ITEMS, min_size=1, max_size=5), st.data())
def test_corrupted_messages_raise_only_bad_message(items, data):
    (message,) = encode(items, 1 << 20)
    position = data.draw(st.integers(0, len(message) - 1))
    damaged = message[:position] + bytes([data.draw(st.integers(0, 255))]) + message[position + 1 :]
    with contextlib.suppress(BadMessage):
        assert all(isinstance(item, Item) for item in decode(damaged, 1 << 20))


def test_message_size_and_item_count_are_limited():
    with pytest.raises(BadMessage, match="the limit is 99"):
        decode(b"x" * 100, 99)
    too_many = msgspec.msgpack.encode([DirectiveDeclined(1, 1, 1)] * (ITEMS_MAX + 1))
    with pytest.raises(BadMessage):
        decode(too_many, 1 << 20)
    too_long = msgspec.msgpack.encode([Gone((AllocationId(1, 1, 1),) * 1001)])
    with pytest.raises(BadMessage):
        decode(too_long, 1 << 20)
    assert len(list(encode([DirectiveDeclined(1, 1, 1)] * (ITEMS_MAX + 1), 1 << 20))) == 2
