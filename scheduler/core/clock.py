"""Convert between the monotonic clock and wall-clock time.

Every event that carries both times resynchronizes the offset, so corrections of the wall clock take effect. Wall-clock
time is used only for dates, never for decisions that affect safety.
"""

from datetime import UTC, datetime


class WallClock:
    """Tracks the offset between this node's wall clock and its monotonic clock."""

    def __init__(self) -> None:
        self._offset_s = 0.0
        self.now = 0.0
        """The latest monotonic time, for queries about the present."""

    def sync(self, now: float, unix_s: float) -> None:
        """Update the offset from simultaneous readings of both clocks."""
        self.now = now
        if unix_s:
            self._offset_s = unix_s - now

    def unix_s(self, now: float) -> float:
        return now + self._offset_s

    def to_monotonic(self, unix_s: float) -> float:
        return unix_s - self._offset_s


def format_time(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
