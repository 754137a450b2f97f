"""The decisions about the cluster's hosts and shared data, as pure state machines.

Start with `gossip/`, whose public names this package exports.
"""

from cluster.gossip.config import GossipConfig
from cluster.gossip.effects import (
    Effect,
    MemberChanged,
    NameConflict,
    OpenStream,
    SendDatagram,
    StateChanged,
    StreamReply,
)
from cluster.gossip.encryption import BodyCipher, KeyRing, derive_key
from cluster.gossip.errors import BadPacket, InvalidConfig, InvalidKey, InvalidState, NotRunning
from cluster.gossip.membership import Identity, Member
from cluster.gossip.protocol import Gossip
from cluster.gossip.wire import Status

__all__ = [
    "BadPacket",
    "BodyCipher",
    "Effect",
    "Gossip",
    "GossipConfig",
    "Identity",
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
