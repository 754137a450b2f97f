"""Tests for the outbox between schedulers.

Messages are ordered, batched and bounded, and undeliverable messages are dropped.
"""

from collections import Counter

import pytest
import trio
import trio.testing

from node.base.errors import PeerRefused
from node.driver.outbox import (
    BATCH_BYTES_MAX,
    LARGE_BATCH_BYTES,
    METHOD,
    REPLY_WAIT_S,
    WAITING_BYTES_MAX,
    WAITING_MAX,
    Outbox,
)
from scheduler.model.codec import encode
from scheduler.model.config import QUICK_RETRY_S
from scheduler.model.messages import ReportAck
from tests.node.peers.raw import raw
from tests.node.shell import Wire

ReceivedMessages = list[tuple[str, bytes]]


async def no_backlog() -> None:
    await trio.lowlevel.checkpoint()


def pair(wire: Wire, nursery: trio.Nursery) -> tuple[Outbox, ReceivedMessages]:
    """Return n1's outbox and a list of the messages that either node receives."""
    delivered: ReceivedMessages = []
    first = wire.join("n1")
    second = wire.join("n2")
    Outbox(
        second,
        lambda sender, *messages: delivered.extend((sender, message) for message in messages),
        no_backlog,
        nursery,
    )
    return Outbox(
        first,
        lambda sender, *messages: delivered.extend((sender, message) for message in messages),
        no_backlog,
        nursery,
    ), delivered


async def test_messages_are_batched_and_arrive_in_order(nursery: trio.Nursery, autojump_clock: trio.abc.Clock) -> None:
    wire = Wire(delay_s=1.0)
    outbox, delivered = pair(wire, nursery)
    for index in range(100):
        outbox.send("n2", b"%d" % index)
    await trio.sleep(10)
    for index in range(100, 103):
        outbox.send("n2", b"%d" % index)
    await trio.sleep(10)
    assert delivered == [("n1", b"%d" % index) for index in range(103)]
    assert wire.posts <= 4


