"""Find the cheapest addition to a cluster that meets targets for waiting time, and collect the evidence for it."""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from sim.planning.compare import compare_once
from sim.planning.fleet_search import Fleet, with_count
from sim.planning.loads import BATCH, Demand, Load, total_capacity
from sim.planning.node_fit import describe_oversized
from sim.planning.scenario import Scenario, partition_members
from sim.planning.verdict import Doubt, Verdict, ratio_objections, verdict_of
from sim.planning.waste import waste_of
from sim.purchase.advice import EVEN, LIKELY, SAFE, advise, chance_of, required_margin
from sim.purchase.alternatives import find_alternatives
from sim.purchase.backtest import COVERAGE
from sim.purchase.causes import CAUSES, Attribution, Causes, Shortage, without_limits
from sim.purchase.demand import service_loads, unknown_jobs
from sim.purchase.doubts import confidence_doubts
from sim.purchase.draws import can_replay
from sim.purchase.estimate import Estimate
from sim.purchase.evidence import Method
from sim.purchase.forecasts import Trial
from sim.purchase.future import Future, future_of, place_services, retired_nodes
from sim.purchase.growth import pattern_share
from sim.purchase.history import HISTORY_WEEKS, WeeklyDemand, weekly_demand
from sim.purchase.margin import load_table
from sim.purchase.offers import PARTITIONS_HELP
from sim.purchase.options import (
    CHEAPER,
    EXTRA_DEMAND,
    RECOMMENDED,
    SAFER,
    SPREADSHEET,
    neighbours,
    proportional_fleet,
    relieving_offers,
)
from sim.purchase.outlook import Forecast
from sim.purchase.periods import WEEK_DAYS, split
from sim.purchase.progress import Meter, Progress
from sim.purchase.request import AUTO, PurchaseRequest
from sim.purchase.result import Basis, Chances, Confidence, ModelRange, Option, Purchase, PurchasePlan, Recorded
from sim.purchase.services import is_pinned
from sim.purchase.study import Study
from sim.purchase.summary import conclude
from sim.purchase.useful_offers import ample_cluster
from sim.purchase.wording import plural
from sim.replay.jobs import AGENTS
from sim.results.lost_work import NO_LOSS, LostWork
from sim.results.measures import percentile

ALL_MODELS_JOBS_MAX = 500
RETRIES_MAX = 4
NEGLIGIBLE_CHANCE = 0.01
CURVE_POINTS_MAX = 500
OVERRIDE = "To plan nevertheless, choose an assumption about the waits with --model."


def plan_purchase(
    scenario: Scenario,
    request: PurchaseRequest,
    failures: tuple[float, float] | None = None,
    progress: Progress = lambda _text: None,
    *,
    on_share: Callable[[float], None] | None = None,
    proposed: Scenario | None = None,
    gaps: Sequence[Doubt] = (),
) -> PurchasePlan:
    """Plan which nodes to add to the scenario's cluster.

    `failures` is each node's mean time between failures and mean repair time, in seconds. It applies to forecasts, but
    not to the validation. `progress` receives a description of each step. Before that, `on_share` receives the
    estimated share of the work that is done. `proposed` is the scenario with further changes, such as other settings.
    It replaces `scenario` in the forecasts only, and `gaps` are the changes that it lacks. Raises BadValue for an
    invalid request.
    """
    return _Planner(scenario, request, failures, Meter(progress, on_share), proposed).plan(gaps)


def estimate_need(scenario: Scenario, request: PurchaseRequest) -> Estimate | None:
    """Return the estimate from which `plan_purchase` starts, or None if no purchase meets the targets."""
    return Study(scenario, request, None, Meter(), compares_models=False).estimate()


def _describe_partitions(node_type: str, partitions: Sequence[str]) -> str:
    noun = "partitions" if len(partitions) > 1 else "partition"
    return f"New nodes of type {node_type} join the {noun} {', '.join(partitions)}."


