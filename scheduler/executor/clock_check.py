"""Detect whether this node's wall clock is skewed relative to the other nodes.

Nodes whose clocks differ too much reject each other's calls, so a skewed node should accept no tasks. Every report
carries its sender's wall-clock time. The largest group of clocks that agree is taken to be correct, and ties go to the
group with the lowest node number. All nodes therefore reach the same verdict.

Schedules and usage meters also depend on wall clocks. They use `agrees`, which has no grace period.
"""

from typing import NamedTuple

from scheduler.core.clock import WallClock
from scheduler.model.report import Report

SKEW_MAX_S = 30.0
"""Nodes whose clocks differ by more than this reject each other's calls (see `cluster.gossip.encryption`)."""


class _PeerClock(NamedTuple):
    """The offset of another node's clock from the local clock.

    A delayed report makes that clock seem further behind.
    """

    ahead_s: float
    number: int


class ClockCheck:
    """Clock skew detection for one node.

    Reports can be stale, so skew counts only after it has lasted for `grace_s` seconds.
    """

    def __init__(self, number: int, grace_s: float) -> None:
        self._number = number
        self.grace_s = grace_s
        self._wall: WallClock | None = None
        self._peer_clocks: dict[str, _PeerClock] = {}
        self._skewed_since_s: float | None = None
        self.offset_s = 0
        """Seconds by which this clock is ahead of most others (negative if behind), or 0 if they agree."""

    def unix_s(self, now: float) -> int:
        """Return the wall-clock time to put in this node's report, or 0 if it is not known yet."""
        return int(self._wall.unix_s(now)) if self._wall is not None else 0

    def on_report(self, now: float, report: Report) -> None:
        """Record the clock offset of the node that has just sent `report`."""
        if report.unix_s and self._wall is not None:
            self._peer_clocks[report.node] = _PeerClock(report.unix_s - self._wall.unix_s(now), report.number)

    def agrees(self, now: float, unix_s: float) -> bool:
        """Return whether the local wall-clock reading `unix_s` agrees with most other nodes.

        This detects a jump at once, even before the next call of `measure`.
        """
        return self._wall is None or not self._offset_from_majority(unix_s - self._wall.unix_s(now))

    def forget(self, node: str) -> None:
        self._peer_clocks.pop(node, None)

    def measure(self, now: float, unix_s: float) -> bool:
        """Record a reading of the local clocks and update `offset_s`. Return whether the wall clock has jumped."""
        if not unix_s:
            return False
        if self._wall is None:
            self._wall = WallClock()
        jump_s = unix_s - self._wall.unix_s(now)
        has_jumped = abs(jump_s) > 1.0
        if has_jumped and self._peer_clocks:
            # The local clock jumped, so the offsets of the other nodes must be corrected.
            self._peer_clocks = {
                name: clock._replace(ahead_s=clock.ahead_s - jump_s) for name, clock in self._peer_clocks.items()
            }
        self._wall.sync(now, unix_s)
        offset_s = self._offset_from_majority()
        if not offset_s:
            self._skewed_since_s = None
            self.offset_s = 0
            return has_jumped
        if self._skewed_since_s is None:
            self._skewed_since_s = now
        if now - self._skewed_since_s >= self.grace_s:
            self.offset_s = offset_s
        return has_jumped

    def _offset_from_majority(self, jump_s: float = 0.0) -> int:
        """Return this clock's offset from the largest group of agreeing clocks, or 0 if it belongs to that group.

        `jump_s` is how far the local clock has jumped since it was last measured.
        """
        if all(abs(clock.ahead_s - jump_s) <= SKEW_MAX_S for clock in self._peer_clocks.values()):
            return 0
        clocks = sorted([_PeerClock(jump_s, self._number), *self._peer_clocks.values()])
        groups = []  # The size and first index of each window of clocks that agree.
        first = 0
        for last, clock in enumerate(clocks):
            while clock.ahead_s - clocks[first].ahead_s > SKEW_MAX_S:
                first += 1
            groups.append((last + 1 - first, first))
        size, _ = max(groups)
        largest = (clocks[first : first + size] for count, first in groups if count == size)
        group = min(largest, key=lambda group: min(clock.number for clock in group))
        median_clock = group[size // 2]
        ahead_s = median_clock.ahead_s - jump_s
        return 0 if abs(ahead_s) <= SKEW_MAX_S else -round(ahead_s)
