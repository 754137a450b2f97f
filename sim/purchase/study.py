"""Search for the cheapest purchase that meets the targets in replays, and derive the estimate of the need from it."""

from itertools import compress

from sim.errors import BadValue
from sim.planning.fleet_search import Fleet
from sim.planning.scenario import Scenario
from sim.purchase import doubts
from sim.purchase.calibration import PLAIN
from sim.purchase.demand import with_unserved
from sim.purchase.draws import Draw
from sim.purchase.estimate import Estimate
from sim.purchase.evidence import Method, weigh_evidence
from sim.purchase.forecasts import Forecaster, Trial
from sim.purchase.future import Future, future_of
from sim.purchase.growth import GOLDEN_RATIO, grow
from sim.purchase.history import latest_weeks
from sim.purchase.outlook import NEAR_FLOOR
from sim.purchase.periods import periods_of, with_sample
from sim.purchase.pools import find_pools, measure_needs
from sim.purchase.progress import Meter
from sim.purchase.request import AUTO, PurchaseRequest, parse_wait_target
from sim.purchase.result import Purchase
from sim.purchase.search import PurchaseSearch
from sim.purchase.useful_offers import ample_cluster, useful_offers
from sim.purchase.wording import describe_nodes, describe_waits
from sim.replay.fast_queue import JobCache
from sim.replay.jobs import AGENTS

JOB_REPLAYS = 600_000
"""The default effort of a search, as the number of jobs in all draws times the number of purchases."""
REPLAYS_MIN = 12
REPLAYS_MAX = 400
FAST_JOBS_MIN = 200
"""Traces of this length are replayed with `FastQueue`, unless the request is exact."""
THOROUGH_JOBS_MAX = 20_000
"""For a longer history, the plan omits some diagnostics."""
SAMPLED_JOBS = 100_000
"""The number of jobs in the periods that represent a much longer history in the forecasts."""
LONG_TOLERANCE = 0.05
"""The share of the cost below which a saving is not worth more replays of a long history."""
DRAWS_MAX = 9
SLOW_DRAWS_MAX = 3
"""Jobs that slow each other down need the agents' queue, which is several times slower."""
DRAWN_JOBS = 6000
"""The number of jobs in all draws together. A long history needs fewer draws, because its jobs average out."""
POOL_SPEEDUP = 3