class _Planner(Study):
    """Adds the margin to the result of a study, and collects the evidence for the report."""

    def __init__(
        self,
        scenario: Scenario,
        request: PurchaseRequest,
        failures: tuple[float, float] | None,
        meter: Meter,
        proposed: Scenario | None,
    ) -> None:
        super().__init__(scenario, request, failures, meter, compares_models=True, proposed=proposed)
        self._meter = meter
        self._older_jobs = len(scenario.source.workload) - len(self.recorded.source.workload)
        self._table = load_table()
        self._demand = weekly_demand(self.today.source.workload, self.periods, request.growth)
        self._demand_today = self.forecaster.demand
        if self.proposed is not self.today:
            self._demand_today = Demand(ample_cluster(self.today, self.expansion), self.periods.edges_s[-1])
        costs = [offer.cost(request.years) for offer in self.request.offers]
        self._spreadsheet = proportional_fleet(
            self._loads_today(), lambda fleet: self._loads(self.future, fleet), costs, self.search.first_guess
        )
        meter.begin_stage(0.7, steps=8)
        self._estimate: Estimate | None = None
        self._by_chance: dict[float, Fleet] = {}
        self._margin = 0.0
        if request.targets and self.is_reliable and not self._no_chance_reason():
            # If these purchases fail in a replay, that limits their chance.
            self.forecaster.all((self.trial, fleet) for fleet in (self.nothing, self._spreadsheet or self.nothing))
            self._estimate = self.estimate()
        meter.begin_stage(1.0, steps=30 if self.is_thorough else 10)
        if self._estimate is not None:
            self._add_margin(self._estimate)

    def plan(self, gaps: Sequence[Doubt]) -> PurchasePlan:
        evidence = self.evidence
        source = self.today.source
        history = self.trial
        choice = self.choice
        chosen = choice.fleet or self.nothing
        lost, decision = self._costs(chosen)
        decision, waived = self._with_doubts(decision, gaps)
        options = {} if decision.is_blocked else self._options(chosen, choice.needed)
        by_month = self._months(self.expected)
        causes = self._causes(history)
        alternatives = []
        if not decision.is_blocked and (choice.needed or choice.fleet != self.nothing):
            margin = None if self._estimate is None else required_margin(self._estimate, self._table)
            alternatives = find_alternatives(self, choice.needed or chosen, margin)
        plan = PurchasePlan(
            request=self.request,
            metrics=self.metrics,
            recommendation=self.purchase(history, chosen),
            exhaustive=choice.exhaustive,
            model=history.model.name,
            confidence=self._confidence(history, chosen),
            variations=self._variations(chosen),
            models=self._models(history, choice.fleet),
            by_period=self._by_period(history, chosen),
            tried=[self.purchase(history, fleet) for fleet in self.forecaster.tried(history)],
            needed=None if choice.needed is None else self.purchase(history, choice.needed),
            validation=evidence.validation,
            calibration=evidence.calibration,
            backtests=evidence.backtests,
            waived=waived,
            by_month=by_month,
            today=by_month[0],
            unchanged=self.forecaster.get(self.expected, self.nothing).forecast,
            loads=[self._loads_today(), self._loads(self.future, self.nothing), self._loads(self.future, chosen)],
            causes=causes.shares,
            mean_wait_s=causes.mean_wait_s,
            causes_are_recorded=evidence.causes is not None,
            alternatives=alternatives,
            begin_unix_s=source.begin_unix_s,
            end_unix_s=source.begin_unix_s and source.begin_unix_s + source.workload.submit_s[-1],
            warnings=self._all_warnings(),
            assumptions=self._assumptions(),
            basis=self._basis(chosen),
            limits_prevent_targets=choice.fleet is None and self._is_met_without_limits(history),
            recorded=self._record(),
            options=options,
            margin=self._margin,
            chances=None if self._estimate is None or decision.is_blocked else self._chances(self._estimate),
            no_chance_reason=self._no_chance_reason(),
            demands=self._demands(chosen),
            decision=decision,
            lost=lost,
            waste=waste_of(self.recorded),
            shortage=None if self.is_declined else self._remaining_shortage(history, chosen),
        )
        plan = plan._replace(decision=conclude(plan))
        # This search comes last, because other results depend on the purchases that were tried.
        return plan._replace(minimum=self._minimum()) if options and self.request.targets else plan

    def _minimum(self) -> Option | None:
        """Return the cheapest purchase that meets the targets on the history as a whole, if there is one."""
        if self.is_thorough and self.choice.fleet is not None:
            self.search.cheapest(self.trial)
        tried = self.forecaster.tried(self.trial)
        sufficient = [fleet for fleet in tried if self.forecaster.get(self.trial, fleet).forecast.score.met]
        return self._option(min(sufficient, key=self.request.cost)) if sufficient else None

    # --- The recommendation

    def _no_chance_reason(self) -> str:
        """Return why the errors on public logs do not apply to this plan, or an empty string."""
        weeks_min = self._table.rows[0].weeks
        if self.periods.weeks + 1 / WEEK_DAYS < weeks_min:
            return f"the history is shorter than {plural(weeks_min, 'week')}. Export {HISTORY_WEEKS} weeks if you can"
        if self.request.confidence <= EVEN:
            return f"--confidence is {EVEN:.0%} or less"
        if self._demand.is_regular:
            return "every week has the same demand, unlike the public logs on which the forecasts were tested"
        return ""

    def _add_margin(self, estimate: Estimate) -> None:
        """Replace the choice of the search with the advice, as far as the budget allows."""
        advice = advise(estimate, self._table)
        self._by_chance = advice.by_chance
        wanted = self._first_confident([fleet for fleet in advice.ladder if fleet >= advice.recommended], estimate)
        ratio = min(estimate.capacity_ratio(wanted), self._table.ratio(estimate.weeks, LIKELY))
        self._margin = round(max(0.0, ratio - 1), 2)
        budget = self.request.budget
        if budget is None or self.request.cost(wanted) <= budget:
            self.choice = self.choice._replace(fleet=wanted)
            return
        fleet = self.choice.fleet or self.nothing
        if self.choice.needed is None:
            affordable = [fleet for fleet in reversed(advice.ladder) if self.request.cost(fleet) <= budget]
            fleet = self._first_confident(affordable, estimate)
        self.choice = self.choice._replace(fleet=self._cheapest_equal(fleet, estimate), needed=wanted)

    def _cheapest_equal(self, fleet: Fleet, estimate: Estimate) -> Fleet:
        """Remove the nodes that neither raise the chance nor are needed to meet the targets in the replays."""
        goal = self.forecaster.get(self.trial, fleet)
        chance = chance_of(estimate, self._table, fleet)
        # Below the measured chances, only the capacity distinguishes purchases.
        ratio_min = estimate.capacity_ratio(fleet)
        if chance:
            ratio_min = self._table.ratio(estimate.weeks, chance - NEGLIGIBLE_CHANCE)
        for kind in range(len(fleet)):
            while fleet[kind]:
                smaller = with_count(fleet, kind, fleet[kind] - 1)
                if estimate.capacity_ratio(smaller) < ratio_min:
                    break
                outlook = self.forecaster.get(self.trial, smaller)
                loses_confidence = goal.is_confident and not outlook.is_confident
                if not outlook.forecast.score.met or loses_confidence:
                    break
                fleet = smaller
        return fleet

    def _first_confident(self, fleets: Sequence[Fleet], estimate: Estimate) -> Fleet:
        """Return the first fleet that reaches the confidence. More nodes can fail a replay by the chance of packing."""
        confident = (fleet for fleet in fleets[:RETRIES_MAX] if self.forecaster.get(self.trial, fleet).is_confident)
        return next(confident, estimate.fleet)

    def _chances(self, estimate: Estimate) -> Chances:
        cost = self.request.cost
        advice = advise(estimate, self._table)
        informed = advise(replace(estimate, weeks=HISTORY_WEEKS), self._table)
        saving = max(0.0, cost(advice.recommended) - cost(informed.recommended))
        fleets = advice.ladder[:: 1 + len(advice.ladder) // CURVE_POINTS_MAX]
        curve = [(cost(fleet), chance_of(estimate, self._table, fleet)) for fleet in fleets]
        purchases = {chance: self._option(fleet) for chance, fleet in advice.by_chance.items()}
        return Chances(self._table, estimate.weeks, purchases, curve, saving)

    def _options(self, chosen: Fleet, needed: Fleet | None) -> dict[str, Option]:
        offers = self.request.offers
        forecast = self.forecaster.get(self.trial, chosen).forecast
        waits = zip(self.metrics, forecast.waits_s, strict=True)
        tightest, _ = max(waits, key=lambda pair: pair[1] / max(1.0, pair[0].target.bound))
        preferred = relieving_offers(offers, tightest.partition, self._loads(self.future, chosen))
        cheaper, safer = neighbours(chosen, offers, self.recorded.processors, preferred)
        cost = self.request.cost
        if cost(self._by_chance.get(EVEN, chosen)) < cost(chosen):
            cheaper = self._by_chance[EVEN]
        if cost(self._by_chance.get(SAFE, chosen)) > cost(chosen):
            safer = self._by_chance[SAFE]
        fleets = {CHEAPER: cheaper, RECOMMENDED: chosen, SAFER: needed or safer}
        if self.has_goal and not forecast.score.met and needed is None:
            del fleets[SAFER]  # No purchase meets the targets.
        if not any(chosen):
            del fleets[CHEAPER]
        if self._spreadsheet is not None:
            fleets[SPREADSHEET] = self._spreadsheet
        # Fill the cache with parallel replays.
        self.forecaster.all((self.trial, fleet) for fleet in (self.nothing, *fleets.values()))
        return {name: self._option(fleet) for name, fleet in fleets.items()}

    def _option(self, fleet: Fleet) -> Option:
        load = max(reversed(self._loads(self.future, fleet)), key=lambda load: load.share, default=None)
        risk = self.forecaster.get(self.trial, fleet).risk if self.has_goal else None
        higher_risk = None
        if self.is_thorough and self.request.targets:
            higher_risk = self.forecaster.get(self.trial.with_more_demand(self._margin or EXTRA_DEMAND), fleet).risk
        option = Option(self.purchase(self.trial, fleet), load, risk, higher_risk)
        if self._estimate is None:
            return option
        pool = self._estimate.tightest_pool(fleet)
        is_wrong_type = any(fleet) and pool.ratio(fleet) == pool.ratio(self.nothing) < 1
        return option._replace(chance=chance_of(self._estimate, self._table, fleet), is_wrong_type=is_wrong_type)

    # --- Evidence

    def _costs(self, fleet: Fleet) -> tuple[LostWork, Verdict]:
        """Return the work that the changes lose after a purchase, and the verdict on them."""
        bought, _ = self.forecaster.bought(self.future, fleet)
        if self.is_declined or not can_replay(bought) or (self.proposed is self.today and not bought.overcommits):
            return NO_LOSS, Verdict()
        work = self.trial.draws[0].work
        bought = bought.with_workload(work)
        after = bought.replay()
        comparison = compare_once(self.today, bought, after=after)
        lost = comparison.lost
        # The plan has its own validation, loads and waits, which start from the record and not from one replay.
        full = verdict_of(comparison)
        verdict = (
            Verdict(finish=full.finish, caveats=full.caveats)
            if bought.has_contention or bought.slows_jobs
            else Verdict()
        )
        if (
            bought.overcommits
        ):  # A ratio is judged on the same nodes and jobs, so that growth does not count against it.
            plain, _ = self.forecaster.bought(future_of(self.today, self.request, self.request.months), fleet)
            verdict = verdict._replace(
                objections=ratio_objections(
                    compare_once(plain.with_workload(work)._replace(fast=None), bought, after=after)
                )
            )
        if self.forecaster.get(self.trial, fleet).forecast.score.unrunnable:
            # Jobs that lack nodes already miss the targets, and the plan then names the nodes or the budget to add.
            lost = lost._replace(is_material=False)
        return lost, verdict.forbidding(lost)

    def _with_doubts(self, verdict: Verdict, gaps: Sequence[Doubt]) -> tuple[Verdict, list[Doubt]]:
        """Return the verdict with the doubts that prevent an answer, and the other doubts."""
        request = self.request
        doubts = list(self.doubts)
        is_changing = any(request.growth.values()) or request.retire or request.changes or self.failures
        if not doubts and (is_changing or self.choice.fleet != self.nothing or self.method.baseline is None):
            doubts += self.evidence.inaccuracy  # The record alone shows whether today's cluster serves today's load.
        waived = []
        if request.model != AUTO:
            doubts, waived = [], doubts
        elif doubts and not (self.omissions or gaps):
            verdict = verdict._replace(caveats=[OVERRIDE])
        if request.targets and self.is_reliable:
            waived += confidence_doubts(request.confidence, self.periods.parts)
        return verdict._replace(doubts=[*self.omissions, *gaps, *doubts, *verdict.doubts]), waived

    def _record(self) -> Recorded | None:
        if self.evidence.recorded is None:
            return None
        whole_s, *periods_s = self.evidence.recorded.rows_s
        is_used = self.method.baseline is not None
        return Recorded(whole_s, periods_s, self.periods.edges_s, is_used, self.evidence.default.rules)

    def _confidence(self, history: Trial, fleet: Fleet) -> Confidence:
        outlook = self.forecaster.get(history, fleet)
        reached = outlook.is_confident and (self._estimate is None or self.choice.needed is None)
        periods = outlook.forecast.periods
        periods_met = sum(period.score.met for period in periods), len(periods)
        if not self.request.confidence or not (self.periods.days or len(outlook.samples) > 1):
            return Confidence(reached, self.periods.days, periods_met, drawn=(0, 0), intervals_s=[])
        columns = [sorted(column) for column in zip(*(sample.waits_s for sample in outlook.samples), strict=True)]
        tail = 50 * (1 - COVERAGE)
        intervals_s = [(percentile(column, tail), percentile(column, 100 - tail)) for column in columns]
        return Confidence(reached, self.periods.days, periods_met, outlook.samples_met, intervals_s)

    def _variations(self, fleet: Fleet) -> tuple[int, int]:
        """Test a fleet on the draws of the request's seed, which had no part in its selection."""
        if not (self.request.targets and self.is_thorough):
            return 0, 0
        trial = self.draw("further draws", self.future, self.method, seed=self.request.seed + 1)
        return self.forecaster.get(trial, fleet).samples_met

    def _models(self, history: Trial, fleet: Fleet | None) -> dict[str, ModelRange]:
        """Return the view of each model. Those that the plan does not use are replayed with one draw."""
        chosen = fleet or self.nothing
        own = self.purchase(history, chosen)
        models = {history.model.name: ModelRange(own.forecast, None if fleet is None else own, searched=True)}
        searched = self.request.budget is None and self.effort <= ALL_MODELS_JOBS_MAX
        for model in self.evidence.models:
            if model.name not in models:
                trial = self.draw(f"{model.name} model", self.future, Method(model), draws_max=1)
                cheapest = self.search.cheapest(trial) if searched else None
                purchase = None if cheapest is None else self.purchase(trial, cheapest)
                models[model.name] = ModelRange(self.forecaster.get(trial, chosen).forecast, purchase, searched)
        return models

    def _by_period(self, history: Trial, chosen: Fleet) -> list[Purchase | None]:
        """Return the cheapest purchase that was found for each part of the history on its own, in one draw."""
        if not (self.is_thorough and self.request.targets and self.periods.parts > 1):
            return []
        trial = history.first_draws(1)
        candidates = [chosen, *sorted(self.forecaster.tried(history), key=sum)]
        fleets = [self.search.for_period(trial, period, candidates) for period in range(self.periods.parts)]
        return [None if fleet is None else self.purchase(trial, fleet) for fleet in fleets]

    def _months(self, history: Trial) -> dict[int, Forecast]:
        """Simulate today's cluster in enough months to find the first one in which it misses a target."""
        request = self.request
        method = self.evidence.method(request.model)
        results = {request.months: self.forecaster.get(history, self.nothing).forecast}
        if not (any(request.growth.values()) or request.service_growth or request.retire or request.changes):
            return {0: results[request.months]}

        def simulate(month: int) -> None:
            cluster = self.proposed if month else self.today
            trial = self.draw(f"month {month}", future_of(cluster, request, month), method, draws_max=1)
            results[month] = self.forecaster.get(trial, self.nothing).forecast

        simulate(0)
        if self.has_goal and all(forecast.score.met for forecast in results.values()):
            simulate(2 * request.months)
        while high := min((month for month, forecast in results.items() if not forecast.score.met), default=0):
            low = max(month for month in results if month < high)
            if high - low == 1:
                break
            simulate((low + high) // 2)
        return dict(sorted(results.items()))

    def _demands(self, chosen: Fleet) -> list[WeeklyDemand]:
        loads = sorted(self._loads(self.future, self.nothing), key=lambda load: -load.share)
        resources = dict.fromkeys(load.resource for load in [*loads, *self._loads_today()] if load.kind == BATCH)
        sides = self.today, self.forecaster.bought(self.future, chosen)[0]
        return [
            weekly_demand(self.today.source.workload, self.periods, self.request.growth, key)._replace(
                capacities=[total_capacity(side, key) for side in sides]
            )
            for key in resources
        ]

    def _loads_today(self) -> list[Load]:
        return self._loads(future_of(self.today, self.request, 0), self.nothing, self._demand_today)

    def _loads(self, future: Future, fleet: Fleet, demand: Demand | None = None) -> list[Load]:
        scenario, unplaced = place_services(self.expansion.apply(future.scenario, fleet), future.replicas)
        requests = [replica.request for replica in unplaced]
        return [*(demand or self.forecaster.demand).loads(scenario, future.growth), *service_loads(scenario, requests)]

    def _causes(self, history: Trial) -> Causes:
        if self.evidence.causes is not None:
            return self.evidence.causes
        scenario, _ = self.forecaster.bought(self.future, self.nothing)
        scenario = scenario.with_workload(history.draws[0].work)
        if not can_replay(scenario):
            return Causes(dict.fromkeys(CAUSES, 0.0), 0.0)
        self._meter.step("attributing the future waiting time")
        return Attribution(scenario).replayed()

    def _remaining_shortage(self, history: Trial, chosen: Fleet) -> Shortage | None:
        """Return the shortage that prevents the targets within the budget, or even with many nodes of each type."""
        if not self.request.targets or self.forecaster.get(history, chosen).is_confident:
            return None
        if self.choice.needed:
            fleets = [chosen]
        else:
            fleets = [self.search.first_guess, *self.forecaster.tried(history)]
        largest = tuple(max(counts) for counts in zip(*fleets, strict=True))
        scenario, _ = self.forecaster.bought(self.future, largest)
        scenario = scenario.with_workload(history.draws[0].work)
        if not can_replay(scenario):
            return None
        self._meter.step("attributing the remaining waiting time")
        work = scenario.source.workload
        parts = [range(len(work))]
        if self.forecaster.get(history, chosen).forecast.score.met:
            parts = split(work, self.periods.edges_s)
        return Attribution(without_limits(scenario)).shortage(self.metrics, parts)

    def _is_met_without_limits(self, history: Trial) -> bool:
        """Return whether the largest fleet that was tried would meet the targets if there were no limits."""
        bought, _ = self.forecaster.bought(self.future, max(self.forecaster.tried(history), key=sum))
        unlimited = without_limits(bought)
        if unlimited.settings == list(bought.settings):
            return False
        trial = history._replace(name="without limits", future=Future(unlimited, (), self.future.growth))
        return self.forecaster.get(trial, self.nothing).forecast.score.met

    def _basis(self, fleet: Fleet) -> Basis:
        work = self.today.source.workload
        hosts = self.today.hosts
        services = self.today.services
        bought, _ = self.forecaster.bought(self.future, fleet)
        bought = bought.with_workload(work)
        if bought.policy == AGENTS and can_replay(bought):
            left_out = bought.resolver().refusals(work).total()
        else:
            left_out = 0
        assert self.today.cluster is not None
        nodes = {spec.name for spec in self.today.cluster.specs}
        nodes |= {replica.node for replica in services if replica.node}
        span_s = work.submit_s[-1] - work.submit_s[0] if len(work) else 0.0
        if left_out and bought.cluster:
            left_out_example = describe_oversized(bought.source, bought.cluster.types)
        else:
            left_out_example = ""
        return Basis(
            jobs=len(self.recorded.source.workload),
            span_s=span_s,
            nodes=len(nodes),
            cores=self.today.processors,
            gpus=sum(host.gpus for host in hosts),
            jobs_left_out=left_out,
            failures=self.failures,
            jobs_unserved=len(work) - len(self.recorded.source.workload),
            jobs_unknown=unknown_jobs(self.recorded.source),
            replicas=len(services),
            nodes_retired=len(retired_nodes(self.today, self.request.retire)),
            knows_memory=self.today.source.knows_memory,
            left_out_example=left_out_example,
            bad_lines=self.recorded.source.bad.count,
            pinned_services=sorted({replica.service for replica in services if is_pinned(replica)}),
        )

    def _all_warnings(self) -> list[str]:
        warnings = list(self.warnings)
        not_started = self.evidence.not_started
        if not_started:
            warnings.append(
                f"{not_started} of {len(self.recorded.source.workload)} jobs cannot run on today's cluster as it was "
                "described. The forecasts include only those of them that an offered node type can run."
            )
        return warnings

    def _assumptions(self) -> list[str]:
        request = self.request
        notes = []
        if self.future.replicas or (self.today.services and (self.failures or request.down)):
            notes.append("New nodes get the labels and features that their service replicas require.")
        if any(map(is_pinned, self.future.replicas)):
            notes.append("If a replica's node is retired or too small, you move its volumes and constraints.")
        if request.down and len(self.today.source.workload):
            notes.append("--down applies only to services. The waits of batch jobs depend on --failures.")
        if self.today.services:
            if request.service_growth:
                notes.append("A service with one replica grows in size. The others get more replicas.")
            else:
                notes.append("Services do not grow. --service-growth changes this.")
        if not len(self.today.source.workload):
            return notes
        return [*notes, *self._batch_assumptions()]

    def _batch_assumptions(self) -> list[str]:
        request = self.request
        notes = ["Users submit the same kinds of jobs as in the trace, and do not submit more when waits get shorter."]
        if self._older_jobs:
            older = plural(self._older_jobs, "older job")
            notes.append(f"The plan uses the latest {HISTORY_WEEKS} weeks of the history, and omits {older}.")
        work = self.today.source.workload
        if not self.is_thorough and any(usage.cpu or usage.gpu for usage in work.usage):
            notes.append("For so many jobs, try --share-gpus, --smaller-requests and --overcommit in separate plans.")
        if self.periods.representatives:
            notes.append(
                f"The forecasts replay {len(set(self.periods.representatives))} of the {self.periods.parts} periods, "
                "including the busiest. Each other period has the waits of a similar one."
            )
        unserved = len(self.today.source.workload) - len(self.recorded.source.workload)
        if unserved:
            notes.append(f"{unserved:,} of the skipped jobs waited and never started, so they count as demand.")
        if any(request.growth.values()):
            notes.append("Growth adds copies of real jobs. The copies count toward their owners' limits.")
            if pattern_share(self.today.source.workload):
                notes.append("The history's days differ by more than chance, so its busy days grow in proportion.")
        notes += [f"{line} The forecasts assume that this continues." for line in self.method.rules.describe()]
        notes += [
            _describe_partitions(offer.node.name, offer.partitions) for offer in request.offers if offer.partitions
        ]
        queues = {details.partition for details in self.today.source.workload.details}
        if len(queues) > 1 and not partition_members(self.today):
            notes.append(
                f"The history's {len(queues)} queues or partitions share all nodes. If they have their own nodes, "
                f"describe them {PARTITIONS_HELP}."
            )
        if self.today.policy != AGENTS:
            notes.append("The trace records only processors, so the nodes are simulated as one pool of processors.")
        if self.today.uses_fast_queue and self.failures is None:
            notes.append("A faster approximation of the queue was used. --exact turns this off.")
        notes += ["No node fails."] * (self.failures is None)
        return notes + ["The forecasts do not use the spare nodes."] * bool(request.spare)
