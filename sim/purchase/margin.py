"""Choose the additional demand for which a purchase is sized.

A history has only a few periods, so the future is likely to have a busier one. The margin follows the random variation
of the demand. `SPREAD_MAX` was chosen on the development half of `benchmarks/sim/purchase_advice.py`.
"""

from __future__ import annotations

from math import floor, sqrt
from statistics import NormalDist, fmean

from sim.purchase.periods import PERIODS_WANTED, ROUNDING, WEEK_DAYS, Periods, split
from sim.replay.workload import DAY_S, Workload

SPREAD_MAX = 0.2
"""If the demand varies more, the history's busiest period is already far above its average."""
DEFAULT_CONFIDENCE = 0.9
PAIRS_MIN = 3


def demand_margin(work: Workload, periods: Periods, confidence: float) -> float:
    """Return the margin as a share of the demand, in whole percent. It is 0 for a regular or very short history."""
    if confidence <= 0.5 or not periods.days:
        return 0.0
    spread = min(SPREAD_MAX, _daily_spread(work, periods) / sqrt(periods.days))
    strictness = NormalDist().inv_cdf(confidence) / NormalDist().inv_cdf(DEFAULT_CONFIDENCE)
    return round(spread * strictness * sqrt(min(1.0, PERIODS_WANTED / periods.parts)), 2)


def _daily_spread(work: Workload, periods: Periods) -> float:
    """Return the coefficient of variation of a day's core time, without a daily or weekly pattern."""
    edges_s = [periods.first_s + day * DAY_S for day in range(floor(periods.span_s / DAY_S + ROUNDING) + 1)]
    demands = [
        sum(work.needs[job] * work.run_s[job] for job in jobs if not work.details_of(job).carried)
        for jobs in split(work, edges_s)[:-1]
    ]
    variances = [
        fmean((earlier - later) ** 2 for earlier, later in zip(demands, demands[lag:], strict=False)) / 2
        for lag in (1, WEEK_DAYS)
        if len(demands) - lag >= PAIRS_MIN
    ]
    return sqrt(min(variances)) / fmean(demands) if variances and any(demands) else 0.0
