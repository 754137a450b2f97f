"""Gossip: cluster membership, failure detection and replication of each node's published state.

The protocol is SWIM with the Lifeguard extensions, plus anti-entropy. It is a state machine without I/O. The caller
passes packets and the time to `Gossip` and carries out the effects that it returns.

Start reading at `gossip.py`. `probe.py` detects failures, `member_state.py` applies membership changes,
`dissemination.py` and `anti_entropy.py` spread them, and `encryption.py` encrypts all traffic. docs/internals/gossip.md
specifies the protocol.
"""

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
