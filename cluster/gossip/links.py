"""Detect broken links between live members, which indirect probes hide from failure detection.

If only an indirect probe reaches a member, this node pings it in every probe interval until it responds directly. A
healthy cluster therefore sends no additional packets. The results are only reported, and never change a member's state.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

import msgspec

from cluster.gossip import wire
from cluster.gossip.core import Core
from cluster.gossip.membership import MemberEntry
from cluster.gossip.wire import Status

WATCHED_MAX: Final = 8
LOST_PINGS_MIN: Final = 10
"""The number of consecutive lost pings that distinguishes a broken link from packet loss."""

LinkReport = dict[str, bool]
"""The live members that do not respond to a node's pings, and whether their own packets still arrive."""


class BrokenLink(msgspec.Struct, frozen=True, order=True):
    """Two live nodes that cannot communicate directly.

    With `one_way`, only the packets from `source` to `target` are lost. The direction can be `unknown` until both nodes
    have probed the link.
    """

    source: str
    target: str
    direction: Literal["one_way", "both", "unknown"]


@dataclass(slots=True)
class _Watch:
    pings_since_ack: int = 0
    pings_since_packet: int = LOST_PINGS_MIN


class LinkWatcher:
    """Tests one node's links to the members that it has reached only indirectly."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._watches: dict[MemberEntry, _Watch] = {}

    def watch(self, entry: MemberEntry) -> None:
        if len(self._watches) < WATCHED_MAX:
            self._watches.setdefault(entry, _Watch())

    def on_packet(self, sender: MemberEntry | None) -> None:
        if sender in self._watches:
            self._watches[sender].pings_since_packet = 0

    def on_ack(self, sender: MemberEntry | None) -> None:
        if sender in self._watches:
            del self._watches[sender]

    def ping_watched(self) -> None:
        core = self._core
        for entry, watch in list(self._watches.items()):
            if not entry.live or core.table.get(entry.name) is not entry:
                del self._watches[entry]
                continue
            watch.pings_since_ack += 1
            watch.pings_since_packet += 1
            # No probe has the sequence number 0. Piggybacked rumours would probably be lost.
            ping = wire.Ping(0, entry.short_id, core.buckets.root & 0xFFFFFFFF)
            core.emit(entry.address, [wire.encode(ping)], entry)

    def report(self) -> LinkReport:
        return {
            entry.name: watch.pings_since_packet < LOST_PINGS_MIN
            for entry, watch in self._watches.items()
            if watch.pings_since_ack > LOST_PINGS_MIN and entry.status == Status.ALIVE
        }


def broken_links(reports: Mapping[str, LinkReport]) -> list[BrokenLink]:
    """Combine the nodes' reports into one entry for each pair of nodes."""
    links = set()
    for node, report in reports.items():
        for peer, node_receives in report.items():
            peer_receives = reports.get(peer, {}).get(node)
            first, second = sorted((node, peer))
            if node_receives and not peer_receives:
                links.add(BrokenLink(node, peer, "one_way"))
            elif peer_receives and not node_receives:
                links.add(BrokenLink(peer, node, "one_way"))
            elif peer_receives is False:
                links.add(BrokenLink(first, second, "both"))
            else:
                links.add(BrokenLink(first, second, "unknown"))
    return sorted(links)
