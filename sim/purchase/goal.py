"""Test a purchase in such a way that more growth never makes it sufficient.

Replays are chaotic, so a purchase can miss a target at 25% growth and meet it at 30%. The highest growth that a
purchase sustains is therefore defined by one fixed binary search over whole percentages. A plan replays only the steps
of that search that decide whether its own growth is sustained. Common values are near the root and need few steps.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from sim.planning.fleet_search import Fleet, Score
from sim.purchase.forecasts import Forecaster, Trial
from sim.purchase.outlook import Outlook
from sim.purchase.periods import ROUNDING

FIRST_PERCENTAGES = (0, 30, 50, 100, 200, 500, 1000)
STEPS = (50, 10, 5, 1)

Criterion = Callable[[Outlook], Score]


def growths_on_path(growth: float) -> list[float]:
    """Return the growths that the binary search tests before it reaches `growth`, starting at its root."""
    path = []
    low = -100
    high = FIRST_PERCENTAGES[-1] + 1
    while high - low > 1:
        percent = _probe(low, high)
        if abs(percent / 100 - growth) < ROUNDING:
            break
        path.append(percent / 100)
        if percent / 100 < growth:
            low = percent
        else:
            high = percent
    return path


def _probe(low: int, high: int) -> int:
    """Return a round number between two others."""
    for percent in FIRST_PERCENTAGES:
        if low < percent < high:
            return percent
    multiples = next(filter(None, (range(low + step - low % step, high, step) for step in STEPS)))
    return multiples[len(multiples) // 2]


class Step(NamedTuple):
    """The trials at another growth than the requested one."""

    is_lower: bool
    trials: Sequence[Trial]


class Goal(NamedTuple):
    """The trials that a purchase must pass, and the steps of the binary search that lead to them."""

    trials: Sequence[Trial]
    criterion: Criterion
    path: Sequence[Step] = ()

    def deciding_trial(self, forecaster: Forecaster, fleet: Fleet) -> Trial:
        """Return the trial whose result is that of the goal. A step nearer to the root overrules the later ones."""
        met, deciding = self._test(forecaster, self.trials, fleet)
        for step in reversed(self.path):
            if step.is_lower == met:
                step_met, trial = self._test(forecaster, step.trials, fleet)
                if step_met != met:
                    met = step_met
                    deciding = trial
        return deciding

    def score(self, forecaster: Forecaster, fleet: Fleet) -> Score:
        return self._score(forecaster, self.deciding_trial(forecaster, fleet), fleet)

    def _test(self, forecaster: Forecaster, trials: Sequence[Trial], fleet: Fleet) -> tuple[bool, Trial]:
        for trial in trials:
            if not self._score(forecaster, trial, fleet).met:
                return False, trial
        return True, trials[0]

    def _score(self, forecaster: Forecaster, trial: Trial, fleet: Fleet) -> Score:
        return forecaster.exclusion(trial, fleet) or self.criterion(forecaster.get(trial, fleet))
