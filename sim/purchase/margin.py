"""The measured errors of the planner's estimate, by length of history.

An error is the capacity that a site really needed, divided by the estimate. `margins.json` has quantiles of these
ratios over sites from public logs. docs/reference/benchmarks.md describes how to fit it.
"""

from bisect import bisect_right
from collections.abc import Sequence
from math import log
from pathlib import Path

import msgspec

TABLE_PATH = Path(__file__).with_name("margins.json")
MEASURED_CONFIDENCE = 0.9
"""The share of its future periods in which a site had to meet its target."""


class MarginRow(msgspec.Struct, frozen=True):
    """The errors for one length of history."""

    weeks: int
    sites: int
    ratios: Sequence[float]
    """The capacity ratio that sufficed with each of the table's chances."""
    lull: float = 1.0
    """Spare capacity up to this ratio does not count, because a history of this length can be a quiet spell."""


class MarginTable(msgspec.Struct, frozen=True):
    """Converts between capacity ratios and chances of success. Its chances and rows are in ascending order."""

    horizon_weeks: int
    logs: int
    chances: Sequence[float]
    rows: Sequence[MarginRow]

    def ratio(self, weeks: float, chance: float) -> float:
        """Return the capacity ratio that suffices with a given chance."""
        return _interpolate(chance, self.chances, self._ratios(weeks))

    def chance(self, weeks: float, ratio: float) -> float:
        """Return the chance that a capacity ratio suffices. Outside the measured ratios, it is a lower bound."""
        ratios = self._ratios(weeks)
        if ratio < ratios[0]:
            return 0.0
        return _interpolate(ratio, ratios, self.chances)

    def lull(self, weeks: float) -> float:
        return self._for_weeks(weeks, [row.lull for row in self.rows])

    def _ratios(self, weeks: float) -> list[float]:
        columns = zip(*(row.ratios for row in self.rows), strict=True)
        return [self._for_weeks(weeks, column) for column in columns]

    def _for_weeks(self, weeks: float, column: Sequence[float]) -> float:
        return _interpolate(log(max(1.0, weeks)), [log(row.weeks) for row in self.rows], column)


def lull_factor(existing: float, lull: float) -> float:
    """Return the factor that raises a need toward the existing capacity, which is given as a share of that need."""
    return min(max(1.0, existing), lull)


def load_table() -> MarginTable:
    return msgspec.json.decode(TABLE_PATH.read_bytes(), type=MarginTable)


def _interpolate(x: float, xs: Sequence[float], ys: Sequence[float]) -> float:
    """Interpolate linearly between points, and never extrapolate."""
    right = bisect_right(xs, x)
    if right == 0:
        return ys[0]
    if right == len(xs):
        return ys[-1]
    left = right - 1
    return ys[left] + (ys[right] - ys[left]) * (x - xs[left]) / (xs[right] - xs[left])
