"""The gossiped status of a node's container network."""

from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_network

import msgspec


class NetworkStatus(msgspec.Struct, frozen=True, array_like=True):
    """A node's address and pools. Only `polling.py` uses `version`, `digests` and `many`."""

    version: int
    address: str
    pools: tuple[str, ...]
    routed: bool
    digests: tuple[int, ...] = ()
    many: bool = False
    """Whether the node has too many owners to list in `digests`."""
    can_exchange: bool = False

    @property
    def routing(self) -> tuple[object, ...]:
        """The fields that affect routes and rules."""
        return self.address, self.pools, self.routed


decode_status = msgspec.msgpack.Decoder(NetworkStatus).decode


def overlapping_nodes(statuses: Mapping[str, bytes]) -> list[list[str]]:
    """Return pairs of routed nodes whose pools overlap. Every affected node is in at least one pair."""
    spans = []
    for node, content in statuses.items():
        with suppress(msgspec.MsgspecError, ValueError):  # The node has no container network.
            status = decode_status(content)
            if status.routed:
                spans += [(int(pool[0]), int(pool[-1]), node) for pool in map(ip_network, status.pools)]
    pairs = set()
    covered_until = -1
    covering_node = ""
    for first, last, node in sorted(spans):
        if first <= covered_until:
            pairs.add(frozenset((covering_node, node)))
        if last > covered_until:
            covered_until = last
            covering_node = node
    return sorted(sorted(pair) for pair in pairs)
