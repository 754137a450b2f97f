"""Gossip settings, with their defaults, bounds and trade-offs. They are validated on construction.

The defaults suit a local network of up to a few thousand nodes. `memberlist_like()` configures the same state machine
with HashiCorp memberlist's LAN profile, for comparisons on the same seeds.
"""

import math
import re
from dataclasses import dataclass, fields
from typing import Final

from cluster.gossip.errors import InvalidConfig

GREETING_PROTOCOL: Final = 1
"""The version in packets to an unknown peer. Every release accepts it, so that an agent can find out why it cannot
join. As a node's lowest version, it means that the node has not raised it yet."""
PROTOCOL_MIN: Final = 10
PROTOCOL_MAX: Final = 11
"""From 5 on, a protocol version is the cluster version with the same number."""
PACKET_BYTES_MAX: Final = 1200
FRAME_BYTES_MAX: Final = 1 << 20
ENTRY_BYTES_MAX: Final = 1024  # a key and its value must fit in a packet
STATE_BYTES_MAX: Final = 3 * ENTRY_BYTES_MAX
STATE_KEYS_MAX: Final = 16
KEY_CHARS_MAX: Final = 32
NAME_CHARS_MAX: Final = 64
MEMBERS_MAX: Final = 16_384

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


def check_name(name: str) -> str:
    """Return `name` if it is a valid node name. Raises InvalidConfig otherwise."""
    if not _NAME.fullmatch(name):
        raise InvalidConfig(
            "name", name, "Use 1 to 64 letters, digits, '.', '_' or '-', starting with a letter or digit."
        )
    return name