async def test_acknowledgement_of_a_report_joins_the_next_call_or_arrives_before_a_retry(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    wire = Wire()
    outbox, delivered = pair(wire, nursery)
    (acknowledgement,) = encode([ReportAck(1_800_000_000, 100_000)])
    outbox.send("n2", acknowledgement)
    await trio.sleep(0.005)
    outbox.send("n2", b"next")
    await trio.sleep(0.001)
    assert (delivered, wire.posts) == ([("n1", acknowledgement), ("n1", b"next")], 1)
    outbox.send("n2", acknowledgement)
    await trio.sleep(QUICK_RETRY_S / 2)
    assert delivered[2:] == [("n1", acknowledgement)]
    assert outbox._queues == {}


async def test_message_to_local_node_bypasses_network(nursery: trio.Nursery) -> None:
    wire = Wire()
    outbox, delivered = pair(wire, nursery)
    outbox.send("n1", b"me")
    outbox.send("n1", b"again")
    await trio.testing.wait_all_tasks_blocked()
    assert delivered == [("n1", b"me"), ("n1", b"again")]
    assert wire.posts == 0


async def test_messages_to_unreachable_node_are_dropped_and_later_ones_arrive(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    wire = Wire(delay_s=0.1)
    outbox, delivered = pair(wire, nursery)
    wire.cut.add("n2")
    outbox.send("n2", b"lost")
    outbox.send("nobody", b"lost")
    await trio.sleep(10)
    assert outbox._queues == {}
    wire.cut.clear()
    outbox.send("n2", b"found")
    await trio.sleep(10)
    assert delivered == [("n1", b"found")]


@pytest.mark.parametrize("size_bytes", [1, 1 << 20])
async def test_queue_per_node_is_bounded_by_count_and_bytes(
    size_bytes: int, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    wire = Wire(delay_s=3.0)
    outbox, delivered = pair(wire, nursery)
    message = b"x" * size_bytes
    outbox.send("n2", message)
    await trio.testing.wait_all_tasks_blocked()
    for _ in range(min(WAITING_MAX * 2, 200 if size_bytes > 1 else WAITING_MAX * 2)):
        outbox.send("n2", message)
    queue = outbox._queues["n2"]
    assert len(queue.messages) <= WAITING_MAX
    assert queue.size_bytes == sum(map(len, queue.messages)) <= WAITING_BYTES_MAX
    outbox.send("n2", b"the newest")
    await trio.sleep(100)
    assert delivered[-1] == ("n1", b"the newest")


async def test_batch_size_is_bounded(nursery: trio.Nursery, autojump_clock: trio.abc.Clock) -> None:
    wire = Wire(delay_s=0.1)
    outbox, delivered = pair(wire, nursery)
    for _ in range(3):
        outbox.send("n2", b"y" * (BATCH_BYTES_MAX // 2 + 1))
    await trio.sleep(10)
    assert len(delivered) == wire.posts == 3


async def test_malformed_batch_is_rejected_without_affecting_later_ones(nursery: trio.Nursery) -> None:
    wire = Wire()
    _, delivered = pair(wire, nursery)
    with pytest.raises(PeerRefused, match="cannot decode deliver"):
        await wire.nodes["n1"].call("n2", raw(METHOD.name), b"\xc1", 1.0)
    await wire.nodes["n1"].call("n2", METHOD, [b"sound"], 1.0)
    assert delivered == [("n1", b"sound")]


class EchoScheduler:
    """A fake scheduler that echoes each message after a commit delay of `commit_s`."""

    def __init__(self, nursery: trio.Nursery, commit_s: float) -> None:
        self.nursery = nursery
        self.commit_s = commit_s
        self.outbox: Outbox | None = None

    def received(self, sender: str, *messages: bytes) -> trio.Event:
        done = trio.Event()
        self.nursery.start_soon(self._reply, sender, messages, done)
        return done

    async def _reply(self, sender: str, messages: tuple[bytes, ...], done: trio.Event) -> None:
        await trio.sleep(self.commit_s)
        assert self.outbox is not None
        for message in messages:
            self.outbox.send(sender, b"re: " + message)
        done.set()


def replying_pair(wire: Wire, nursery: trio.Nursery, commit_s: float) -> tuple[Outbox, EchoScheduler, list[bytes]]:
    """Return n1's outbox, n2's scheduler and a list of the messages that n1 receives."""
    delivered: list[bytes] = []
    first = wire.join("n1")
    second = wire.join("n2")
    machine = EchoScheduler(nursery, commit_s)
    machine.outbox = Outbox(second, machine.received, no_backlog, nursery)
    return Outbox(first, lambda _, *messages: delivered.extend(messages), no_backlog, nursery), machine, delivered


async def test_reply_is_piggybacked_on_response(nursery: trio.Nursery, autojump_clock: trio.abc.Clock) -> None:
    wire = Wire(delay_s=0.01)
    outbox, machine, delivered = replying_pair(wire, nursery, REPLY_WAIT_S / 2)
    outbox.send("n2", b"a")
    await trio.sleep(10)
    assert (delivered, wire.posts) == ([b"re: a"], 1)
    assert machine.outbox is not None
    assert (outbox._queues, machine.outbox._queues) == ({}, {})


async def test_reply_delayed_by_disk_is_sent_separately_from_response(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    wire = Wire(delay_s=0.01)
    outbox, _, delivered = replying_pair(wire, nursery, REPLY_WAIT_S * 20)
    outbox.send("n2", b"a")
    await trio.sleep(REPLY_WAIT_S * 2)
    assert outbox._queues == {}, "it has its answer"
    await trio.sleep(10)
    assert (delivered, wire.posts) == ([b"re: a"], 2)


async def test_reply_does_not_overtake_messages_in_flight(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    wire = Wire(delay_s=1.0)
    outbox, machine, delivered = replying_pair(wire, nursery, 0.0)
    assert machine.outbox is not None
    outbox.send("n2", b"a")
    await trio.sleep(0.95)
    machine.outbox.send("n1", b"first")
    await trio.sleep(20)
    assert delivered == [b"first", b"re: a"]


async def test_malformed_response_is_dropped(nursery: trio.Nursery, autojump_clock: trio.abc.Clock) -> None:
    wire = Wire()
    first = wire.join("n1")
    second = wire.join("n2")

    async def nonsense(sender: str, payload: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        return b"\xff nonsense"

    second.register(raw(METHOD.name), nonsense)
    delivered: list[bytes] = []
    outbox = Outbox(first, lambda _, *messages: delivered.extend(messages), no_backlog, nursery)
    outbox.send("n2", b"a")
    await trio.sleep(1)
    assert (delivered, outbox._queues) == ([], {})


async def test_timeout_grows_until_slow_node_can_respond(nursery: trio.Nursery, autojump_clock: trio.abc.Clock) -> None:
    outbox, delivered = pair(Wire(delay_s=8.0), nursery)
    for message in (b"timed out", b"second", b"third"):
        outbox.send("n2", message)
        await trio.sleep(10)
    assert delivered == [("n1", b"second"), ("n1", b"third")]


async def test_other_tasks_run_between_large_batches(nursery: trio.Nursery) -> None:
    wire = Wire()
    turns = [0]
    received_at = []
    Outbox(wire.join("home"), lambda *_: received_at.append(turns[0]), no_backlog, nursery)
    senders = [Outbox(wire.join(f"n{number}"), lambda *_: None, no_backlog, nursery) for number in range(20)]
    for sender in senders:
        sender.send("home", bytes(LARGE_BATCH_BYTES))
    while len(received_at) < len(senders):
        turns[0] += 1
        await trio.lowlevel.checkpoint()
    assert max(Counter(received_at).values()) <= 2  # The order of tasks within a turn is random.
