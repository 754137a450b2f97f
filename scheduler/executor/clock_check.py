"""Compares this node's wall clock with the other nodes': one that is far off can't call them, nor be called.

Every report says what its node's wall clock showed. The largest group of clocks that agree with each other counts as
right (of equal ones the group with the lowest node number). A node outside it can't be called, so it should take no
tasks. All nodes come to the same answer. Wall clocks decide this and nothing else.
"""

from __future__ import annotations

from typing import NamedTuple

from scheduler.core.clock import WallClock
from scheduler.model.report import Report

SKEW_MAX_S = 30.0
"""Nodes whose clocks differ by more refuse each other's calls (`cluster.encryption`)."""


class _PeerClock(NamedTuple):
    """Another node's clock: how far it is ahead of ours. What came late seems further behind than it is."""

    ahead_s: float
    number: int


class ClockCheck:
    """For one node. `patience_s`: how long its clock must seem wrong, because reports may be old."""

    def __init__(self, number: int, grace_s: float) -> None:
        self._number = number
        self._grace_s = grace_s
        self._wall: WallClock | None = None
        self._peer_clocks: dict[str, _PeerClock] = {}
        self._skewed_since_s: float | None = None
        self.offset_s = 0
        """How many seconds this clock is ahead of most others (below 0: behind); 0 while they agree."""

    def unix_s(self, now: float) -> int:
        """Return what to say of this node's wall clock; 0 while it is not known."""
        return int(self._wall.unix_s(now)) if self._wall is not None else 0

    def on_report(self, now: float, report: Report) -> None:
        """Compare with what another node's clock showed just now."""
        if report.unix_s and self._wall is not None:
            self._peer_clocks[report.node] = _PeerClock(report.unix_s - self._wall.unix_s(now), report.number)

    def forget(self, node: str) -> None:
        self._peer_clocks.pop(node, None)

    def measure(self, now: float, unix_s: float) -> bool:
        """Read this node's clocks, and judge; return whether somebody has set the wall clock."""
        if not unix_s:
            return False
        if self._wall is None:
            self._wall = WallClock()
        moved_s = unix_s - self._wall.unix_s(now)
        was_set = abs(moved_s) > 1.0
        if was_set and self._peer_clocks:
            # The clock was set, so the comparisons with other nodes are void.
            self._peer_clocks = {
                name: each._replace(ahead_s=each.ahead_s - moved_s) for name, each in self._peer_clocks.items()
            }
        self._wall.sync(now, unix_s)
        offset_s = self._offset_from_majority()
        if not offset_s:
            self._skewed_since_s, self.offset_s = None, 0
            return was_set
        if self._skewed_since_s is None:
            self._skewed_since_s = now
        if now - self._skewed_since_s >= self._grace_s:
            self.offset_s = offset_s
        return was_set

    def _offset_from_majority(self) -> int:
        """Return how far this clock is from the largest group's; 0 if it is in it."""
        if all(abs(each.ahead_s) <= SKEW_MAX_S for each in self._peer_clocks.values()):
            return 0
        clocks = sorted([_PeerClock(0.0, self._number), *self._peer_clocks.values()])
        groups, first = [], 0
        for last, clock in enumerate(clocks):
            while clock.ahead_s - clocks[first].ahead_s > SKEW_MAX_S:
                first += 1
            groups.append((last + 1 - first, first))
        size, _ = max(groups)
        largest = (clocks[first : first + size] for count, first in groups if count == size)
        group = min(largest, key=lambda each: min(clock.number for clock in each))
        ahead_s = group[size // 2].ahead_s
        return 0 if abs(ahead_s) <= SKEW_MAX_S else -round(ahead_s)