class Study:
    """The replays of one request. Creating it runs the search, whose results are `trial`, `choice` and `doubts`.

    `recorded` has the jobs that ran, and `today` also those that never started. `proposed` is `today` after
    the changes other than the purchase. `omissions` are the doubts that no model of waiting resolves. Raises BadValue
    for an invalid request.
    """

    def __init__(
        self,
        scenario: Scenario,
        request: PurchaseRequest,
        failures: tuple[float, float] | None,
        meter: Meter,
        *,
        compares_models: bool,
        proposed: Scenario | None = None,
    ) -> None:
        self.recorded = _prepare(scenario, request)
        self.failures = failures
        work = with_unserved(self.recorded.source)
        request.check(work)
        self.today = self.recorded.with_workload(work)
        proposed = proposed and _prepare(proposed, request)
        self.proposed = proposed.with_workload(with_unserved(proposed.source)) if proposed else self.today
        self.future = future_of(self.proposed, request, request.months)
        self.expansion, self.warnings = useful_offers(self.proposed, self.future, request.offers)
        self.request = request._replace(offers=self.expansion.offers)
        targets = request.targets or [parse_wait_target("p95_wait<=0s")]
        self.metrics = [metric for target in targets for metric in target.with_implied(work)]
        self.has_goal = bool(request.targets) or not len(work)
        self.nothing = (0,) * len(self.expansion.offers)
        self.effort = max(1, len(work) if self.today.policy == AGENTS else len(work) // POOL_SPEEDUP)
        self.is_thorough = self.effort <= THOROUGH_JOBS_MAX
        self.periods = periods_of(work)
        if not request.exact:
            self.periods = with_sample(self.periods, work, self.metrics, SAMPLED_JOBS / self.effort)
        self._draws = min(DRAWS_MAX, DRAWN_JOBS // self.effort) | 1  # An odd number of draws has a middle one.

        meter.begin_stage(0.25, steps=2)
        compares_models = compares_models and self.is_thorough
        self.evidence = weigh_evidence(
            self.recorded, self.metrics, self.periods, request.model, meter.step, compares_models=compares_models
        )
        self.method = self.evidence.method(request.model)
        ample = ample_cluster(self.proposed, self.expansion)
        self.doubts = [*self.evidence.doubts, *doubts.unserved_doubts(self.recorded, self.today, self.metrics)]
        self.omissions = doubts.demand_doubts(
            self.recorded, [ample_cluster(self.today, self.expansion), ample], self.metrics
        )
        stranded = None
        if request.retire and len(work):
            stranded = doubts.retirement_doubt(ample, ample_cluster(self.future.scenario, self.expansion))
        if stranded is not None and self.has_goal:
            self.omissions.append(stranded)

        meter.begin_stage(0.5, steps=5 * len(self.nothing))
        self.forecaster = Forecaster(
            request=self.request,
            metrics=self.metrics,
            expansion=self.expansion,
            recorded=self.recorded,
            ample=ample,
            periods=self.periods,
            failures=failures,
            progress=meter.step,
        )
        replays = request.replays or max(REPLAYS_MIN, min(REPLAYS_MAX, JOB_REPLAYS // self.effort // self._draws))
        tolerance = 0.0 if self.is_thorough else LONG_TOLERANCE
        self.search = PurchaseSearch(
            self.forecaster, self.request, self.today.processors, replays, tolerance, strands_jobs=stranded is not None
        )
        self.expected = self.trial = self.draw("future jobs", self.future, self.method)
        self.choice = self.search.choose(self.trial, has_goal=self.has_goal)
        if self.choice.fleet is None and request.model == AUTO and self.trial.model.name != PLAIN:
            self._try_plain_replay()
        self.doubts += doubts.size_doubts(self.today, compress(self.request.offers, self.choice.fleet or ()))

    def draw(self, name: str, future: Future, method: Method, draws_max: int = DRAWS_MAX, seed: int = 0) -> Trial:
        """Return a trial with draws of the grown jobs. Together, the draws copy each job about equally often."""
        work = future.scenario.source.workload
        is_random = len(work) and (any(future.growth.values()) or self.failures is not None)
        if self.proposed.has_contention:
            draws_max = min(draws_max, SLOW_DRAWS_MAX)
        count = min(draws_max, self._draws) if is_random else 1
        draws = []
        for index in range(count):
            phase = (0.5 + index / count + seed * GOLDEN_RATIO) % 1
            grown = grow(work, future.growth, seed=seed * DRAWS_MAX + index, phase=phase)
            draws.append(Draw(grown, method.rules, self.metrics, self.periods))
        return Trial(name, future, draws, method.model, method.baseline, seed * DRAWS_MAX)

    def purchase(self, trial: Trial, fleet: Fleet) -> Purchase:
        request = self.request
        bought = [(offer, count + request.spare) for offer, count in zip(request.offers, fleet, strict=True) if count]
        return Purchase(
            add={offer.node.name: count for offer, count in bought},
            price=sum(offer.node.price * count for offer, count in bought),
            cost=request.cost(fleet),
            forecast=self.forecaster.get(trial, fleet).forecast,
        )

    @property
    def is_declined(self) -> bool:
        return bool(self.omissions or (self.doubts and self.request.model == AUTO))

    @property
    def is_reliable(self) -> bool:
        """Whether some purchase reaches the confidence, and the inputs explain the history."""
        fleet = self.choice.needed or self.choice.fleet
        return fleet is not None and not self.is_declined and self.forecaster.get(self.trial, fleet).is_confident

    def estimate(self) -> Estimate | None:
        """Measure the need of each pool. Return None if no purchase meets the targets, or if no job can run."""
        request = self.request
        fleet = self.choice.needed or self.choice.fleet
        if fleet is None:
            return None
        bought, _ = self.forecaster.bought(self.future, fleet)
        bought = bought.with_workload(self.trial.draws[0].work)
        sample = self.expansion.apply(self.future.scenario, [1] * len(fleet))
        pools = find_pools(bought, self.expansion, sample)
        if not pools:
            return None
        scores = {other: self.forecaster.get(self.trial, other).score for other in self.forecaster.tried(self.trial)}
        grows = max([request.service_growth, *request.growth.values()]) > 0
        return Estimate(
            names=[offer.node.name for offer in request.offers],
            costs=[offer.cost(request.years) for offer in request.offers],
            fleet=fleet,
            pools=measure_needs(pools, self.forecaster, self.trial, fleet, is_thorough=self.is_thorough),
            weeks=self.periods.weeks,
            is_reliable=self.is_reliable,
            is_settled=not (any(fleet) or grows or request.retire),
            insufficient=[other for other, score in scores.items() if not score.met],
            unusable=[other for other, score in scores.items() if score.unrunnable],
        )

    def _try_plain_replay(self) -> None:
        """If only the record prevents the targets, adopt the purchase of a plain replay, with a doubt."""
        plain = self.draw("plain replay", self.future, Method())
        choice = self.search.choose(plain, has_goal=True)
        if choice.fleet is None:
            return
        self.doubts.append(doubts.persistent_wait_doubt(self.recorded, self.method.rules, self._describe_closest()))
        self.method = Method()
        self.trial = plain
        self.choice = choice

    def _describe_closest(self) -> str:
        if self.choice.closest is None:
            return ""
        purchase = self.purchase(self.trial, self.choice.closest)
        waits = describe_waits(self.metrics, purchase.forecast.waits_s)
        return (
            f"If the causes remain and you buy {describe_nodes(purchase)}, {waits}. More nodes shorten a wait that "
            f"misses its target by at most {1 - 1 / NEAR_FLOOR:.0%}."
        )


def _prepare(scenario: Scenario, request: PurchaseRequest) -> Scenario:
    """Return the scenario with the recent history, and with the queue that the request needs."""
    if scenario.cluster is None:
        raise BadValue("cluster", None, "A plan needs the nodes of the existing cluster.")
    if request.service_growth and not scenario.services:
        remedy = "No service is running. Plan the live cluster or a snapshot of it, or remove the option."
        raise BadValue("service-growth", f"{request.service_growth:.0%}", remedy)
    if request.down and not scenario.services:
        raise BadValue("down", request.down, "No service is running. For batch jobs, use --failures or --remove.")
    scenario = scenario._replace(source=latest_weeks(scenario.source))
    if any(offer.node.speed != 1 for offer in request.offers):
        scenario = scenario._replace(policy=AGENTS)
    jobs = len(scenario.source.workload)
    if jobs >= FAST_JOBS_MIN and not request.exact:
        scenario = scenario._replace(fast=JobCache(), approximates_backlogs=jobs > THOROUGH_JOBS_MAX)
    return scenario
