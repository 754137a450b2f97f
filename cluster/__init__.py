"""Gossip: who is alive, and what each node publishes about itself, without any I/O. See docs/protocol.md."""

from cluster.config import GossipConfig
from cluster.core import Counters
from cluster.effects import (
    Effect,
    IdentityChanged,
    MemberChanged,
    NameConflict,
    OpenStream,
    SendDatagram,
    StateChanged,
    StreamReply,
)
from cluster.encryption import BodyCipher, KeyRing, derive_key
from cluster.errors import BadPacket, ClusterError, InvalidConfig, InvalidKey, InvalidState, NotRunning
from cluster.gossip import Gossip
from cluster.membership import Address, Identity, Member
from cluster.wire import Status

__all__ = [
    "Address",
    "BadPacket",
    "BodyCipher",
    "ClusterError",
    "Counters",
    "Effect",
    "Gossip",
    "GossipConfig",
    "Identity",
    "IdentityChanged",
    "InvalidConfig",
    "InvalidKey",
    "InvalidState",
    "KeyRing",
    "Member",
    "MemberChanged",
    "NameConflict",
    "NotRunning",
    "OpenStream",
    "SendDatagram",
    "StateChanged",
    "Status",
    "StreamReply",
    "derive_key",
]
