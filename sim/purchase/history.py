"""Select the recent part of a history, and describe how its demand changes."""

from collections.abc import Mapping, Sequence
from math import floor, inf, sqrt
from statistics import fmean, linear_regression, stdev
from typing import NamedTuple

from sim.planning.loads import CPU, GPUS, MEMORY, growth_factor
from sim.purchase.periods import ROUNDING, WEEK_DAYS, WEEK_S, Periods, split
from sim.replay.workload import DAY_S, Workload
from sim.traces.batch_trace import BatchTrace

HISTORY_WEEKS = 26
"""On public logs, a year of history gave no better advice than half a year, because demand drifts."""
MONTH_WEEKS = 365.25 / 12 / WEEK_DAYS
TREND_WEEKS_MIN = 6
TREND_ERRORS = 3.0
"""The standard errors by which a trend must differ from the growth. Busy weeks cluster, so 2 would be too few."""
TREND_MIN = 0.01
REGULAR_SPREAD = 0.01


def latest_weeks(source: BatchTrace) -> BatchTrace:
    """Return the last `HISTORY_WEEKS` of a trace."""
    work = source.workload
    if not len(work) or work.submit_s[-1] - work.submit_s[0] <= HISTORY_WEEKS * WEEK_S + DAY_S:
        return source
    return between(source, work.submit_s[-1] - HISTORY_WEEKS * WEEK_S, inf)


def between(source: BatchTrace, begin_s: float, end_s: float) -> BatchTrace:
    """Return the jobs submitted in a period. Older jobs that were still running or waiting are carried over."""
    work = source.workload
    old, recent, _ = split(work, [work.submit_s[0], begin_s, end_s])
    waits_s = work.recorded_waits_s or [None] * len(work)
    starts = ((work.submit_s[job] + (waits_s[job] or 0.0), job) for job in old)
    carried = sorted((start_s, job) for start_s, job in starts if start_s + work.run_s[job] > begin_s)
    recent_work = work.select([*(job for _, job in carried), *recent])
    for index, (start_s, job) in enumerate(carried):
        done_s = max(0.0, begin_s - start_s)
        recent_work.submit_s[index] = begin_s
        recent_work.run_s[index] -= done_s
        recent_work.estimate_s[index] -= done_s
        if waits_s[job] is not None:
            recent_work.recorded_waits_s[index] = max(0.0, start_s - begin_s)
        if recent_work.details:
            recent_work.details[index] = work.details[job]._replace(carried=True, backlog=start_s > begin_s)
    unserved = source.unserved and [job for job in source.unserved if begin_s <= job.submit_s < end_s]
    # Skipped rows have no times, so they are assumed to be spread evenly.
    left_out = {reason: count * len(recent_work) // len(work) for reason, count in source.left_out.items()}
    return source._replace(workload=recent_work, unserved=unserved, left_out=left_out)


class WeeklyDemand(NamedTuple):
    """The resource time that was submitted in each complete week, as a mean number of cores, GiB or GPUs."""

    amounts: Sequence[float] = ()
    growth: float = 0.0
    """The growth of all accounts together that the request assumes."""
    is_regular: bool = False
    """Whether every week repeats the previous one, as with scheduled jobs."""
    resource: str = CPU
    capacities: Sequence[float] = ()
    """The capacity for batch jobs today, and with the purchase."""

    def months_from_middle(self, months: int) -> float:
        """Return the time in which the growth accrues. Growth is relative to the average of the history."""
        return months + len(self.amounts) / MONTH_WEEKS / 2

    def contradicting_trend(self, months: int) -> float | None:
        """Return the monthly change as a share of the mean demand, if it clearly differs from the assumed growth."""
        if len(self.amounts) < TREND_WEEKS_MIN or not any(self.amounts):
            return None
        times = [week / MONTH_WEEKS for week in range(len(self.amounts))]
        shares = [amount / fmean(self.amounts) for amount in self.amounts]
        slope, _ = linear_regression(times, shares)
        residuals = [share - slope * time for time, share in zip(times, shares, strict=True)]
        error = stdev(residuals) / stdev(times) / sqrt(len(times) - 2)
        # Few weeks make the error itself uncertain. This is the first-order correction for Student's t distribution.
        error *= 1 + (TREND_ERRORS**2 + 1) / (4 * (len(times) - 2))
        assumed = self.growth / self.months_from_middle(months)
        if abs(slope - assumed) > max(TREND_MIN, TREND_ERRORS * error):
            return slope
        return None


def weekly_demand(work: Workload, periods: Periods, growth: Mapping[str, float], resource: str = CPU) -> WeeklyDemand:
    edges_s = [periods.first_s + day * DAY_S for day in range(floor(periods.span_s / DAY_S + ROUNDING) + 1)]
    daily = [0.0] * len(edges_s)
    grown = 0.0
    for day, jobs in enumerate(split(work, edges_s)):
        for job in jobs:
            details = work.details_of(job)
            cores = details.cpu_milli / 1000 or work.needs[job]
            size = {CPU: cores, MEMORY: details.memory_mib / 1024, GPUS: details.gpu_amount}[resource]
            amount = 0.0 if details.carried else size * work.run_s[job] / DAY_S
            daily[day] += amount
            grown += amount * growth_factor(growth, details.account, 1.0)
    if not grown:
        return WeeklyDemand()
    weekly = [fmean(daily[day : day + WEEK_DAYS]) for day in range(0, len(daily) - WEEK_DAYS + 1, WEEK_DAYS)]
    changes = [abs(later - earlier) for earlier, later in zip(daily, daily[WEEK_DAYS:-1], strict=False)]
    is_regular = bool(changes) and fmean(changes) < REGULAR_SPREAD * fmean(daily)
    total_growth = round(grown / sum(daily) - 1, 6) or 0.0  # Rounding can produce -0.0.
    return WeeklyDemand(weekly, total_growth, is_regular, resource)
