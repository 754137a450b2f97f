"""Build the trials of a plan: the draws of the future jobs, and the goal that a purchase must reach."""

from __future__ import annotations

from collections.abc import Sequence

from sim.planning.scenario import Scenario
from sim.purchase.draws import Draw, Measured
from sim.purchase.evidence import Method
from sim.purchase.forecasts import Trial
from sim.purchase.future import Future
from sim.purchase.goal import Goal, Step, growths_on_path
from sim.purchase.growth import GOLDEN_RATIO, grow
from sim.purchase.margin import demand_margin
from sim.purchase.periods import Periods
from sim.purchase.request import PurchaseRequest, WaitTarget
from sim.purchase.search import with_confidence

DRAWS_MAX = 9


class Trials:
    """Builds trials from today's jobs, including those that never started."""

    def __init__(
        self, today: Scenario, request: PurchaseRequest, metrics: Sequence[WaitTarget], periods: Periods,
        recorded: Measured | None, draws: int, *, has_failures: bool,
    ) -> None:  # fmt: skip
        self._today = today
        self._metrics = metrics
        self._periods = periods
        self._draws = draws
        self._has_failures = has_failures
        self._full_margin = 0.0
        if request.targets:
            self._full_margin = demand_margin(today.source.workload, periods, request.confidence)
        self._has_missed = recorded is not None and not all(
            metric.is_met(wait_s) for row_s in recorded.rows_s for metric, wait_s in zip(metrics, row_s, strict=True)
        )

    def draw(self, name: str, future: Future, method: Method, draws_max: int = DRAWS_MAX, seed: int = 0) -> Trial:
        """Return a trial with draws of the grown jobs. Together, the draws copy each job about equally often."""
        work = self._today.source.workload
        is_random = len(work) and (any(future.growth.values()) or self._has_failures)
        count = min(draws_max, self._draws) if is_random else 1
        draws = []
        for index in range(count):
            phase = (0.5 + index / count + seed * GOLDEN_RATIO) % 1
            grown = grow(work, future.growth, seed=seed * DRAWS_MAX + index, phase=phase)
            draws.append(Draw(grown, method.rules, self._metrics, self._periods))
        return Trial(name, future, draws, method.model, method.baseline, seed * DRAWS_MAX)

    def margins(self, future: Future) -> list[float]:
        """Return the margins with which a purchase must suffice, starting with the largest.

        A cluster that never missed its targets needs no purchase unless something changes, so its margin is at most
        that change. A stricter target adds the full margin as a second test, and thus never accepts more purchases.
        """
        retired_share = 1 - future.scenario.processors / max(1, self._today.processors)
        limited = min(self._full_margin, round(max(0.0, retired_share, *future.growth.values()), 2))
        return [self._full_margin, limited] if self._has_missed else [limited]

    def goal(self, expected: Trial, method: Method, *, compares_growths: bool) -> Goal:
        """Return the goal of reaching the confidence with the margin."""
        path = []
        if compares_growths and len(expected.future.growth) == 1:
            [(account, requested)] = expected.future.growth.items()
            for growth in growths_on_path(requested):
                future = expected.future._replace(growth={account: growth})
                trial = self.draw(f"{expected.name} at {growth:.0%} growth", future, method)
                path.append(Step(growth < requested, self._with_margins(trial)))
        return Goal(self._with_margins(expected), with_confidence, path)

    def _with_margins(self, trial: Trial) -> list[Trial]:
        return [trial.with_more_demand(margin) for margin in self.margins(trial.future)]
