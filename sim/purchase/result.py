"""The result of planning a purchase, and its JSON form."""

from __future__ import annotations

from typing import Any, NamedTuple

from sim.planning.fleet_search import Score
from sim.purchase.calibration import Calibration
from sim.purchase.request import PurchaseRequest, WaitTarget
from sim.results.validation import Validation


class Forecast(NamedTuple):
    """The result of one replay. `waits_s` has one value for each of the plan's metrics."""

    waits_s: tuple[float, ...]
    score: Score


class Purchase(NamedTuple):
    """A number of nodes by type, including spares, with its cost and its forecast."""

    add: dict[str, int]
    price: float
    cost: float
    """The price plus the running costs."""
    forecast: Forecast


class ModelRange(NamedTuple):
    """The view of one wait model."""

    forecast: Forecast
    """The forecast for the recommended purchase."""
    cheapest: Purchase | None
    """The cheapest purchase that meets the targets in this model, if one was found."""
    searched: bool


class Basis(NamedTuple):
    """The history and the existing cluster on which a plan is based."""

    jobs: int
    span_s: float
    """The time from the first submission to the last."""
    nodes: int
    cores: int
    gpus: int
    jobs_left_out: int
    """The number of jobs in the history that cannot run even after the recommended purchase."""
    failures: tuple[float, float] | None = None
    """Each node's mean time between failures and its mean repair time in the forecasts, in seconds."""


class PurchasePlan(NamedTuple):
    """A recommended purchase and the evidence for it."""

    request: PurchaseRequest
    """The request, with the partitions of each offer filled in."""
    metrics: list[WaitTarget]
    """The targets, or the 95th percentile wait if the request has only a budget."""
    recommendation: Purchase
    exhaustive: bool
    """Whether the search ruled out every better purchase."""
    tried: list[Purchase]
    model: str
    """The wait model on which the recommendation is based."""
    models: dict[str, ModelRange]
    validation: Validation
    """The plain replay of today's cluster and load, compared with the recorded waits."""
    calibration: Calibration | None
    today: Forecast
    unchanged: Forecast
    """Today's cluster with the grown load."""
    by_month: dict[int, Forecast]
    """Today's cluster in the months that were simulated. Month 0 is the end of the trace."""
    causes: dict[str, float]
    alternatives: dict[str, Forecast]
    variations: tuple[int, int]
    """The number of resampled workloads on which the purchase meets the targets, and the number that were tried."""
    end_unix_s: float
    """The time of the trace's last submission, or 0 if it has no dates."""
    warnings: list[str]
    assumptions: list[str]
    basis: Basis
    limits_prevent_targets: bool = False
    """Whether no purchase meets the targets, but one would without the limits of users, accounts and licences."""

    @property
    def meets_targets(self) -> bool:
        """Whether the recommendation meets all targets. This is true if there are none."""
        return not self.request.targets or self.recommendation.forecast.score.met

    @property
    def first_miss_month(self) -> int | None:
        """The first month in which today's cluster misses a target, or None if it does not in the simulated months."""
        missed = (month for month, each in self.by_month.items() if not each.score.met)
        return min(missed, default=None) if self.request.targets else None

    @property
    def cost_range(self) -> tuple[float, float]:
        costs = [self.recommendation.cost, *(each.cheapest.cost for each in self.models.values() if each.cheapest)]
        return min(costs), max(costs)

    @property
    def models_without_solution(self) -> list[str]:
        """The wait models in which the search found no purchase that meets the targets. `cost_range` omits them."""
        return [name for name, each in self.models.items() if each.searched and each.cheapest is None]

    @property
    def frontier(self) -> list[Purchase]:
        """The purchases that were tried and that improve on every cheaper one, in order of cost."""
        best: list[Purchase] = []
        for each in sorted(self.tried, key=lambda each: (each.cost, each.forecast.score)):
            score = each.forecast.score
            if not score.unrunnable and (not best or score.excess < best[-1].forecast.score.excess):
                best.append(each)
        return best

    def document(self) -> dict[str, Any]:
        """Return the plan as a JSON-compatible dictionary."""
        fitted = self.calibration
        return {
            "recommendation": {
                **self._purchase(self.recommendation),
                "cost_range": list(self.cost_range),
                "models_without_solution": self.models_without_solution,
                "model": self.model,
                "exhaustive": self.exhaustive,
                "partitions": {each.node.name: list(each.partitions) for each in self.request.offers},
                "variations": {"met": self.variations[0], "tried": self.variations[1]},
            },
            "basis": self.basis._asdict(),
            "validation": self.validation.document(),
            "calibration": fitted
            and {
                "delay_share": fitted.delay_share,
                "capacity_factors": {each.name: each.capacity for each in fitted.models},
                "held_out": {name: each.document() for name, each in fitted.held_out.items()},
            },
            "models": {
                name: {**self._forecast(each.forecast), "cheapest": each.cheapest and self._purchase(each.cheapest)}
                for name, each in self.models.items()
            },
            "today": self._forecast(self.today),
            "without_purchase": self._forecast(self.unchanged),
            "first_miss_month": self.first_miss_month,
            "causes": self.causes,
            "alternatives": [{"change": name, **self._forecast(each)} for name, each in self.alternatives.items()],
            "frontier": [self._purchase(each) for each in self.frontier],
            "warnings": self.warnings,
            "assumed": self.assumptions,
        }

    def _forecast(self, forecast: Forecast) -> dict[str, Any]:
        names = (f"{each.partition}:{each.target.figure}".lstrip(":") for each in self.metrics)
        met = forecast.score.met if self.request.targets else None
        return {"waits": dict(zip(names, forecast.waits_s, strict=True)), "meets_targets": met}

    def _purchase(self, purchase: Purchase) -> dict[str, Any]:
        return {
            "add": purchase.add,
            "cost": purchase.cost,
            "price": purchase.price,
            **self._forecast(purchase.forecast),
        }
