"""Tests for RPC between nodes: encryption, replay protection, limits and error reporting."""

import base64

import msgspec
import pytest
import trio

from cluster import KeyRing
from node.base.errors import AgentUnreachable, Busy, NotFound, PeerRefused, PeerUnreachable
from node.peers.method import Method, msgpack
from node.peers.rpc import (
    BODY_BYTES_MAX,
    CALLS_PER_METHOD_MAX,
    MEMBERS_MAX,
    UNTRUSTED_BODY_BYTES_MAX,
    Peers,
    body_cipher,
)
from scheduler.model.cluster_version import PREVIOUS, ActiveVersion
from scheduler.model.encoding import Encoder
from tests.node.peers.raw import raw

KEY = bytes(range(32))


class Wire:
    """An in-memory transport between fake addresses. A test can modify responses with `tamper`."""

    def __init__(self) -> None:
        self.nodes: dict[str, Peers] = {}
        self.sent: list[bytes] = []
        self.responses: list[bytes] = []
        self.tamper = lambda response: response

    async def post(
        self, address: str, body: bytes, timeout_s: float, answer_bytes_max: int, ticket: str | None = None
    ) -> tuple[int, bytes]:
        await trio.lowlevel.checkpoint()
        if address not in self.nodes:
            raise AgentUnreachable(address, "connection refused")
        if len(body) > self.nodes[address].body_bytes_max(ticket):
            return 413, b""
        self.sent.append(body)
        status, response = await self.nodes[address].handle(body)
        self.responses.append(response)
        return status, self.tamper(response)

    async def close(self) -> None:
        pass


def pair(key: bytes = KEY, other_key: bytes = KEY) -> tuple[Peers, Peers, Wire]:
    wire = Wire()
    first = Peers("n1", body_cipher("n1", KeyRing(key, label="c")), wire)
    second = Peers("n2", body_cipher("n2", KeyRing(other_key, label="c")), wire)
    wire.nodes = {"a:1": first, "b:2": second}
    for peers in (first, second):
        peers.set_member("n1", 1, "a:1")
        peers.set_member("n2", 2, "b:2")
    return first, second, wire


async def echo(sender: str, payload: bytes) -> bytes:
    await trio.lowlevel.checkpoint()
    return sender.encode() + b":" + payload


async def test_call_returns_response_and_identifies_sender():
    first, second, _ = pair()
    second.register(raw("echo"), echo)
    assert await first.call("n2", raw("echo"), b"hi", 5) == b"n1:hi"


async def test_lazy_methods_are_loaded_on_first_use():
    first, second, _ = pair()
    second.register(raw("echo"), echo)
    loads = []

    async def load():
        loads.append(1)
        if len(loads) == 1:
            second.register(raw("later"), echo)

    second.register_later(load)
    assert await first.call("n2", raw("echo"), b"hi", 5) == b"n1:hi"
    assert not loads
    assert [await first.call("n2", raw("later"), b"hi", 5) for _ in range(2)] == [b"n1:hi"] * 2
    assert len(loads) == 1
    with pytest.raises(PeerRefused, match="no method 'never'"):
        await first.call("n2", raw("never"), b"", 5)


async def test_local_call_bypasses_network():
    first, _, wire = pair()
    first.register(raw("echo"), echo)
    assert await first.call("n1", raw("echo"), b"hi", 5) == b"n1:hi"
    assert wire.sent == []


async def test_no_plaintext_is_sent_on_the_wire():
    first, second, wire = pair()
    second.register(raw("echo"), echo)
    await first.call("n2", raw("echo"), b"a secret payload", 5)
    for body in (*wire.sent, *wire.responses):
        assert b"secret" not in body
        assert b"echo" not in body


async def test_replayed_request_is_rejected():
    first, second, wire = pair()
    second.register(raw("echo"), echo)
    await first.call("n2", raw("echo"), b"hi", 5)
    assert await second.handle(wire.sent[0]) == (401, b"")
    assert second.refused == {"replayed": 1}


