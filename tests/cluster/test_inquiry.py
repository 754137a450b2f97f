"""Tests for how a node looks up its own name before joining, and how it reclaims a name that no live node has."""

import random

import pytest

from cluster import BadPacket, Gossip, GossipConfig, Identity, KeyRing, NameConflict, StreamReply
from cluster.gossip import wire
from cluster.gossip.inquiry import Inquiry

KEY = bytes(range(32))
CONFIG = GossipConfig()


def node(name: str, host: str, boot_epoch: int = 5, key: bytes = KEY) -> Gossip:
    gossip = Gossip(CONFIG, Identity(name, (host, 7946), boot_epoch), KeyRing(key), random.Random(host))
    gossip.start(0.0)
    return gossip


def send_query(member: Gossip, query: bytes) -> bytes:
    """Send a frame over a stream and return the reply, or empty bytes if the member closes the stream without one."""
    effects = member.handle_stream(1.0, query, ("10.0.0.9", 1))
    return next((effect.data for effect in effects if isinstance(effect, StreamReply)), b"")


@pytest.fixture
def inquiry() -> Inquiry:
    return Inquiry(KeyRing(KEY), random.Random(1))


def test_name_inquiry_returns_record_without_changing_membership(inquiry: Inquiry) -> None:
    member = node("n1", "10.0.0.1")
    member.adopt(0.5, [node("n2", "10.0.0.2", boot_epoch=7).alive_message])
    known = {name: inquiry.read_record(*_query_name(inquiry, member, name), name) for name in ("n1", "n2", "n3")}
    assert known["n3"] is None
    assert [known[name].alive.boot_epoch for name in ("n1", "n2")] == [5, 7]
    assert [peer.name for peer in member.members()] == ["n1", "n2"]


def _query_name(inquiry: Inquiry, member: Gossip, name: str) -> tuple[bytes, bytes]:
    query = inquiry.record_request(name)
    return query, send_query(member, query)


def test_only_named_node_confirms_its_identity(inquiry: Inquiry) -> None:
    member = node("n1", "10.0.0.1")
    query = inquiry.identity_request("n1")
    assert inquiry.confirms_identity(query, send_query(member, query))
    assert send_query(member, inquiry.identity_request("n2")) == b""


def test_node_with_wrong_key_does_not_reply_and_empty_reply_is_rejected(inquiry: Inquiry) -> None:
    stranger = node("n1", "10.0.0.1", key=bytes(32))
    query = inquiry.identity_request("n1")
    assert send_query(stranger, query) == b""
    with pytest.raises(BadPacket):
        inquiry.confirms_identity(query, b"")


def test_node_reclaims_its_name_from_a_conflicting_node_that_is_gone(inquiry: Inquiry) -> None:
    member = node("n1", "10.0.0.1")
    other = wire.Record(node("n1", "10.0.0.7", boot_epoch=9).alive_message, wire.Status.ALIVE, 0, ())
    packet = inquiry._encrypt(wire.Exchange((other,), ()))
    effects = member.handle_stream(1.0, packet, ("10.0.0.9", 1))
    (conflict,) = [effect for effect in effects if isinstance(effect, NameConflict)]
    assert conflict.address == ("10.0.0.7", 7946)
    member.reclaim_name(2.0, conflict)
    assert (member.identity.boot_epoch, member.identity.incarnation) == (9, 1)
    member.reclaim_name(3.0, conflict)
    assert member.identity.incarnation == 1, "once is enough"
