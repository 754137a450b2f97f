"""Judge the waits of several draws against the targets and the confidence."""

from collections.abc import Sequence
from math import ceil
from statistics import fmean, median_high
from typing import NamedTuple

from sim.planning.fleet_search import Score
from sim.purchase.draws import Measured
from sim.purchase.periods import ROUNDING
from sim.purchase.request import WaitTarget, within_groups

CLEARANCE = 1.05
NEAR_FLOOR = 1.25
"""If the targets are out of reach, a wait within this factor of an unlimited cluster's is no reason to buy more."""


class Forecast(NamedTuple):
    """The median waits of the draws. `waits_s` has one value for each of the plan's metrics."""

    waits_s: tuple[float, ...]
    score: Score
    periods: Sequence[Forecast] = ()
    """The results in the parts of the history."""
    unstable: bool = False
    """Whether the queue would grow without bound. The targets are then missed, whatever the waits."""


class Outlook(NamedTuple):
    """All results of one purchase."""

    forecast: Forecast
    samples: Sequence[Forecast]
    """The result of each period in each draw."""
    is_confident: bool
    """Whether the targets are met on the history as a whole, and in the requested share of the samples."""
    score: Score
    """The same test for a search. If it is out of reach, it accepts waits that more nodes can hardly improve."""

    @property
    def samples_met(self) -> tuple[int, int]:
        return sum(sample.score.met for sample in self.samples), len(self.samples)

    @property
    def risk(self) -> float:
        """The share of the samples that miss a target."""
        return fmean(not sample.score.met for sample in self.samples)


def judge(
    draws: Sequence[Measured],
    floors: Sequence[Measured],
    metrics: Sequence[WaitTarget],
    confidence: float,
    *,
    is_overloaded: bool,
) -> Outlook:
    """Combine the waits of the draws. `floors` has their waits on a cluster of unlimited size."""
    unstable = is_overloaded or median_high(draw.falls_behind for draw in draws)
    unrunnable = max(draw.unrunnable for draw in draws)
    mean_wait_s = fmean(draw.mean_wait_s for draw in draws)

    def forecast(waits_s: Sequence[float]) -> Forecast:
        waits_s = within_groups(metrics, waits_s)
        pairs = list(zip(metrics, waits_s, strict=True))
        met = not (unrunnable or unstable) and all(metric.is_met(wait_s) for metric, wait_s in pairs)
        excess = max(wait_s / max(1.0, metric.target.bound) for metric, wait_s in pairs)
        return Forecast(waits_s, Score(unrunnable, excess, mean_wait_s, met), (), unstable)

    forecasts = []
    for rows_s in zip(*(draw.rows_s for draw in draws), strict=True):
        medians_s = [median_high(values_s) for values_s in zip(*rows_s, strict=True)]
        forecasts.append(forecast(medians_s))
    whole, *periods = forecasts
    samples = []
    avoidable = []
    for draw, floor in zip(draws, floors, strict=True):
        for waits_s, floors_s in zip(draw.rows_s[1:], floor.rows_s[1:], strict=True):
            samples.append(forecast(waits_s))
            avoidable.append(forecast(list(map(_avoidable_s, metrics, waits_s, floors_s))))
    strict = _deciding_score(whole, samples, confidence)
    floors_s = [median_high(values_s) for values_s in zip(*(floor.rows_s[0] for floor in floors), strict=True)]
    score = strict
    if not _is_reachable(floors, metrics, confidence):
        avoidable_whole = forecast(list(map(_avoidable_s, metrics, whole.waits_s, floors_s)))
        score = _deciding_score(avoidable_whole, avoidable, confidence)
    return Outlook(whole._replace(periods=periods), samples, strict.met, score)


def _is_reachable(floors: Sequence[Measured], metrics: Sequence[WaitTarget], confidence: float) -> bool:
    """Return whether a cluster of unlimited size clearly reaches the confidence."""

    def meets(row_s: Sequence[float]) -> bool:
        return all(metric.is_met(CLEARANCE * wait_s) for metric, wait_s in zip(metrics, row_s, strict=True))

    periods_met = fmean(meets(row_s) for floor in floors for row_s in floor.rows_s[1:])
    return periods_met >= confidence - ROUNDING and all(meets(floor.rows_s[0]) for floor in floors)


def _avoidable_s(metric: WaitTarget, wait_s: float, floor_s: float) -> float:
    if wait_s <= NEAR_FLOOR * floor_s and not metric.is_met(wait_s):
        return 0.0
    return wait_s


def _deciding_score(whole: Forecast, samples: Sequence[Forecast], confidence: float) -> Score:
    """Return the worst score among the whole history and the required share of the samples."""

    def badness(forecast: Forecast) -> tuple[bool, Score]:
        return not forecast.score.met, forecast.score

    required = sorted(samples, key=badness)[: ceil(confidence * len(samples) - ROUNDING)]
    return max([whole, *required], key=badness).score
