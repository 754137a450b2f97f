"""Split a history into periods, and draw further periods from its days.

A target must hold in a stated share of the periods, because an average over a long history hides its busy weeks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate, takewhile
from math import ceil, floor, sqrt
from random import Random
from statistics import fmean, variance
from typing import NamedTuple

from sim.purchase.demand import covered_s
from sim.purchase.growth import GOLDEN_RATIO
from sim.replay.workload import DAY_S, Workload

WEEK_DAYS, WEEKS_MAX = 7, 4
PERIODS_WANTED = 3
PERIOD_JOBS_MAX = 25_000
"""A busy cluster has shorter periods, which are quicker to replay and still contain enough jobs."""
WEEK_BLOCKS_MIN = 8
"""A history of this many weeks is drawn by week, which preserves runs of busy days."""
PAIRS_MIN = 3
WEEKLY_RESIDUE = 0.25
QUIET_DEMAND, QUIET_SPAN = 0.01, 0.2
ROUNDING = 1e-9
SLOT_S, SLOTS = 900.0, 9


class Periods(NamedTuple):
    """The division of one history."""

    first_s: float
    span_s: float
    days: int
    """The length of a drawn period. It is 0 if the history is too short to draw from."""
    parts: int
    """The number of equal parts of the history, each of which has about that length."""
    blocks: Sequence[Sequence[int]] = ()
    """The jobs of each whole day or week."""
    block_days: int = 1
    noise: float = 0.0
    """The standard deviation of the logarithm of the factor by which a drawn block is scaled."""
    lead_s: float = 0.0
    """The time by which the first block begins before the first job."""
    cycle: int = 1
    """It is 7 if the days follow a weekly pattern. A drawn week then has each weekday once."""

    @property
    def edges_s(self) -> list[float]:
        """The times at which the parts of the history begin."""
        return [self.first_s + self.span_s * index / self.parts for index in range(self.parts)]

    def draw(self, work: Workload, seed: int) -> tuple[Workload, float]:
        """Return a random period after some days that fill the cluster, and the time at which the period begins.

        The days come from a resample of the history. This double bootstrap adds the uncertainty about the typical day,
        which a short history reveals only roughly, to the variation between periods. Each day is also scaled a little,
        as in a smoothed bootstrap, because the future has busier days than the busiest one so far.
        """
        if not self.blocks:
            return work, self.first_s
        rng, block_s = Random(f"period {seed}"), self.block_days * DAY_S
        count = len(self.blocks)
        pools = [
            rng.choices(each, k=len(each)) for each in (range(first, count, self.cycle) for first in range(self.cycle))
        ]
        warm_up = ceil(min(self.days, WEEK_DAYS * 2) / 2 / self.block_days)
        jobs = list(takewhile(lambda job: work.details_of(job).carried, range(len(work))))
        times_s = [0.0] * len(jobs)
        for index in range(warm_up + self.days // self.block_days):
            block = rng.choice(pools[(index - warm_up) % self.cycle])
            factor, phase = rng.lognormvariate(-(self.noise**2) / 2, self.noise), rng.random()
            for job in self.blocks[block]:
                copies = int(factor + (phase + job * GOLDEN_RATIO) % 1)
                jobs += [job] * copies
                times_s += [work.submit_s[job] - self.first_s + self.lead_s + (index - block) * block_s] * copies
        drawn = work.select(jobs)
        drawn.submit_s, drawn.recorded_waits_s = times_s, []
        return drawn, warm_up * block_s


def periods_of(work: Workload) -> Periods:
    """Return periods of one to four weeks. A history of less than two weeks is a single period."""
    if skipped := _quiet_start(work):
        periods = periods_of(work.select(range(skipped, len(work))))
        return periods._replace(blocks=[[job + skipped for job in block] for block in periods.blocks])
    span_s = covered_s(work)
    first_s, days = work.submit_s[0] if len(work) else 0.0, floor(span_s / DAY_S + ROUNDING)
    if days < 2:
        return Periods(first_s, span_s, 0, 1)
    block_days = WEEK_DAYS if days >= WEEK_BLOCKS_MIN * WEEK_DAYS else 1
    lead_s = _lead_s(work)
    edges_s = [first_s - lead_s + each * block_days * DAY_S for each in range(days // block_days + 1)]
    blocks = [[job for job in block if not work.details_of(job).carried] for block in split(work, edges_s)[:-1]]
    parts, weeks = 1, span_s / DAY_S / WEEK_DAYS
    if days >= 2 * WEEK_DAYS - 1:
        length = max(1, min(WEEKS_MAX, floor(weeks / PERIODS_WANTED), floor(weeks * PERIOD_JOBS_MAX / len(work))))
        days, parts = length * WEEK_DAYS, round(weeks / length)
    demands = [sum(work.needs[job] * work.run_s[job] for job in block) for block in blocks]
    cycle = WEEK_DAYS if block_days == 1 and _is_weekly(demands) else 1
    return Periods(first_s, span_s, days, parts, blocks, block_days, _noise(demands), lead_s, cycle)


def _quiet_start(work: Workload) -> int:
    """Return the number of leading jobs that have almost no demand but cover weeks, such as tests before production."""
    demands = list(accumulate(need * run_s for need, run_s in zip(work.needs, work.run_s, strict=True)))
    if not demands:
        return 0
    count = bisect_left(demands, QUIET_DEMAND * demands[-1])
    quiet_s, span_s = work.submit_s[count] - work.submit_s[0], work.submit_s[-1] - work.submit_s[0]
    return count if quiet_s > max(2 * WEEK_DAYS * DAY_S, QUIET_SPAN * span_s) else 0


def _is_weekly(demands: Sequence[float]) -> bool:
    """Return whether the weekday explains most of the variance between days. It takes three weeks to tell."""
    if len(demands) < PAIRS_MIN * WEEK_DAYS - 1:
        return False
    within = fmean(variance(demands[day::WEEK_DAYS]) for day in range(WEEK_DAYS))
    return within < WEEKLY_RESIDUE * variance(demands)


def _lead_s(work: Workload) -> float:
    """Return how long before the first job's time of day there is a quieter time, at which to divide the days.

    A history often begins with a job of a daily burst. A boundary there would put two such bursts into some days.
    """
    counts = Counter(round((work.submit_s[0] - each) % DAY_S / SLOT_S) % (DAY_S // SLOT_S) for each in work.submit_s)
    quietest = min(range(SLOTS), key=counts.__getitem__)
    return quietest * SLOT_S if 2 * counts[quietest] < counts[0] and counts[0] * DAY_S > 4 * len(work) * SLOT_S else 0.0


def _noise(demands: Sequence[float]) -> float:
    """Return Silverman's bandwidth for the random part of the blocks' demand. A regular pattern has none."""
    spreads = []
    for lag in range(1, WEEK_DAYS + 1):
        changes = [abs(a - b) / (a + b) for a, b in zip(demands, demands[lag:], strict=False) if a and b]
        if len(changes) >= PAIRS_MIN:
            spreads.append((sqrt(2 * fmean(each**2 for each in changes)), len(changes)))
    spread, count = min(spreads, default=(0.0, 1))
    return float(1.06 * spread * count**-0.2)


def split(work: Workload, edges_s: Sequence[float]) -> list[range]:
    """Return the jobs that are submitted from each edge to the next. The last part has all remaining jobs."""
    cuts = [*(bisect_left(work.submit_s, each) for each in edges_s), len(work)]
    return [range(cuts[index], cuts[index + 1]) for index in range(len(edges_s))]
