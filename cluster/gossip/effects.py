"""The outputs of the gossip state machine: I/O for its driver to perform, and notifications.

The driver carries out `SendDatagram`, `OpenStream` and `StreamReply`, persists `IdentityChanged`, and forwards the
rest.
"""

import msgspec

from cluster.gossip.membership import Address, Identity, Member
from cluster.gossip.wire import Status


class SendDatagram(msgspec.Struct, frozen=True):
    """Send `data`, which is at most `PACKET_BYTES_MAX` bytes, over UDP."""

    address: Address
    data: bytes


class OpenStream(msgspec.Struct, frozen=True):
    """Connect over TCP, send one frame and read one.

    Then call `handle_reply` or `handle_stream_failed` with `stream_id`.
    """

    stream_id: int
    address: Address
    data: bytes
    timeout_s: float


class StreamReply(msgspec.Struct, frozen=True):
    """Send this frame on the stream whose request was just handled. Without this effect, close the stream."""

    data: bytes


class IdentityChanged(msgspec.Struct, frozen=True):
    """This node's incarnation or boot epoch has increased and must be persisted."""

    identity: Identity


class MemberChanged(msgspec.Struct, frozen=True):
    """A member joined (`old` is None), changed its state or address, or was forgotten (`new` is None).

    `why` is a human-readable reason. `by` is the node that reported the change.
    """

    member: Member
    old: Status | None
    new: Status | None
    why: str
    by: str


class StateChanged(msgspec.Struct, frozen=True):
    """A member's key has a new value. The value is None if the key was deleted or belonged to an earlier boot."""

    name: str
    key: str
    value: bytes | None


class NameConflict(msgspec.Struct, frozen=True):
    """A newer node at `address` uses this node's name, so other members ignore this node.

    If no node responds at that address, call `Gossip.reclaim_name`.
    """

    address: Address
    boot_epoch: int
    incarnation: int


type Effect = SendDatagram | OpenStream | StreamReply | IdentityChanged | MemberChanged | StateChanged | NameConflict