async def test_tampered_request_is_rejected():
    first, second, wire = pair()
    second.register(raw("echo"), echo)
    wire.nodes["b:2"] = first  # Capture the body before n2 sees it.
    with pytest.raises(PeerRefused):
        await first.call("n2", raw("echo"), b"hi", 5)
    body = wire.sent[0]
    for position in range(len(body)):
        changed = body[:position] + bytes([body[position] ^ 1]) + body[position + 1 :]
        assert await second.handle(changed) == (401, b"")
    assert second.refused.total() == len(body)
    assert (await second.handle(body))[0] == 200


async def test_call_with_another_cluster_key_is_rejected():
    first, second, _ = pair(KEY, bytes(32))
    second.register(raw("echo"), echo)
    with pytest.raises(PeerRefused, match="401"):
        await first.call("n2", raw("echo"), b"hi", 5)


async def test_response_to_another_call_is_rejected():
    first, second, wire = pair()
    second.register(raw("echo"), echo)
    await first.call("n2", raw("echo"), b"one", 5)
    earlier = wire.responses[0]
    wire.tamper = lambda response: earlier
    with pytest.raises(PeerRefused, match="cannot decrypt its response"):
        await first.call("n2", raw("echo"), b"two", 5)


async def test_node_at_wrong_address_cannot_respond_for_another():
    first, second, wire = pair()
    second.register(raw("echo"), echo)
    third = Peers("n3", body_cipher("n3", KeyRing(KEY, label="c")), wire)
    third.register(raw("echo"), echo)
    wire.nodes["b:2"] = third
    with pytest.raises(PeerRefused):
        await first.call("n2", raw("echo"), b"hi", 5)
    assert third.refused == {"misdirected": 1}


async def test_errors_name_unknown_method_unknown_node_and_refused_connection():
    first, _, wire = pair()
    with pytest.raises(PeerRefused, match="node n2: there is no method 'dance'"):
        await first.call("n2", raw("dance"), b"", 5)
    with pytest.raises(PeerUnreachable, match="node n9: its address is unknown"):
        await first.call("n9", raw("echo"), b"", 5)
    del wire.nodes["b:2"]
    with pytest.raises(PeerUnreachable, match=r"node n2: .*connection refused"):
        await first.call("n2", raw("echo"), b"", 5)


async def test_handler_errors_propagate_but_bug_details_are_only_logged(caplog):
    first, second, _ = pair()

    async def refuse(sender: str, payload: bytes) -> bytes:
        raise NotFound("no such thing here")

    async def fail(sender: str, payload: bytes) -> bytes:
        raise RuntimeError("secret")

    second.register(raw("refuse"), refuse)
    second.register(raw("fail"), fail)
    with pytest.raises(PeerRefused, match="node n2: no such thing here"):
        await first.call("n2", raw("refuse"), b"", 5)
    with pytest.raises(PeerRefused, match="node n2: internal error in fail") as refused:
        await first.call("n2", raw("fail"), b"", 5)
    assert "secret" not in str(refused.value)
    assert "secret" in caplog.text


async def test_call_times_out(autojump_clock):
    first, second, _ = pair()

    async def hang(sender: str, payload: bytes) -> bytes:
        await trio.sleep_forever()
        raise AssertionError

    second.register(raw("hang"), hang)
    start = trio.current_time()
    # The timeout can expire first on either node.
    with pytest.raises((PeerUnreachable, PeerRefused), match="timed out"):
        await first.call("n2", raw("hang"), b"", 3)
    assert trio.current_time() - start == pytest.approx(3)


