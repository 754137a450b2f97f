"""Find the cheapest purchase that meets the targets with a stated confidence.

Such a purchase meets the targets on the history as a whole, in that share of the history's periods, and in enough
drawn periods. If it misses them in m of n drawn periods, it meets them in a further one with a probability of at least
(n - m) / (n + 1), as in conformal prediction.

Replaying every period for every candidate would be too slow. The search therefore uses only a few trials. Its result is
checked on all trials, those that it fails are added, and the search continues.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil, floor

from sim.planning.fleet_search import Fleet, FleetSearch, Score
from sim.purchase.forecasts import Forecast, Forecaster, Trial
from sim.purchase.periods import ROUNDING

LONG_HISTORY_JOBS = 50_000
"""The search begins with the busiest drawn period instead of such a history, which takes longer to replay."""
NEXT_GUESS = 1.15


def trials_needed(confidence: float) -> int:
    """Return the number of drawn periods with which no miss is allowed."""
    return ceil(confidence / (1 - confidence) - ROUNDING)


class ConfidentSearch:
    """Judges and searches purchases. `drawn` may be empty."""

    def __init__(
        self, forecaster: Forecaster, history: Trial, drawn: Sequence[Trial], confidence: float, search: FleetSearch
    ) -> None:
        self._forecaster, self._history, self._drawn, self._confidence = forecaster, history, drawn, confidence
        self._misses_max = max(0, len(drawn) - ceil(confidence * (len(drawn) + 1) - ROUNDING))
        self._search = search
        self._active = [history]
        if drawn and len(history.future.scenario.source.workload) >= LONG_HISTORY_JOBS:
            self._active = sorted(drawn, key=_core_seconds, reverse=True)[: self._misses_max + 1]

    def is_met(self, fleet: Fleet) -> bool:
        return self._scores([fleet], [self._history, *self._drawn])[0].met

    def cheapest(self, first_guess: Fleet) -> tuple[Fleet | None, bool]:
        """Return the cheapest sufficient fleet or None, and whether the search ruled out all cheaper ones."""
        failed: dict[Fleet, Score] = {}
        while True:
            search = self._search.with_evaluation(self._evaluate)
            search.scores |= failed
            fleet = search.cheapest(first_guess)
            if fleet is None or not self._add_failing_trials(fleet):
                return fleet, search.exhaustive
            # More trials make no fleet better. The empty fleet is judged again, as the baseline for improvements.
            failed = {each: score for each, score in search.scores.items() if not score.met and any(each)}
            failed |= {fleet: search.scores[fleet]._replace(met=False)} if any(fleet) else {}
            first_guess = tuple(ceil(count * NEXT_GUESS) + 1 for count in fleet)

    def best_within(self, budget: float) -> tuple[Fleet, bool]:
        """Return the fleet within the budget that does best in the trials that the search has found difficult."""
        trials = [self._history, *(each for each in self._active if each is not self._history)]
        search = self._search.with_evaluation(lambda fleets: self._scores(fleets, trials))
        return search.best_within(budget), search.exhaustive

    def _add_failing_trials(self, fleet: Fleet) -> bool:
        """Add the trials that show a fleet to be insufficient. Return False if it is sufficient."""
        active = {each.name for each in self._active}
        forecasts = self._forecaster.all((each, fleet) for each in self._drawn)
        missed = sorted((each.score, index) for index, each in enumerate(forecasts) if not each.score.met)
        if len(missed) > self._misses_max:
            worst = (self._drawn[index] for _, index in missed[-self._misses_max - 1 :])
            self._active += [each for each in worst if each.name not in active]
        elif not self._history_score(self._forecaster.get(self._history, fleet)).met:
            self._active.append(self._history)
        return len(self._active) > len(active)

    def _evaluate(self, fleets: Sequence[Fleet]) -> list[Score]:
        excluded = {each: self._forecaster.exclusion(self._history.future, each) for each in fleets}
        scores = iter(self._scores([each for each in fleets if excluded[each] is None], self._active))
        return [excluded[each] or next(scores) for each in fleets]

    def _scores(self, fleets: Sequence[Fleet], trials: Sequence[Trial]) -> list[Score]:
        self._forecaster.all((trial, fleet) for fleet in fleets for trial in trials)
        scores = []
        for fleet in fleets:
            drawn = [self._forecaster.get(each, fleet).score for each in trials if each is not self._history]
            deciding = _without_worst(drawn, self._misses_max)
            if any(each is self._history for each in trials):
                deciding.append(self._history_score(self._forecaster.get(self._history, fleet)))
            scores.append(_worst(deciding))
        return scores

    def _history_score(self, forecast: Forecast) -> Score:
        periods = [each.score for each in forecast.periods]
        misses_max = floor((1 - self._confidence) * len(periods) + ROUNDING)
        return _worst([forecast.score, *_without_worst(periods, misses_max)])


def _without_worst(scores: Sequence[Score], count: int) -> list[Score]:
    return sorted(scores, key=lambda each: (not each.met, each))[: max(0, len(scores) - count)]


def _worst(scores: Sequence[Score]) -> Score:
    unrunnable, excess, mean_wait_s, met = zip(*scores, strict=True)
    return Score(max(unrunnable), max(excess), max(mean_wait_s), all(met))


def _core_seconds(trial: Trial) -> float:
    work = trial.future.scenario.source.workload
    return sum(need * run_s for need, run_s in zip(work.needs, work.run_s, strict=True))