@dataclass(frozen=True, slots=True)
class GossipConfig:
    """The gossip settings of a node. All nodes should use the same values, but differences do no harm."""

    # Probing. One ping is sent per interval. A shorter interval detects failures sooner, at about 160 B per ping and
    # ack.
    probe_interval_s: float = 1.0
    # Timeout of a direct ping, after which indirect probes and TCP are tried. It must exceed any healthy round trip.
    probe_timeout_s: float = 0.4
    # Number of members that ping an unresponsive member on this node's behalf. More tolerate more packet loss, and cost
    # traffic only while a member is unresponsive.
    indirect_probes: int = 3
    # Send every second probe to the next member on the ring, so that every member is probed at least every two
    # intervals.
    ring_probes: bool = True
    # Mean number of members that verify a suspicion when they receive it. More shorten the timeout sooner.
    confirm_probes: int = 6

    # Suspicion. The minimum time that a suspect has to refute. Each confirmation moves the timeout towards it.
    # The default is many times the three round trips that detection and dissemination need.
    suspicion_min_s: float = 3.0
    # Above ten nodes, the minimum grows by this much per factor of ten (memberlist uses 4, with a base of 0).
    # No growth is needed, because rumours take milliseconds.
    suspicion_per_decade_s: float = 0.0
    # The timeout without any confirmation, as a multiple of the minimum.
    suspicion_max_factor: float = 6.0
    # Number of confirmations that reduce the timeout to the minimum.
    suspicion_confirmations: int = 3
    # A member whose host accepts connections while its agent does not respond is probably starved of CPU. Its minimum
    # timeout is multiplied by this factor. 1 treats it like any other suspect. The default tolerates pauses of 8 s.
    silent_factor: float = 6.0
    # Number of other members that must also be refused before an agent is marked down. 0 disables that state.
    down_confirmations: int = 2

    # Local health (Lifeguard). The maximum number of steps by which a node that misses acks extends its own timeouts.
    health_max: int = 8
    # An event loop that is later than this was starved. Its deadlines are postponed by the lag, and its health worsens.
    lag_threshold_s: float = 0.2

    # Dissemination. The interval between rounds that retransmit a rumour.
    spread_interval_s: float = 0.2
    # Number of peers per round.
    spread_fanout: int = 4
    # Each node sends a rumour at most this many times per power of ten in the cluster size, rounded up (memberlist's
    # rule).
    retransmit_factor: int = 4
    # Each node also sends a rumour at most ln(n) plus this many times, which is enough to reach everyone. With ln(n) +
    # c sends per node, the probability of missing any node is about exp(-c) before anti-entropy.
    retransmit_extra: int = 4
    # Up to this many peers, a node sends its frequently changing state directly and nobody forwards it. A missed update
    # is replaced by the next or repaired. In larger clusters, rounds that bundle updates cost less.
    direct_peers: int = 31
    # The state keys that change constantly. A missed update of one is replaced by the next or repaired.
    brief_keys: tuple[str, ...] = ("load", "past")
    # Other nodes forward these keys at most this many times, which reaches 94 of 100 nodes.
    brief_sends: int = 3
    # Maximum delay before a new rumour is forwarded. A small delay bundles rumours and avoids collisions. 0 waits for
    # the next round.
    forward_jitter_s: float = 0.004
    # Delay between the first and second round of a new rumour.
    forward_again_s: float = 0.02

    # Anti-entropy. The interval between full synchronizations with one random member over TCP. It does not grow with
    # the cluster.
    sync_interval_s: float = 30.0
    # Timeout for a stream to connect and respond.
    stream_timeout_s: float = 10.0
    # Initial and maximum backoff between attempts to reach seeds and failed members.
    rejoin_min_s: float = 0.25
    rejoin_max_s: float = 15.0
    # Time after which failed and down members are forgotten. It must outlast the repair of a host. Members that left
    # are forgotten much sooner.
    forget_after_s: float = 24 * 3600.0
    forget_left_after_s: float = 600.0

    # The protocol versions that this node supports at its start. The lowest one rises with the cluster version.
    protocol_min: int = PROTOCOL_MIN
    protocol_max: int = PROTOCOL_MAX

    def __post_init__(self) -> None:
        for field in fields(self):
            value = getattr(self, field.name)
            if isinstance(value, float) and not (math.isfinite(value) and value >= 0):
                raise InvalidConfig(field.name, value, "The value must be a finite number that is not negative.")
            if isinstance(value, int) and not 0 <= value <= 1000:
                raise InvalidConfig(field.name, value, "The value must be between 0 and 1000.")
        for name in ("probe_interval_s", "probe_timeout_s", "suspicion_min_s", "spread_interval_s", "sync_interval_s"):
            if getattr(self, name) < 0.01:
                raise InvalidConfig(name, getattr(self, name), "The value must be at least 0.01 s.")
        for name in ("spread_fanout", "retransmit_factor", "brief_sends", "protocol_min"):
            if getattr(self, name) < 1:
                raise InvalidConfig(name, getattr(self, name), "The value must be at least 1.")
        self._check_relations()

    def _check_relations(self) -> None:
        if not 2 * self.probe_timeout_s <= self.probe_interval_s:
            raise InvalidConfig(
                "probe_timeout_s", self.probe_timeout_s, "The value must be at most half of probe_interval_s."
            )
        if self.suspicion_min_s < self.probe_interval_s:
            raise InvalidConfig("suspicion_min_s", self.suspicion_min_s, "The value must be at least probe_interval_s.")
        for name in ("suspicion_max_factor", "silent_factor"):
            if getattr(self, name) < 1:
                raise InvalidConfig(name, getattr(self, name), "The value must be at least 1.")
        if self.rejoin_min_s > self.rejoin_max_s:
            raise InvalidConfig("rejoin_min_s", self.rejoin_min_s, "The value must be at most rejoin_max_s.")
        for name in ("forward_jitter_s", "forward_again_s"):
            if getattr(self, name) > self.spread_interval_s:
                raise InvalidConfig(name, getattr(self, name), "The value must be at most spread_interval_s.")
        if not self.protocol_min <= self.protocol_max <= 15:
            raise InvalidConfig("protocol_max", self.protocol_max, "The value must be between protocol_min and 15.")

    @classmethod
    def memberlist_like(cls) -> GossipConfig:
        """Return memberlist's LAN profile (v0.5), which has no ring probes, eager forwarding or confirming probes."""
        return cls(
            probe_timeout_s=0.5,
            ring_probes=False,
            confirm_probes=0,
            suspicion_min_s=4.0,
            suspicion_per_decade_s=4.0,
            suspicion_confirmations=2,
            silent_factor=1.0,
            down_confirmations=0,
            lag_threshold_s=3600.0,
            spread_fanout=3,
            forward_jitter_s=0.0,
            forward_again_s=0.2,
            retransmit_extra=1000,
            direct_peers=0,
            brief_keys=(),
        )

    def retransmissions(self, members: int) -> int:
        """Return how many times a node sends each rumour in a cluster of `members` live members."""
        decades = max(1, math.ceil(math.log10(members + 1)))
        return min(self.retransmit_factor * decades, math.ceil(math.log(members + 1)) + self.retransmit_extra)