async def test_concurrency_limit_of_one_method_does_not_block_others(autojump_clock, nursery):
    first, second, _ = pair()
    release = trio.Event()

    async def slow(sender: str, payload: bytes) -> bytes:
        await release.wait()
        return b""

    second.register(raw("slow"), slow)
    second.register(raw("echo"), echo)
    for _ in range(CALLS_PER_METHOD_MAX):
        nursery.start_soon(first.call, "n2", raw("slow"), b"", 60)
    await trio.testing.wait_all_tasks_blocked()
    with pytest.raises(Busy):
        await first.call("n2", raw("slow"), b"", 5)
    assert await first.call("n2", raw("echo"), b"", 5) == b"n1:"
    release.set()
    await trio.testing.wait_all_tasks_blocked()
    assert await first.call("n2", raw("slow"), b"", 5) == b""


@pytest.mark.parametrize(
    "body", [b"", b"x", b"\x00" * 50, b"\xe1" * 50, b"\xf1" * 50, msgspec.msgpack.encode(["n1", b"x"])]
)
async def test_malformed_body_is_rejected_and_counted(body):
    first, _, _ = pair()
    assert await first.handle(body) == (401, b"")
    assert first.refused.total() == 1


async def test_malformed_call_is_rejected():
    first, _, _ = pair()
    assert (await first.handle(body_cipher("n2", KeyRing(KEY, label="c")).encrypt(b"\xc0")))[0] == 401


async def test_only_members_can_send_large_bodies():
    first, second, wire = pair()
    second.register(raw("echo"), echo)
    large = b"x" * (UNTRUSTED_BODY_BYTES_MAX + 1)
    assert await first.call("n2", raw("echo"), large, 5) == b"n1:" + large
    stranger = Peers("n1", body_cipher("n1", KeyRing(bytes(32), label="c")), wire)
    stranger.set_member("n2", 2, "b:2")
    with pytest.raises(PeerRefused, match="413"):
        await stranger.call("n2", raw("echo"), large, 5)


def test_authorization_for_large_body_is_single_use_and_invalid_ones_are_ignored():
    first, second, _ = pair()
    ticket = first._new_ticket()
    encrypted = base64.b64encode(body_cipher("n1", KeyRing(KEY, label="c")).encrypt(b"other")).decode()
    for nonsense in (None, "", "x", "!", "ä", ticket[:-4], encrypted):
        assert second.body_bytes_max(nonsense) == UNTRUSTED_BODY_BYTES_MAX
    assert second.body_bytes_max(ticket) == BODY_BYTES_MAX
    assert second.body_bytes_max(ticket) == UNTRUSTED_BODY_BYTES_MAX


def test_address_book_tracks_membership_changes():
    first, _, _ = pair()
    assert (first.home_of(1002), first.address_of("n2")) == ("n2", "b:2")
    first.set_member("n2", 5, "b:3")
    assert (first.home_of(1002), first.home_of(1005), first.address_of("n2")) == (None, "n2", "b:3")
    first.set_member("n3", 5, "c:1")
    first.remove_member("n2")
    assert (first.home_of(1005), first.address_of("n2")) == ("n3", None)
    first.remove_member("n2")
    first.set_member("n4", None, "d:1")
    assert first.address_of("n4") == "d:1"


def test_address_book_is_bounded():
    first, _, _ = pair()
    for number in range(MEMBERS_MAX - 2):
        first.set_member(f"m{number}", None, "x:1")
    with pytest.raises(Busy):
        first.set_member("one-more", None, "x:1")
    first.set_member("n2", 7, "x:1")


class Strict(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    added: tuple[int, ...] = (1,)


async def test_requests_and_responses_have_the_previous_form_during_an_upgrade():
    async def respond(_sender: str, request: dict) -> Strict:
        await trio.lowlevel.checkpoint()
        requests.append(request)
        return with_copied_default

    with_copied_default = Strict(tuple(range(1, 2)))
    assert msgspec.to_builtins(with_copied_default) != {}
    requests = []
    first, second, _ = pair()
    first._encoder = second._encoder = Encoder(ActiveVersion(PREVIOUS))
    method = Method("strict", msgpack(dict), msgpack(dict))
    second.register(method, respond)
    assert (await first.call("n2", method, with_copied_default, 1.0), requests) == ({}, [{}])
