"""Split a history into periods.

A target must hold in a stated share of the periods, because an average over a long history hides its busy weeks.
"""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate
from math import floor
from typing import NamedTuple

from sim.planning.loads import covered_s
from sim.purchase.request import WaitTarget
from sim.replay.workload import DAY_S, Workload

WEEK_DAYS = 7
WEEK_S = WEEK_DAYS * DAY_S
WEEKS_MAX = 2
SAMPLED_PERIODS_MIN = 5
PERIODS_WANTED = 3
PERIOD_JOBS_MAX = 25_000
"""A busy cluster has shorter periods, which still contain enough jobs."""
QUIET_DEMAND = 0.01
QUIET_SPAN = 0.2
ROUNDING = 1e-9


class Periods(NamedTuple):
    """The division of one history."""

    first_s: float
    span_s: float
    days: int
    """The length of a period. It is 0 if the history is shorter than two days."""
    parts: int
    """The number of equal parts of the history, each of which has about that length."""
    representatives: Sequence[int] = ()
    """For each part, the part that is replayed in its place. The list is empty if all parts are replayed."""

    @property
    def weeks(self) -> float:
        return self.span_s / WEEK_S

    @property
    def edges_s(self) -> list[float]:
        """The times at which the parts of the history begin."""
        return [self.first_s + self.span_s * index / self.parts for index in range(self.parts)]


def periods_of(work: Workload) -> Periods:
    """Return periods of one or two weeks. A history of less than two weeks is a single period."""
    if skipped := _quiet_start(work):
        return periods_of(work.select(range(skipped, len(work))))
    span_s = covered_s(work)
    first_s = work.submit_s[0] if len(work) else 0.0
    days = floor(span_s / DAY_S + ROUNDING)
    if days < 2:
        return Periods(first_s, span_s, days=0, parts=1)
    parts = 1
    weeks = span_s / DAY_S / WEEK_DAYS
    if days >= 2 * WEEK_DAYS - 1:
        length = max(1, min(WEEKS_MAX, floor(weeks / PERIODS_WANTED), floor(weeks * PERIOD_JOBS_MAX / len(work))))
        days = length * WEEK_DAYS
        parts = round(weeks / length)
    return Periods(first_s, span_s, days, parts)


def with_sample(periods: Periods, work: Workload, metrics: Sequence[WaitTarget], share: float) -> Periods:
    """Choose about a share of the periods to represent all of them, unless that saves less than half.

    The periods are ranked by their demand and their recorded waits, and are divided into groups of increasing size.
    The busiest periods decide a purchase, so they represent only themselves.
    """
    count = max(SAMPLED_PERIODS_MIN, round(share * periods.parts))
    if 2 * count > periods.parts:
        return periods
    parts = split(work, periods.edges_s)
    signals = [[sum(map(work.core_s, jobs)) for jobs in parts]]
    if work.recorded_waits_s:
        for metric in metrics:
            waits_s = ({job: work.recorded_waits_s[job] or 0.0 for job in jobs} for jobs in parts)
            signals.append([metric.measure(work, part_s) for part_s in waits_s])
    rank_sums = []
    for part in range(len(parts)):
        rank_sums.append(sum(sorted(signal).index(signal[part]) for signal in signals))
    ranked = sorted(range(len(parts)), key=lambda part: -rank_sums[part])
    representatives: dict[int, int] = {}
    for group in range(1, count + 1):
        begin = len(representatives)
        members = ranked[begin : max(begin + 1, round(len(parts) * (group / count) ** 3))]
        representatives.update(dict.fromkeys(members, members[(len(members) - 1) // 2]))
    return periods._replace(representatives=[representatives[part] for part in range(len(parts))])


def _quiet_start(work: Workload) -> int:
    """Return the number of leading jobs that have almost no demand but cover weeks, such as tests before production."""
    demands = list(accumulate(need * run_s for need, run_s in zip(work.needs, work.run_s, strict=True)))
    if not demands:
        return 0
    count = bisect_left(demands, QUIET_DEMAND * demands[-1])
    quiet_s = work.submit_s[count] - work.submit_s[0]
    span_s = work.submit_s[-1] - work.submit_s[0]
    if quiet_s > max(2 * WEEK_DAYS * DAY_S, QUIET_SPAN * span_s):
        return count
    return 0


def split(work: Workload, edges_s: Sequence[float]) -> list[range]:
    """Return the jobs that are submitted from each edge to the next. The last part has all remaining jobs."""
    cuts = [*(bisect_left(work.submit_s, edge_s) for edge_s in edges_s), len(work)]
    return [range(cuts[index], cuts[index + 1]) for index in range(len(edges_s))]
