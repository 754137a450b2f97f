"""Tests for packet encryption: authentication, replay protection and key rotation with packets in flight."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster import BadPacket, BodyCipher, InvalidKey, KeyRing, derive_key
from cluster.gossip.encryption import ENCRYPTION_OVERHEAD_BYTES, HEADER_BYTES, WINDOW_PACKETS, Decryptor, Encryptor

KEY = bytes(32)
OTHER = bytes([7]) * 32
SESSION = b"session1"


def pair(key: bytes = KEY) -> tuple[Encryptor, Decryptor]:
    return Encryptor(KeyRing(key), SESSION, "datagram"), Decryptor(KeyRing(KEY), "datagram")


def rejection_reason(decryptor: Decryptor, packet: bytes, context: bytes = b"") -> str:
    with pytest.raises(BadPacket) as caught:
        decryptor.decrypt(packet, context)
    return caught.value.reason


@given(st.binary(max_size=1100))
def test_encryption_round_trips_with_documented_overhead(data: bytes) -> None:
    encryptor, decryptor = pair()
    packet = encryptor.encrypt(1, data)
    assert len(packet) == len(data) + ENCRYPTION_OVERHEAD_BYTES
    assert decryptor.decrypt(packet) == (1, SESSION, data)


@given(st.data())
def test_packet_with_any_flipped_bit_is_rejected(data: st.DataObject) -> None:
    encryptor, decryptor = pair()
    packet = bytearray(encryptor.encrypt(1, b"the content"))
    position = data.draw(st.integers(0, len(packet) - 1))
    packet[position] ^= 1 << data.draw(st.integers(0, 7))
    assert rejection_reason(decryptor, bytes(packet)) in {"version", "key", "forged"}


def test_packet_from_other_cluster_is_rejected() -> None:
    encryptor, decryptor = pair(OTHER)
    assert rejection_reason(decryptor, encryptor.encrypt(1, b"x")) == "key"
    label = Encryptor(KeyRing(KEY, label="other"), SESSION, "datagram")
    assert rejection_reason(decryptor, label.encrypt(1, b"x")) == "forged"


def test_packet_is_bound_to_its_purpose_and_request() -> None:
    stream = Encryptor(KeyRing(KEY), SESSION, "stream")
    decryptor = Decryptor(KeyRing(KEY), "datagram")
    assert rejection_reason(decryptor, stream.encrypt(1, b"x")) == "forged"
    assert (
        rejection_reason(Decryptor(KeyRing(KEY), "stream"), stream.encrypt(1, b"x", b"request 1"), b"request 2")
        == "forged"
    )


def test_plaintext_packet_is_rejected() -> None:
    plain = b"\xe1\0\0" + SESSION + b"x" * 40
    assert rejection_reason(Decryptor(KeyRing(KEY), "datagram"), plain) == "version"


@given(st.lists(st.integers(0, 2500), min_size=1, max_size=60))
def test_packet_is_accepted_at_most_once_in_any_arrival_order(order: list[int]) -> None:
    encryptor, decryptor = pair()
    packets = [encryptor.encrypt(1, b"") for _ in range(2501)]
    opened: set[int] = set()
    highest = -1
    for index in order:
        if index in opened or highest - index >= WINDOW_PACKETS:
            assert rejection_reason(decryptor, packets[index]) == "replayed"
        else:
            decryptor.decrypt(packets[index])
            opened.add(index)
            highest = max(highest, index)


def test_forged_packet_does_not_move_replay_window() -> None:
    encryptor, decryptor = pair()
    first = encryptor.encrypt(1, b"1")
    second = encryptor.encrypt(1, b"2")
    forged = second[:HEADER_BYTES] + bytes(len(second) - HEADER_BYTES)
    assert rejection_reason(decryptor, forged) == "forged"
    decryptor.decrypt(second)
    decryptor.decrypt(first)


@given(st.binary(max_size=80))
def test_noise_raises_bad_packet(noise: bytes) -> None:
    rejection_reason(pair()[1], noise)


def test_keys_rotate_with_packets_in_flight() -> None:
    sender_ring = KeyRing(KEY)
    receiver_ring = KeyRing(KEY)
    encryptor = Encryptor(sender_ring, SESSION, "datagram")
    decryptor = Decryptor(receiver_ring, "datagram")
    before = encryptor.encrypt(1, b"old")
    new = receiver_ring.add(OTHER)
    sender_ring.add(OTHER)
    sender_ring.use(new)
    after = encryptor.encrypt(1, b"new")
    assert decryptor.decrypt(before)[2] == b"old"
    assert decryptor.decrypt(after)[2] == b"new"
    old = receiver_ring.list()[0][0]
    receiver_ring.use(new)
    late = Encryptor(KeyRing(KEY), b"session2", "datagram").encrypt(1, b"late")
    receiver_ring.remove(old)
    assert rejection_reason(decryptor, late) == "key"
    assert receiver_ring.list() == ((new, True),)


def test_key_ring_refuses_changes_that_would_lock_node_out() -> None:
    ring = KeyRing(KEY)
    only = ring.list()[0][0]
    for attempt in (lambda: ring.remove(only), lambda: ring.use("ffff"), lambda: ring.use("?"), lambda: ring.add(b"x")):
        with pytest.raises(InvalidKey):
            attempt()
    assert ring.list() == ((only, True),)


def test_response_uses_request_key_while_it_is_in_key_ring() -> None:
    rotated = KeyRing(OTHER, KEY)
    sleeper = Encryptor(KeyRing(KEY), SESSION, "body")
    server = Encryptor(rotated, b"session2", "body")
    request = sleeper.encrypt(1, b"what is new?")[:HEADER_BYTES]
    assert Decryptor(KeyRing(KEY), "body").decrypt(server.encrypt(1, b"a key", request), request)[2] == b"a key"
    rotated.replace(OTHER)
    assert rejection_reason(Decryptor(KeyRing(KEY), "body"), server.encrypt(1, b"a key", request), request) == "key"


def test_key_ring_replacement_is_atomic() -> None:
    ring = KeyRing(KEY)
    decryptor = Decryptor(ring, "datagram")
    before = pair()[0]
    decryptor.decrypt(before.encrypt(1, b"x"))
    ring.replace(OTHER, KEY)
    assert ring.keys == (OTHER, KEY)
    decryptor.decrypt(before.encrypt(1, b"x"))
    ring.replace(OTHER)
    assert rejection_reason(decryptor, before.encrypt(1, b"x")) == "key"
    with pytest.raises(InvalidKey):
        ring.replace(b"short")
    assert ring.keys == (OTHER,)


def test_derived_keys_differ_by_purpose() -> None:
    assert len({derive_key(KEY, purpose) for purpose in ("tokens", "bodies", "key id")}) == 3
    with pytest.raises(InvalidKey):
        derive_key(b"short", "tokens")


def bodies(now: list[float]) -> tuple[BodyCipher, BodyCipher]:
    ring = KeyRing(KEY)
    return (
        BodyCipher(ring, "n1", b"sessionA", lambda: now[0]),
        BodyCipher(ring, "n2", b"sessionB", lambda: now[0]),
    )


def test_body_identifies_sender_and_reply_is_bound_to_request() -> None:
    now = [1000.0]
    alice, bob = bodies(now)
    request = alice.encrypt(b"start")
    assert bob.decrypt(request) == ("n1", b"start")
    reply = bob.encrypt(b"done", reply_to=bob.nonce_of(request))
    other = alice.encrypt(b"stop")
    with pytest.raises(BadPacket):
        alice.decrypt(reply, reply_to=alice.nonce_of(other))
    assert alice.decrypt(reply, reply_to=alice.nonce_of(request)) == ("n2", b"done")


def test_replayed_or_expired_body_is_rejected() -> None:
    now = [1000.0]
    alice, bob = bodies(now)
    once = alice.encrypt(b"once")
    late = alice.encrypt(b"late")
    bob.decrypt(once)
    with pytest.raises(BadPacket, match="replayed"):
        bob.decrypt(once)
    now[0] += 31
    with pytest.raises(BadPacket, match="expired"):
        bob.decrypt(late)
