"""Score purchases against the true answers."""

import math
from collections import defaultdict
from collections.abc import Sequence
from random import Random
from statistics import fmean, median, quantiles
from typing import NamedTuple

RESAMPLES = 2000


class Outcome(NamedTuple):
    """The result of the purchase that an adviser offers to one site for a chance of at least `level`."""

    log: str
    level: float
    stated: float
    """The chance that the adviser states. It exceeds the level, because nodes are whole and none is sold."""
    succeeds: bool
    size: float | None
    """The cluster's size divided by that after the best purchase, or None if no purchase helps."""


def pinball_loss(level: float, size: float) -> float:
    """Return a loss whose mean is lowest for the true quantile. At 80%, a shortfall costs four times an excess."""
    excess = math.log(size)
    return max(-level * excess, (1 - level) * excess)


def median_excess(outcomes: Sequence[Outcome]) -> float:
    """Return the median capacity above the best purchase. An insufficient purchase has no excess."""
    return median(max(0.0, outcome.size - 1) for outcome in outcomes if outcome.size)


def success_rate(outcomes: Sequence[Outcome]) -> float:
    return fmean(outcome.succeeds for outcome in outcomes)


def losses_by_log(outcomes: Sequence[Outcome]) -> dict[str, float]:
    losses: dict[str, float] = defaultdict(float)
    for outcome in outcomes:
        if outcome.size:
            losses[outcome.log] += pinball_loss(outcome.level, outcome.size)
    return losses


def relative_loss(outcomes: Sequence[Outcome], reference: Sequence[Outcome]) -> tuple[float, float, float]:
    """Return the ratio of two advisers' losses and its 90% interval.

    Whole logs are resampled, because the sites of one log share weeks.
    """
    own = losses_by_log(outcomes)
    other = losses_by_log(reference)

    def ratio(logs: Sequence[str]) -> float:
        return sum(own[log] for log in logs) / sum(other[log] for log in logs)

    rng = Random(0)
    logs = sorted(own)
    cuts = quantiles((ratio(rng.choices(logs, k=len(logs))) for _ in range(RESAMPLES)), n=20)
    return ratio(logs), cuts[0], cuts[-1]
