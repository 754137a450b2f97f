"""The result of planning a purchase, and its JSON form."""

from collections.abc import Mapping, Sequence
from dataclasses import field
from typing import Any, NamedTuple

from sim.planning.loads import BATCH, CPU, GPUS, HIGH_LOAD, MEMORY, Load
from sim.planning.verdict import CANNOT_TELL, Doubt, Verdict
from sim.planning.waste import Waste
from sim.purchase.backtest import Backtest
from sim.purchase.calibration import Calibration
from sim.purchase.causes import FRAGMENTATION, LIMITS, RESERVATIONS, UNEXPLAINED, Shortage
from sim.purchase.hidden_rules import HiddenRules
from sim.purchase.history import WeeklyDemand
from sim.purchase.margin import MarginTable
from sim.purchase.options import RECOMMENDED, SPREADSHEET
from sim.purchase.outlook import Forecast
from sim.purchase.request import PurchaseRequest, WaitTarget
from sim.results.lost_work import NO_LOSS, LostWork
from sim.results.validation import NEGLIGIBLE_S, Validation

BUY = "buy"
BUY_NOTHING = "buy_nothing"
LOW_CONFIDENCE = "low_confidence"
TARGETS_MISSED = "targets_missed"
NONE = "none"
OVERLOAD = "overload"
BURSTS = "bursts"


class Purchase(NamedTuple):
    """A number of nodes by type, including spares, with its cost and its forecast."""

    add: dict[str, int]
    price: float
    cost: float
    """The price plus the running costs."""
    forecast: Forecast


class Alternative(NamedTuple):
    """A change that could replace a purchase, or a part of it."""

    change: str
    forecast: Forecast
    """The waits without any purchase. They count as meeting the targets only with the margin of a purchase."""
    purchase: Purchase | None
    """The nodes that are still needed, or None if no part of the recommendation was found to suffice."""
    pessimistic: Forecast | None = None
    """The waits with those nodes and the worst usage that the history allows, if jobs slow each other down."""
    pessimistic_harm: str = ""
    assumed: Sequence[str] = ()


class Option(NamedTuple):
    """A purchase that the report compares with the recommendation."""

    purchase: Purchase
    load: Load | None
    """The highest load of any resource and partition."""
    risk: float | None
    """The share of the simulated periods that miss a target."""
    risk_with_more_demand: float | None
    """The same share with the margin of the plan, or with 10% more demand if it has none."""
    chance: float | None = None
    """The probability of meeting the targets, if the plan has chances."""
    is_wrong_type: bool = False
    """Whether the jobs that lack the most capacity can use none of the purchased nodes."""


class Chances(NamedTuple):
    """The probabilities of meeting the targets, from the errors that were measured on public logs."""

    table: MarginTable
    weeks: float
    """The length of the history."""
    purchases: Mapping[float, Option]
    """The purchases for a chance of 50%, 80% and 90%."""
    curve: Sequence[tuple[float, float]]
    """The cost and the chance of increasing purchases, starting with no purchase."""
    saving: float
    """The amount by which the recommendation would be cheaper with the margin of a full history."""


class Recorded(NamedTuple):
    """The recorded value of each metric, for the jobs that ran."""

    waits_s: Sequence[float]
    periods_s: Sequence[Sequence[float]]
    begins_s: Sequence[float]
    """The time at which each period begins."""
    is_used: bool
    """Whether the forecasts start from these waits."""
    rules: HiddenRules


class ModelRange(NamedTuple):
    """The view of one wait model."""

    forecast: Forecast
    """The forecast for the recommended purchase."""
    cheapest: Purchase | None
    """The cheapest purchase that meets the targets in this model, if one was found."""
    searched: bool


class Confidence(NamedTuple):
    """How reliably the recommended purchase meets the targets."""

    reached: bool
    period_days: int
    """The length of a period, or 0 if the history is shorter than two days."""
    history: tuple[int, int]
    """The number of periods of the history in which the targets are met, and the number of periods."""
    drawn: tuple[int, int]
    """The same numbers for the periods of all draws."""
    intervals_s: Sequence[tuple[float, float]]
    """The 90% interval of each metric over the periods of all draws."""


NOT_SAMPLED = Confidence(reached=True, period_days=0, history=(0, 0), drawn=(0, 0), intervals_s=())
"""The confidence of a plan that was judged only on the history as a whole."""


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
    jobs_unserved: int = 0
    """The number of jobs that never started, which the forecasts add to `jobs`."""
    jobs_unknown: int = 0
    """The number of jobs that never started and that the forecasts omit, because their requests are unknown."""
    replicas: int = 0
    nodes_retired: int = 0
    knows_memory: bool = True
    left_out_example: str = ""
    bad_lines: int = 0
    """The number of the history's lines that could not be read."""
    pinned_services: Sequence[str] = ()
    """The services that a volume or a constraint ties to one node."""


