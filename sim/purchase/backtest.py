"""Measure the error of the wait models on a site's own history, and turn it into an interval.

The history is split into periods, and each period of its second half is a cut-off. The model and its interval for such
a period depend only on the recorded waits of earlier periods. The model replays the period's real jobs, so this tests
the simulation, and not the assumed growth.

An error is the logarithm of the recorded wait divided by the simulated wait, after both were raised by a small offset.
It is therefore a factor for long waits and a difference for short ones. The interval is Student's prediction interval.
"""

from collections.abc import Mapping, Sequence
from math import exp, log, sqrt
from statistics import NormalDist, fmean, median, stdev
from typing import Any, NamedTuple

from sim.planning.loads import covered_s
from sim.purchase.calibration import JOBS_MIN
from sim.purchase.periods import split
from sim.purchase.request import WaitTarget
from sim.replay.workload import DAY_S, Workload
from sim.results.validation import NEGLIGIBLE_S

COVERAGE = 0.9
PERIODS_MIN = 8
PERIOD_S = 28 * DAY_S
ERRORS_MIN = 4
ERRORS_MAX = 12
"""The number of recent periods from which an interval is computed. Older ones may have had other rules."""
PERIOD_JOBS_MIN = 10
OFFSET_SHARE = 0.1
"""The offset, as a share of the target. Smaller differences do not affect a purchase."""


class Errors(NamedTuple):
    """The distribution of a model's error in the next period. It needs at least `ERRORS_MIN` values."""

    offset_s: float
    values: Sequence[float]

    def correct(self, wait_s: float, quantile: float) -> float:
        """Return the quantile of the real wait, given the simulated wait."""
        recent = self.values[-ERRORS_MAX:]
        error = fmean(recent) + _student(quantile, len(recent) - 1) * stdev(recent) * sqrt(1 + 1 / len(recent))
        return max(0.0, wait_s * exp(error) + self.offset_s * (exp(error) - 1))

    def interval(self, wait_s: float) -> tuple[float, float]:
        return self.correct(wait_s, (1 - COVERAGE) / 2), self.correct(wait_s, (1 + COVERAGE) / 2)

    @property
    def factor(self) -> float:
        """The typical factor, at least 1, between the recorded and the simulated wait."""
        return exp(fmean(map(abs, self.values[-ERRORS_MAX:])))


def _student(quantile: float, degrees: int) -> float:
    """Approximate a quantile of Student's distribution (Abramowitz and Stegun, 26.7.5)."""
    z = NormalDist().inv_cdf(quantile)
    return z + (z**3 + z) / (4 * degrees) + (5 * z**5 + 16 * z**3 + 3 * z) / (96 * degrees**2)


class Prediction(NamedTuple):
    """The forecast for one held-out period, and its outcome."""

    covered: bool
    width: float
    """The upper end of the interval divided by its lower end."""
    error: float
    """The factor, at least 1, between the middle of the interval and the recorded wait."""


class Backtest(NamedTuple):
    """The results for one metric."""

    predictions: Sequence[Prediction]
    unchanged: Sequence[Prediction]
    """The forecasts that the recorded waits of the recent periods continue."""

    def document(self) -> dict[str, Any]:
        return {**summarize(self.predictions), "unchanged": summarize(self.unchanged)}


def summarize(predictions: Sequence[Prediction]) -> dict[str, Any]:
    """Return the number of periods, how many the interval covered, and the median width and error."""
    return {
        "periods": len(predictions),
        "covered": sum(prediction.covered for prediction in predictions),
        "width": median(prediction.width for prediction in predictions) if predictions else None,
        "error": median(prediction.error for prediction in predictions) if predictions else None,
    }


def backtest(work: Workload, starts_s: Mapping[str, Sequence[float | None]], metric: WaitTarget) -> Backtest:
    """Compare each model's start times with the recorded ones. The models must be fitted to the first half only."""
    offset_s = max(NEGLIGIBLE_S, OFFSET_SHARE * metric.target.bound)
    is_known = [
        recorded is not None and None not in simulated and metric.applies(work, job)
        for job, (recorded, *simulated) in enumerate(zip(work.recorded_waits_s, *starts_s.values(), strict=False))
    ]
    if sum(is_known) < JOBS_MIN:
        return Backtest((), ())
    count = 2 * max(PERIODS_MIN // 2, round(covered_s(work) / PERIOD_S / 2))
    first_s = work.submit_s[0]
    span_s = work.submit_s[-1] - work.submit_s[0]
    errors_by_model: dict[str, list[float]] = {name: [] for name in starts_s}
    levels: list[float] = []
    predictions = []
    unchanged = []
    edges_s = [first_s + span_s * index / count for index in range(count)]
    for index, period in enumerate(split(work, edges_s)):
        jobs = [job for job in period if is_known[job]]
        if len(jobs) < PERIOD_JOBS_MIN:
            continue
        recorded_s = metric.statistic([work.recorded_waits_s[job] or 0.0 for job in jobs])
        simulated_s = {}
        for name, starts in starts_s.items():
            waits_s = [(starts[job] or 0.0) - work.submit_s[job] for job in jobs]
            simulated_s[name] = metric.statistic(waits_s)
        if 2 * index >= count and len(levels) >= ERRORS_MIN:
            best = min(errors_by_model, key=lambda name: Errors(offset_s, errors_by_model[name]).factor)
            predictions.append(_predict(Errors(offset_s, errors_by_model[best]), simulated_s[best], recorded_s))
            unchanged.append(_predict(Errors(offset_s, levels), 0.0, recorded_s))
        levels.append(log(recorded_s / offset_s + 1))
        for name, wait_s in simulated_s.items():
            errors_by_model[name].append(log((recorded_s + offset_s) / (wait_s + offset_s)))
    return Backtest(predictions, unchanged)


def _predict(errors: Errors, simulated_s: float, recorded_s: float) -> Prediction:
    (low_s, high_s) = errors.interval(simulated_s)
    offset_s = errors.offset_s
    ratio = (errors.correct(simulated_s, 0.5) + offset_s) / (recorded_s + offset_s)
    is_covered = low_s - 1 <= recorded_s <= high_s + 1  # Traces record whole seconds.
    return Prediction(is_covered, (high_s + offset_s) / (low_s + offset_s), max(ratio, 1 / ratio))
