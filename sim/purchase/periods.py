"""Split a history into periods.

A target must hold in a stated share of the periods, because an average over a long history hides its busy weeks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate
from math import floor
from typing import NamedTuple

from sim.purchase.demand import covered_s
from sim.replay.workload import DAY_S, Workload

WEEK_DAYS, WEEKS_MAX = 7, 4
PERIODS_WANTED = 3
PERIOD_JOBS_MAX = 25_000
"""A busy cluster has shorter periods, which still contain enough jobs."""
QUIET_DEMAND, QUIET_SPAN = 0.01, 0.2
ROUNDING = 1e-9


class Periods(NamedTuple):
    """The division of one history."""

    first_s: float
    span_s: float
    days: int
    """The length of a period. It is 0 if the history is shorter than two days."""
    parts: int
    """The number of equal parts of the history, each of which has about that length."""

    @property
    def edges_s(self) -> list[float]:
        """The times at which the parts of the history begin."""
        return [self.first_s + self.span_s * index / self.parts for index in range(self.parts)]


def periods_of(work: Workload) -> Periods:
    """Return periods of one to four weeks. A history of less than two weeks is a single period."""
    if skipped := _quiet_start(work):
        return periods_of(work.select(range(skipped, len(work))))
    span_s = covered_s(work)
    first_s, days = work.submit_s[0] if len(work) else 0.0, floor(span_s / DAY_S + ROUNDING)
    if days < 2:
        return Periods(first_s, span_s, 0, 1)
    parts, weeks = 1, span_s / DAY_S / WEEK_DAYS
    if days >= 2 * WEEK_DAYS - 1:
        length = max(1, min(WEEKS_MAX, floor(weeks / PERIODS_WANTED), floor(weeks * PERIOD_JOBS_MAX / len(work))))
        days, parts = length * WEEK_DAYS, round(weeks / length)
    return Periods(first_s, span_s, days, parts)


def _quiet_start(work: Workload) -> int:
    """Return the number of leading jobs that have almost no demand but cover weeks, such as tests before production."""
    demands = list(accumulate(need * run_s for need, run_s in zip(work.needs, work.run_s, strict=True)))
    if not demands:
        return 0
    count = bisect_left(demands, QUIET_DEMAND * demands[-1])
    quiet_s, span_s = work.submit_s[count] - work.submit_s[0], work.submit_s[-1] - work.submit_s[0]
    return count if quiet_s > max(2 * WEEK_DAYS * DAY_S, QUIET_SPAN * span_s) else 0


def split(work: Workload, edges_s: Sequence[float]) -> list[range]:
    """Return the jobs that are submitted from each edge to the next. The last part has all remaining jobs."""
    cuts = [*(bisect_left(work.submit_s, each) for each in edges_s), len(work)]
    return [range(cuts[index], cuts[index + 1]) for index in range(len(edges_s))]
