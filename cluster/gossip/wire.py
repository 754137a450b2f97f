"""The gossip wire format: typed msgpack in which every field is bounded.

A datagram's payload is a msgpack array of messages. A message is an array whose first element is its type tag. msgspec
rejects the whole payload if it has a wrong field type, an overlong string or list, or an unknown tag. Decoding takes
time linear in the packet size.

Messages are encoded once and concatenated as bytes, because the same rumour goes into many packets. Encryption and
message handling are in other modules.
"""

import enum
from collections.abc import Sequence
from typing import Annotated, Final

import msgpack
import msgspec

from cluster.gossip.config import ENTRY_BYTES_MAX, KEY_CHARS_MAX, MEMBERS_MAX, NAME_CHARS_MAX, STATE_KEYS_MAX
from cluster.gossip.errors import BadPacket

MESSAGES_MAX: Final = 256
BUCKETS_MAX: Final = 256

type Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_CHARS_MAX)]
type Host = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
type Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]
type Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 48)]
type Session = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
type ShortId = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
type Digest = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
type Version = Annotated[int, msgspec.Meta(ge=1, le=15)]
type Key = Annotated[str, msgspec.Meta(min_length=1, max_length=KEY_CHARS_MAX)]
type Value = Annotated[bytes, msgspec.Meta(max_length=ENTRY_BYTES_MAX)]


class Status(enum.IntEnum):
    """A member's status on the wire. Within one boot and incarnation, the higher value wins."""

    ALIVE = 0
    SUSPECT = 1
    DOWN = 2
    FAILED = 3
    LEFT = 4


class _Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class Ping(_Message, frozen=True, tag=1):
    """A liveness probe.

    `target` is the short ID of the intended node, so that a new owner of the address does not respond. `digest` is 32
    bits of the sender's table digest, which reveals stable tables that differ.
    """

    sequence: Number
    target: ShortId
    digest: ShortId


class Ack(_Message, frozen=True, tag=2):
    """The response to a `Ping`, sent directly or forwarded for a `PingRequest`."""

    sequence: Number


class Nack(_Message, frozen=True, tag=3):
    """The response to a `PingRequest` whose target did not respond, or whose host refused the ping."""

    sequence: Number
    refused: bool


class PingRequest(_Message, frozen=True, tag=4):
    """A request to ping a member on the sender's behalf."""

    sequence: Number
    name: Name
    host: Host
    port: Port


class Alive(_Message, frozen=True, tag=5):
    """A member's statement that it is alive. Only the member creates it, and other nodes forward it."""

    name: Name
    host: Host
    port: Port
    boot_epoch: Number
    incarnation: Number
    session: Session
    protocol_min: Version
    protocol_max: Version


class Suspect(_Message, frozen=True, tag=6):
    """Node `by` got no response from the member. `silent` means that its host still accepts connections."""

    name: Name
    boot_epoch: Number
    incarnation: Number
    by: Name
    silent: bool


class Down(_Message, frozen=True, tag=7):
    """The member's agent is gone but its host responds: it refused packets from `by` and others."""

    name: Name
    boot_epoch: Number
    incarnation: Number
    by: Name


class Failed(_Message, frozen=True, tag=8):
    """The member did not refute a suspicion before it expired on node `by`."""

    name: Name
    boot_epoch: Number
    incarnation: Number
    by: Name


class Left(_Message, frozen=True, tag=9):
    """The member has left the cluster permanently."""

    name: Name
    boot_epoch: Number
    incarnation: Number


class Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One key of a node's state. A value of None is a tombstone."""

    key: Key
    version: Number
    value: Value | None


class Delta(_Message, frozen=True, tag=10):
    """Some entries of a node's state from one boot."""

    name: Name
    boot_epoch: Number
    entries: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=STATE_KEYS_MAX)]


class Direct(Delta, frozen=True, tag=11):
    """A `Delta` that its owner sends to every member directly, so it is not forwarded."""


class Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """All of one node's data about a member, for anti-entropy. `age_s` is the time spent in the current status."""

    alive: Alive
    status: Status
    age_s: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
    entries: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=STATE_KEYS_MAX)]


class Compare(_Message, frozen=True, tag=20):
    """The first message of a synchronization: the sender and its table's digests, in a power-of-two number of
    buckets.
    """

    me: Alive
    buckets: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=BUCKETS_MAX)]


class Differences(_Message, frozen=True, tag=21):
    """The response to `Compare`: (short ID, digest) for every member in the buckets that differ."""

    me: Alive
    count: Annotated[int, msgspec.Meta(ge=1, le=BUCKETS_MAX)]
    buckets: Annotated[
        tuple[Annotated[int, msgspec.Meta(ge=0, lt=BUCKETS_MAX)], ...], msgspec.Meta(max_length=BUCKETS_MAX)
    ]
    members: Annotated[tuple[tuple[ShortId, Digest], ...], msgspec.Meta(max_length=MEMBERS_MAX)]


class Exchange(_Message, frozen=True, tag=22):
    """The follow-up to `Differences`: records that the receiver may lack, and the members whose records the sender
    needs.
    """

    records: Annotated[tuple[Record, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    wanted: Annotated[tuple[ShortId, ...], msgspec.Meta(max_length=MEMBERS_MAX)]


class Records(_Message, frozen=True, tag=23):
    """The response to `Exchange`. If `more` is true, some records did not fit and the client should compare again."""

    records: Annotated[tuple[Record, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    more: bool


type Rumour = Alive | Suspect | Down | Failed | Left
type Datagram = Ping | Ack | Nack | PingRequest | Alive | Suspect | Down | Failed | Left | Delta | Direct
type Frame = Ping | Ack | Compare | Differences | Exchange | Records

_encoder = msgspec.msgpack.Encoder()
type _Messages = Annotated[list[Datagram], msgspec.Meta(max_length=MESSAGES_MAX)]
_datagram_decoder: msgspec.msgpack.Decoder[list[Datagram]] = msgspec.msgpack.Decoder(_Messages)
_frame_decoder: msgspec.msgpack.Decoder[Frame] = msgspec.msgpack.Decoder(Frame)
_pack_array_header = msgpack.Packer().pack_array_header

encode = _encoder.encode


def join(parts: Sequence[bytes]) -> bytes:
    """Join at most `MESSAGES_MAX` encoded messages into a datagram payload."""
    return b"".join((_pack_array_header(len(parts)), *parts))


def decode_datagram(data: bytes) -> list[Datagram]:
    """Decode a datagram payload into messages. Raises BadPacket if it is malformed."""
    try:
        return _datagram_decoder.decode(data)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise BadPacket("malformed", str(error)) from None


def decode_frame(data: bytes) -> Frame:
    """Decode a stream frame. Raises BadPacket if it is malformed."""
    try:
        return _frame_decoder.decode(data)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise BadPacket("malformed", str(error)) from None
