"""A change has a deadline on its receiver's clock, and its errors state whether it may have been executed."""

import msgspec
import pytest
import trio

from cluster import KeyRing
from cluster.store.quorum import Change
from node.base.errors import PeerNotContacted, PeerOutcomeUnknown
from node.peers.changes import READING_LIFETIME_S, stop_if_late, track_unconfirmed
from node.peers.method import BYTES, Method
from node.peers.rpc import body_cipher
from node.store.store import Store
from tests.node.peers.raw import raw
from tests.node.shell import Wire

CHANGE = Method("change", BYTES, BYTES, is_change=True)


def receiver(wire, name="n2", duration_s=0.0):
    """Start or restart a node, and return the list of the changes that it has made."""
    changes = []

    async def change(_sender, payload):
        await trio.sleep(duration_s)
        changes.append(payload)
        return payload

    wire.join(name).register(CHANGE, change)
    return changes


async def test_only_the_first_change_for_an_agent_needs_a_second_round_trip(autojump_clock):
    wire = Wire()
    caller = wire.join("n1")
    for _restart in range(2):
        changes = receiver(wire)
        wire.posts = 0
        for payload in (b"a", b"b", b"c"):
            await caller.call("n2", CHANGE, payload, 5)
            await trio.sleep(READING_LIFETIME_S - 1)
        assert (changes, wire.posts) == ([b"a", b"b", b"c"], 4)


@pytest.mark.parametrize(("idle_s", "posts"), [(1, 2), (READING_LIFETIME_S, 3)])
async def test_any_recent_response_provides_the_clock(autojump_clock, idle_s, posts):
    wire = Wire()
    receiver(wire)
    caller = wire.join("n1")
    await caller.call("n2", raw("change"), b"", 5)
    await trio.sleep(idle_s)
    await caller.call("n2", CHANGE, b"", 5)
    assert wire.posts == posts


async def test_change_that_arrives_late_is_not_executed(autojump_clock):
    wire = Wire()
    changes = receiver(wire)
    caller = wire.join("n1")
    await caller.call("n2", CHANGE, b"first", 5)
    wire.delay_s = 6
    with track_unconfirmed() as unconfirmed, pytest.raises(PeerNotContacted, match="nothing was changed"):
        await caller.call("n2", CHANGE, b"late", 5)
    assert (changes, unconfirmed) == ([b"first"], [])


@pytest.mark.parametrize(("node", "duration_s"), [("n1", 6), ("n2", 4)])
async def test_change_is_interrupted_at_the_deadline_of_its_caller(autojump_clock, node, duration_s):
    wire = Wire(delay_s=1)
    changes = receiver(wire, node, duration_s)
    caller = wire.nodes.get("n1") or wire.join("n1")
    with track_unconfirmed() as unconfirmed, pytest.raises(PeerOutcomeUnknown, match="may or may not") as raised:
        await caller.call(node, CHANGE, b"", 5)
    await trio.sleep(10)
    assert (changes, unconfirmed[0].why) == ([], raised.value.why)


async def test_change_with_an_unreadable_response_is_unconfirmed():
    class DamagingWire(Wire):
        async def post(self, *arguments):
            status, body = await super().post(*arguments)
            return status, body[:-1] if changes else body

    wire = DamagingWire()
    changes = receiver(wire)
    with pytest.raises(PeerOutcomeUnknown):
        await wire.join("n1").call("n2", CHANGE, b"", 5)


async def test_task_that_was_ready_during_a_pause_makes_no_change(mock_clock):
    with trio.move_on_after(5) as scope:
        await stop_if_late()
        mock_clock.jump(6)
        await stop_if_late()
    assert scope.cancelled_caught


async def test_store_decides_nothing_after_the_deadline(mock_clock):
    class Pause(trio.abc.Instrument):
        def before_task_step(self, _task):
            mock_clock.jump(6)

    decisions = []
    store = Store(None, Wire().join("n1"), list)
    with trio.move_on_after(5):
        trio.lowlevel.add_instrument(Pause())
        await store.commit(Change("setting/a", lambda: decisions.append("a")))
    assert not decisions


class ReleasedCall(msgspec.Struct, array_like=True):
    to: str
    method: str
    timeout_s: float
    payload: bytes


class ReleasedResponse(msgspec.Struct, array_like=True):
    refusal: str
    payload: bytes
    code: str = ""


async def test_changes_are_exchanged_with_the_format_of_the_previous_release():
    cipher = body_cipher("old", KeyRing(bytes(32)))

    class ReleasedNode:
        async def handle(self, body):
            call = msgspec.msgpack.decode(cipher.decrypt(body)[1], type=ReleasedCall)
            response = msgspec.msgpack.encode(ReleasedResponse("", call.payload))
            return 200, cipher.encrypt(response, cipher.nonce_of(body))

    wire = Wire()
    receiver(wire)
    new = wire.nodes["n2"]
    wire.nodes["old"] = ReleasedNode()
    new.set_address("old", "old")
    assert (await new.call("old", CHANGE, b"a", 5), wire.posts) == (b"a", 1)
    request = cipher.encrypt(msgspec.msgpack.encode(ReleasedCall("n2", "change", 5, b"b")))
    _, body = await new.handle(request)
    _, response = cipher.decrypt(body, cipher.nonce_of(request))
    assert msgspec.msgpack.decode(response, type=ReleasedResponse) == ReleasedResponse("", b"b")
