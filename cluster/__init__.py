"""The decisions about the cluster's hosts and shared data, as pure state machines.

Start with `gossip/`, whose public names this package exports.
"""

from cluster.gossip.config import GossipConfig
from cluster.gossip.core import Counters
from cluster.gossip.effects import (
    Effect,
    IdentityChanged,
    MemberChanged,
    NameConflict,
    OpenStream,
    SendDatagram,
    StateChanged,
    StreamReply,
)
from cluster.gossip.encryption import BodyCipher, KeyRing, derive_key
from cluster.gossip.errors import BadPacket, ClusterError, InvalidConfig, InvalidKey, InvalidState, NotRunning
from cluster.gossip.membership import Address, Identity, Member
from cluster.gossip.protocol import Gossip
from cluster.gossip.wire import Status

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
