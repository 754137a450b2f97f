"""Decide how long a peer's last network status stays valid. This module performs no I/O.

A status is absent from gossip while its agent starts, after a failover, and long after its agent has stopped. The
peer's containers may run in all these cases, so the absence changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable

from cluster.address_book import overlap
from node.network.remote.status import NetworkStatus
from scheduler.services.instances import RETENTION_S


class PeerStatuses:
    def __init__(self) -> None:
        self.by_node: dict[str, NetworkStatus] = {}
        self._absent_since_s: dict[str, float] = {}
        """The nodes whose statuses are retained although gossip does not have them."""

    def on_status(self, node: str, status: NetworkStatus) -> list[str]:
        """Store a status. Drop and return the absent nodes whose pools it takes over."""
        self.by_node[node] = status
        self._absent_since_s.pop(node, None)
        if not status.routed:
            return []
        return self._drop_absent(lambda other: overlap(status.pools, self.by_node[other].pools))

    def on_absent(self, node: str, now_s: float) -> None:
        if node in self.by_node:
            self._absent_since_s.setdefault(node, now_s)

    def expire(self, now_s: float, is_removed: Callable[[str], bool]) -> list[str]:
        """Drop and return the absent nodes that were removed from the cluster, or have been absent for too long."""
        return self._drop_absent(lambda node: is_removed(node) or now_s - self._absent_since_s[node] >= RETENTION_S)

    def _drop_absent(self, is_obsolete: Callable[[str], bool]) -> list[str]:
        dropped = list(filter(is_obsolete, self._absent_since_s))
        for node in dropped:
            del self.by_node[node]
            del self._absent_since_s[node]
        return dropped