class PurchasePlan(NamedTuple):
    """A recommended purchase and the evidence for it."""

    request: PurchaseRequest
    """The request, with the partitions of each offer filled in."""
    metrics: list[WaitTarget]
    """Each target, followed by the groups in which it must hold. A budget alone gives the 95th percentile wait."""
    recommendation: Purchase
    """The purchase that the simulation selects. Do not act on it if the verdict is CANNOT_TELL."""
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
    alternatives: Sequence[Alternative]
    variations: tuple[int, int]
    """The number of further drawn periods in which the purchase meets the targets, and the number that were tried."""
    end_unix_s: float
    """The time of the trace's last submission, or 0 if it has no dates."""
    warnings: list[str]
    assumptions: list[str]
    basis: Basis
    waste: Waste
    limits_prevent_targets: bool = False
    """Whether no purchase meets the targets, but one would without the limits of users, accounts and licences."""
    confidence: Confidence = NOT_SAMPLED
    by_period: Sequence[Purchase | None] = ()
    """The cheapest purchase that was found for each period of the history on its own."""
    needed: Purchase | None = None
    """The purchase that meets the targets, if it exceeds the budget."""
    backtests: Sequence[Backtest] = ()
    waived: Sequence[Doubt] = ()
    """The doubts that do not prevent an answer, mostly because the request chooses a model."""
    loads: Sequence[Sequence[Load]] = ((), (), ())
    """The loads today, in the future without a purchase, and in the future with it."""
    mean_wait_s: float = 0.0
    """The mean of the waits that `causes` describes."""
    causes_are_recorded: bool = False
    """Whether `causes` describes recorded waits. Otherwise, it describes the forecast without a purchase."""
    recorded: Recorded | None = None
    margin: float = 0.0
    """The share by which the demand may exceed the expectation before the recommendation misses its confidence."""
    options: Mapping[str, Option] = field(default_factory=dict)
    """The cheaper, recommended and safer purchases, and the one that grows capacity in proportion to demand."""
    shortage: Shortage | None = None
    """The shortage that prevents the targets, if the offered nodes do not remove it within the budget."""
    chances: Chances | None = None
    no_chance_reason: str = ""
    """Why the measured errors do not apply to a plan that meets its targets."""
    demands: Sequence[WeeklyDemand] = ()
    """The demand for each resource, starting with the one that has the highest load without a purchase."""
    begin_unix_s: float = 0.0
    """The time from which the trace's times count, or 0 if it has no dates."""
    decision: Verdict = Verdict()
    """The source of the headline, the verdict and the exit code."""
    lost: LostWork = NO_LOSS
    minimum: Option | None = None
    """The cheapest purchase that meets the targets on the history as a whole, without any margin."""

    @property
    def chance(self) -> float | None:
        """The probability that the recommendation meets the targets, or None if it is unknown."""
        return self.options[RECOMMENDED].chance if self.chances else None

    @property
    def demand(self) -> WeeklyDemand | None:
        """The demand for the most loaded resource, or None if the history is too short for a chart."""
        return next((demand for demand in self.demands if len(demand.amounts) > 1 and any(demand.amounts)), None)

    def meets(self, waits_s: Sequence[float]) -> bool:
        """Return whether one value for each metric meets all targets."""
        return all(metric.is_met(wait_s) for metric, wait_s in zip(self.metrics, waits_s, strict=True))

    @property
    def has_goal(self) -> bool:
        """Whether there is anything to meet. Without batch jobs, the goal is that all service replicas fit."""
        return bool(self.request.targets) or not self.basis.jobs

    @property
    def rules_out_change(self) -> bool:
        """Whether a change loses work or is unsafe, whatever the purchase."""
        reasons = [*self.decision.doubts, *self.decision.objections]
        return any({"milder_change", "lower_ratio", "usage"} & set(reason.missing) for reason in reasons)

    @property
    def verdict(self) -> str:
        return self.decision.name

    @property
    def meets_targets(self) -> bool:
        """Whether the recommendation meets all targets with the requested confidence, or there are none."""
        return not self.has_goal or self.verdict in (BUY, BUY_NOTHING)

    @property
    def spreadsheet_difference(self) -> str | None:
        """The reason why the recommendation differs from growing the capacity in proportion to the demand."""
        if SPREADSHEET not in self.options or self.verdict == CANNOT_TELL:
            return None
        proportional = self.options[SPREADSHEET].purchase
        if self.options[SPREADSHEET].is_wrong_type and proportional.add != self.recommendation.add:
            return "The jobs that lack the most capacity do not fit on those nodes."
        if not self.meets_targets and not proportional.forecast.score.met:
            return "That misses the targets."
        if proportional.add == self.recommendation.add:
            if self.meets_targets:
                return "The plan agrees."
            return "That does not reach the confidence either."
        if self.needed is not None or not self.has_goal:
            return "The plan follows the budget instead."
        if self.decision.is_blocked:
            return "The search did not find that purchase."
        if proportional.cost == self.recommendation.cost:
            return "The plan chooses other nodes at the same cost."
        if proportional.cost > self.recommendation.cost:
            return "The plan costs less, because the targets can be met at a higher load than today's."
        return f"The plan costs more, because {self._shortfall(proportional)}."

    def _shortfall(self, proportional: Purchase) -> str:
        nodes = "those nodes" if proportional.add else "today's nodes"
        if proportional.forecast.score.unrunnable:
            return f"some jobs or replicas would not fit on {nodes}"
        if not self.today.score.met:
            return "today's cluster already misses the targets"
        if (self.options[SPREADSHEET].risk or 0.0) <= 1 - self.request.confidence and self.margin:
            return f"{nodes} leave too little margin for the error of the forecast"
        return f"{nodes} would miss the targets too often in busy periods"

    @property
    def main_cause(self) -> str:
        """The main cause of the waits that `causes` describes."""
        if self.mean_wait_s < NEGLIGIBLE_S:
            return NONE
        shares = {name: self.causes[name] for name in (CPU, MEMORY, GPUS, LIMITS, UNEXPLAINED)}
        # Reservations and fragmentation are side effects of the resource that is shortest.
        scarcest = max((CPU, MEMORY, GPUS), key=shares.__getitem__)
        shares[scarcest] += self.causes[RESERVATIONS] + self.causes[FRAGMENTATION]
        cause = max(shares, key=shares.__getitem__)
        if cause != CPU:
            return cause
        loads = self.loads[0 if self.causes_are_recorded else 1]
        is_high = any(load.share >= HIGH_LOAD for load in loads if (load.kind, load.resource) == (BATCH, CPU))
        return OVERLOAD if is_high else BURSTS

    @property
    def first_miss_month(self) -> int | None:
        """The first month in which today's cluster misses a target, or None if it does not in the simulated months."""
        missed = (month for month, forecast in self.by_month.items() if not forecast.score.met)
        return min(missed, default=None) if self.has_goal else None

    @property
    def load_table(self) -> dict[tuple[str, str, str, str], list[float | None]]:
        """The three loads of each kind of work, partition and resource. A load is None if there is no capacity."""
        table: dict[tuple[str, str, str, str], list[float | None]] = {}
        for column, loads in enumerate(self.loads):
            for load in loads:
                shares = table.setdefault(load.key, [None] * len(self.loads))
                shares[column] = load.share
        return table

    @property
    def cost_range(self) -> tuple[float, float]:
        """The lowest and highest cost of meeting the targets, over the models and the periods of the history."""
        purchases = [self.recommendation, *self.by_period, *(model.cheapest for model in self.models.values())]
        costs = [purchase.cost for purchase in purchases if purchase is not None]
        return min(costs), max(costs)

    @property
    def models_without_solution(self) -> list[str]:
        """The wait models in which the search found no purchase that meets the targets. `cost_range` omits them."""
        return [name for name, model in self.models.items() if model.searched and model.cheapest is None]

    @property
    def frontier(self) -> list[Purchase]:
        """The purchases that were tried and that improve on every cheaper one, in order of cost."""
        best: list[Purchase] = []
        for purchase in sorted(self.tried, key=lambda purchase: (purchase.cost, purchase.forecast.score)):
            score = purchase.forecast.score
            if not score.unrunnable and (not best or score.excess < best[-1].forecast.score.excess):
                best.append(purchase)
        return best

    def document(self) -> dict[str, Any]:
        """Return the plan as a JSON-compatible dictionary."""
        fitted = self.calibration
        keys = [target.key for target in self.metrics]
        load_keys = ("kind", "partition", "resource", "model", "today", "without_purchase", "with_purchase")
        return {
            **self.decision.document(self.waived),
            "caveats": [*self.decision.loss, *self.decision.finish, *self.decision.caveats],
            "lost_work": self.lost._asdict(),
            "recommendation": {
                **self._purchase(self.recommendation),
                "meets_targets": self.meets_targets if self.has_goal else None,
                "chance": self.chance,
                "intervals": dict(zip(keys, map(list, self.confidence.intervals_s), strict=False)),
                "confidence": {
                    "requested": self.request.confidence,
                    "margin": self.margin,
                    "period_days": self.confidence.period_days,
                    "history": dict(zip(("met", "tried"), self.confidence.history, strict=True)),
                    "drawn": dict(zip(("met", "tried"), self.confidence.drawn, strict=True)),
                },
                "cost_range": list(self.cost_range),
                "models_without_solution": self.models_without_solution,
                "model": self.model,
                "exhaustive": self.exhaustive,
                "partitions": {offer.node.name: list(offer.partitions) for offer in self.request.offers},
                "variations": {"met": self.variations[0], "tried": self.variations[1]},
            },
            "recorded": self.recorded and self._recorded(self.recorded),
            "options": {name: self._option(option) for name, option in self.options.items()},
            "minimum": self.minimum and self._option(self.minimum),
            "chances": self.chances and self._chances(self.chances),
            "demand": self.demand and self._demand(self.demand),
            "spreadsheet_difference": self.spreadsheet_difference,
            "basis": self.basis._asdict(),
            "validation": self.validation.document(),
            "calibration": fitted
            and {
                "delay_share": fitted.delay_share,
                "capacity_factors": {model.name: model.capacity for model in fitted.models},
                "held_out": {name: validation.document() for name, validation in fitted.held_out.items()},
            },
            "models": {
                name: {**self._forecast(model.forecast), "cheapest": model.cheapest and self._purchase(model.cheapest)}
                for name, model in self.models.items()
            },
            "today": self._forecast(self.today),
            "without_purchase": self._forecast(self.unchanged),
            "first_miss_month": self.first_miss_month,
            "load": [dict(zip(load_keys, (*key, *shares), strict=True)) for key, shares in self.load_table.items()],
            "periods": [purchase and {"add": purchase.add, "cost": purchase.cost} for purchase in self.by_period],
            "backtest": {key: backtest.document() for key, backtest in zip(keys, self.backtests, strict=False)},
            "causes": self.causes,
            "causes_of": "recorded" if self.causes_are_recorded else "forecast",
            "main_cause": self.main_cause,
            "alternatives": [
                {
                    "change": change,
                    "assumed": assumed,
                    **self._forecast(forecast),
                    "purchase": purchase and self._purchase(purchase),
                    "pessimistic": worst and {**self._forecast(worst), "harm": harm},
                }
                for change, forecast, purchase, worst, harm, assumed in self.alternatives
            ],
            "waste": self.waste.document(),
            "frontier": [self._purchase(purchase) for purchase in self.frontier],
            "warnings": self.warnings,
            "assumed": self.assumptions,
        }

    def _demand(self, demand: WeeklyDemand) -> dict[str, Any]:
        return {
            "resource": demand.resource,
            "weekly": list(demand.amounts),
            "growth": demand.growth,
            "contradicting_trend": demand.contradicting_trend(self.request.months),
        }

    def _recorded(self, recorded: Recorded) -> dict[str, Any]:
        def row(waits_s: Sequence[float]) -> dict[str, Any]:
            waits = {metric.key: wait_s for metric, wait_s in zip(self.metrics, waits_s, strict=True)}
            return {"waits": waits, "meets_targets": self.meets(waits_s) if self.has_goal else None}

        periods = zip(recorded.begins_s, recorded.periods_s, strict=True)
        return {
            **row(recorded.waits_s),
            "periods": [{"begin_s": begin_s, **row(waits_s)} for begin_s, waits_s in periods],
            "used": recorded.is_used,
            **recorded.rules.document(),
        }

    def _chances(self, chances: Chances) -> dict[str, Any]:
        return {
            "purchases": [{"level": level, **self._option(option)} for level, option in chances.purchases.items()],
            "curve": [{"cost": cost, "chance": chance} for cost, chance in chances.curve],
            "history_weeks": chances.weeks,
            "horizon_weeks": chances.table.horizon_weeks,
            "saving_with_full_history": chances.saving,
        }

    def _option(self, option: Option) -> dict[str, Any]:
        return {
            **self._purchase(option.purchase),
            "chance": option.chance,
            "load": option.load and option.load.share,
            "risk": option.risk,
            "risk_with_more_demand": option.risk_with_more_demand,
        }

    def _forecast(self, forecast: Forecast) -> dict[str, Any]:
        waits = {target.key: wait_s for target, wait_s in zip(self.metrics, forecast.waits_s, strict=True)}
        return {
            "waits": waits,
            "meets_targets": forecast.score.met and not self.rules_out_change if self.has_goal else None,
            "unstable": forecast.unstable,
        }

    def _purchase(self, purchase: Purchase) -> dict[str, Any]:
        return {
            "add": purchase.add,
            "cost": purchase.cost,
            "price": purchase.price,
            **self._forecast(purchase.forecast),
        }
