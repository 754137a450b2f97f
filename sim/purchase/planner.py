"""Find the cheapest addition to a cluster that meets targets for waiting time, and collect the evidence for it."""

from __future__ import annotations

from itertools import compress

from sim.errors import BadValue
from sim.planning.fleet_search import Fleet
from sim.planning.node_fit import describe_oversized
from sim.planning.scenario import Scenario
from sim.purchase.backtest import COVERAGE
from sim.purchase.calibration import PLAIN
from sim.purchase.causes import CAUSES, Attribution, Causes, Shortage, free_changes, without_limits
from sim.purchase.demand import Load, service_loads, unknown_jobs, with_unserved
from sim.purchase.doubts import (
    Doubt,
    limit_finding,
    persistent_wait_doubt,
    retirement_doubt,
    size_doubts,
    unrunnable_doubts,
    unserved_doubts,
)
from sim.purchase.draws import can_replay
from sim.purchase.evidence import Method, weigh_evidence
from sim.purchase.forecasts import Forecaster, Progress, Trial
from sim.purchase.future import Future, future_of, place_services, retired_nodes
from sim.purchase.goal import Goal
from sim.purchase.growth import grow, pattern_share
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
from sim.purchase.outlook import NEAR_FLOOR, Forecast
from sim.purchase.periods import periods_of, split
from sim.purchase.request import AUTO, PurchaseRequest, parse_wait_target
from sim.purchase.result import Basis, Confidence, ModelRange, Option, Purchase, PurchasePlan, Recorded
from sim.purchase.search import Choice, PurchaseSearch
from sim.purchase.trials import DRAWS_MAX, Trials
from sim.purchase.useful_offers import ample_cluster, useful_offers
from sim.purchase.wording import describe_nodes
from sim.replay.fast_queue import JobCache
from sim.replay.jobs import AGENTS
from sim.results.measures import format_wait, percentile

JOB_REPLAYS = 600_000
"""The default effort of a search, as the number of jobs in all draws times the number of purchases."""
REPLAYS_MIN, REPLAYS_MAX = 12, 400
FAST_JOBS_MIN = 200
"""Traces of this length are replayed with `FastQueue`, unless the request is exact."""
THOROUGH_JOBS_MAX = 20_000
"""For a longer history, the plan omits the comparison with other growths and some diagnostics."""
LONG_TOLERANCE = 0.05
"""The share of the cost below which a saving is not worth more replays of a long history."""
ALL_MODELS_JOBS_MAX = 500
DRAWN_JOBS = 6000
"""The number of jobs in all draws together. A long history needs fewer draws, because its jobs average out."""
POOL_SPEEDUP = 3


def plan_purchase(
    scenario: Scenario, request: PurchaseRequest, failures: tuple[float, float] | None = None,
    progress: Progress = lambda _text: None,
) -> PurchasePlan:  # fmt: skip
    """Plan which nodes to add to the scenario's cluster.

    `failures` is each node's mean time between failures and mean repair time, in seconds. It applies to forecasts, but
    not to the validation. `progress` receives a description of each step. Raises BadValue for an invalid request.
    """
    if scenario.cluster is None:
        raise BadValue("cluster", None, "A plan needs the nodes of the existing cluster.")
    request.check(with_unserved(scenario.source))
    if request.service_growth and not scenario.services:
        remedy = "No service is running. Plan the live cluster or a snapshot of it, or remove the option."
        raise BadValue("service-growth", f"{request.service_growth:.0%}", remedy)
    if any(each.node.speed != 1 for each in request.offers):
        scenario = scenario._replace(policy=AGENTS)
    if len(scenario.source.workload) >= FAST_JOBS_MIN and not request.exact:
        is_long = len(scenario.source.workload) > THOROUGH_JOBS_MAX
        scenario = scenario._replace(fast=JobCache(), approximates_backlogs=is_long)
    return _Planner(scenario, request, failures, progress).plan()


class _Planner:
    def __init__(
        self, scenario: Scenario, request: PurchaseRequest, failures: tuple[float, float] | None, progress: Progress
    ) -> None:
        self._recorded = scenario
        self._failures = failures
        self._progress = progress
        work = with_unserved(scenario.source)
        self._today = scenario.with_workload(work)
        self._future = future_of(self._today, request, request.months)
        if len(work) and min(request.growth.values(), default=0) < 0 and not len(grow(work, request.growth)):
            raise BadValue("growth", "a decline that leaves no job", "Use a smaller decline.")
        self._expansion, self._warnings = useful_offers(self._today, self._future, request.offers)
        self._ample = ample_cluster(self._today, self._expansion)
        self._request = request._replace(offers=self._expansion.offers)
        self._metrics = list(request.targets) or [parse_wait_target("p95_wait<=0s")]
        self._has_goal = bool(request.targets) or not len(work)
        self._nothing = (0,) * len(self._expansion.offers)
        self._periods = periods_of(work)
        effort = max(1, len(work) if scenario.policy == AGENTS else len(work) // POOL_SPEEDUP)
        self._is_thorough = effort <= THOROUGH_JOBS_MAX
        draws = min(DRAWS_MAX, DRAWN_JOBS // effort) | 1  # An odd number of draws has a middle one.
        self._evidence = weigh_evidence(
            scenario, self._metrics, self._periods, request.model, progress, compares_models=self._is_thorough
        )
        self._method = self._evidence.method(request.model)
        self._trials = Trials(
            self._today,
            request,
            self._metrics,
            self._periods,
            self._evidence.recorded,
            draws,
            has_failures=failures is not None,
        )
        self._margin = self._trials.margins(self._future)[0]
        self._searches_all_models = request.budget is None and effort <= ALL_MODELS_JOBS_MAX
        self._forecaster = Forecaster(
            self._request, self._metrics, self._expansion, scenario, self._ample, self._periods, failures, progress
        )
        replays = request.replays or max(REPLAYS_MIN, min(REPLAYS_MAX, JOB_REPLAYS // effort // draws))
        tolerance = 0.0 if self._is_thorough else LONG_TOLERANCE
        self._stranded = None
        if request.retire and len(work):
            self._stranded = retirement_doubt(self._ample, ample_cluster(self._future.scenario, self._expansion))
        self._search = PurchaseSearch(
            self._forecaster, self._request, scenario.processors, replays, tolerance,
            strands_jobs=self._stranded is not None,
        )  # fmt: skip

    def plan(self) -> PurchasePlan:
        evidence = self._evidence
        source = self._today.source
        expected = self._trials.draw("future jobs", self._future, self._method)
        history, goal, choice, doubts = self._choose(expected)
        chosen = choice.fleet or self._nothing
        is_declined = doubts and self._request.model == AUTO
        options = {} if is_declined else self._options(history, goal, chosen, choice.needed)
        by_month = self._months(expected)
        causes = self._causes(history)
        return PurchasePlan(
            request=self._request,
            metrics=self._metrics,
            recommendation=self._purchase(history, chosen),
            exhaustive=choice.exhaustive,
            model=history.model.name,
            confidence=self._confidence(history, goal, chosen),
            variations=self._variations(chosen),
            models=self._models(history, choice.fleet),
            by_period=self._by_period(history, chosen),
            tried=[self._purchase(history, fleet) for fleet in self._forecaster.tried(history)],
            needed=None if choice.needed is None else self._purchase(history, choice.needed),
            validation=evidence.validation,
            calibration=evidence.calibration,
            backtests=evidence.backtests,
            doubts=doubts,
            by_month=by_month,
            today=by_month[0],
            unchanged=self._forecaster.get(expected, self._nothing).forecast,
            loads=[self._loads_today(), self._loads(self._future, self._nothing), self._loads(self._future, chosen)],
            causes=causes.shares,
            mean_wait_s=causes.mean_wait_s,
            causes_are_recorded=evidence.causes is not None,
            alternatives=self._alternatives(history) if any(chosen) or choice.fleet is None else {},
            end_unix_s=source.begin_unix_s and source.begin_unix_s + source.workload.submit_s[-1],
            warnings=self._all_warnings(),
            assumptions=self._assumptions(),
            basis=self._basis(chosen),
            limits_prevent_targets=choice.fleet is None and self._is_met_without_limits(history),
            recorded=self._record(),
            options=options,
            margin=self._margin,
            shortage=None if is_declined or choice.needed else self._remaining_shortage(history, chosen),
        )

    # --- The recommendation

    def _choose(self, trial: Trial) -> tuple[Trial, Goal, Choice, list[Doubt]]:
        """Return the trial that the plan uses, the goal, the purchase, and the doubts about it."""
        doubts = list(self._evidence.doubts)
        doubts += unserved_doubts(self._recorded, self._today, self._metrics)
        doubts += unrunnable_doubts(self._ample, self._metrics)
        if self._stranded is not None and self._has_goal:
            doubts.append(self._stranded)
        goal = self._trials.goal(trial, self._method, compares_growths=self._is_thorough)
        choice = self._search.choose(trial, goal, has_goal=self._has_goal)
        if choice.fleet is None and self._request.model == AUTO and trial.model.name != PLAIN:
            plain = self._trials.draw("plain replay", self._future, Method())
            plain_goal = self._trials.goal(plain, Method(), compares_growths=False)
            plain_choice = self._search.choose(plain, plain_goal, has_goal=True)
            if plain_choice.fleet is not None:
                rules = self._method.rules
                doubt = persistent_wait_doubt(self._recorded, rules, self._outcome(trial, choice.closest))
                doubts.append(doubt._replace(finding=limit_finding(trial.draws[0].work, rules, self._metrics)))
                self._method = Method()
                trial = plain
                goal = plain_goal
                choice = plain_choice
        doubts += size_doubts(self._today, compress(self._request.offers, choice.fleet or ()))
        return trial, goal, choice, doubts

    def _outcome(self, trial: Trial, closest: Fleet | None) -> str:
        if closest is None:
            return ""
        purchase = self._purchase(trial, closest)
        pairs = zip(self._metrics, purchase.forecast.waits_s, strict=True)
        waits = " and ".join(f"the {metric.label} is {format_wait(wait_s)}" for metric, wait_s in pairs)
        return (
            f"If the causes remain and you buy {describe_nodes(purchase)}, {waits}. More nodes shorten a wait that "
            f"misses its target by at most {1 - 1 / NEAR_FLOOR:.0%}."
        )

    def _purchase(self, history: Trial, fleet: Fleet) -> Purchase:
        request = self._request
        bought = [(each, count + request.spare) for each, count in zip(request.offers, fleet, strict=True) if count]
        return Purchase(
            {each.node.name: count for each, count in bought},
            sum(each.node.price * count for each, count in bought),
            sum(each.cost(request.years) * count for each, count in bought),
            self._forecaster.get(history, fleet).forecast,
        )

    def _options(self, history: Trial, goal: Goal, chosen: Fleet, needed: Fleet | None) -> dict[str, Option]:
        offers = self._request.offers
        forecast = self._forecaster.get(history, chosen).forecast
        waits = zip(self._metrics, forecast.waits_s, strict=True)
        tightest, _ = max(waits, key=lambda pair: pair[1] / max(1.0, pair[0].target.bound))
        preferred = relieving_offers(offers, tightest.partition, self._loads(self._future, chosen))
        cheaper, safer = neighbours(chosen, offers, self._recorded.processors, preferred)
        fleets = {CHEAPER: cheaper, RECOMMENDED: chosen, SAFER: needed or safer}
        if self._has_goal and not forecast.score.met and needed is None:
            del fleets[SAFER]  # No purchase meets the targets.
        if not any(chosen):
            del fleets[CHEAPER]
        costs = [offer.cost(self._request.years) for offer in offers]
        proportional = proportional_fleet(
            self._loads_today(), lambda fleet: self._loads(self._future, fleet), costs, self._search.first_guess
        )
        if proportional is not None:
            fleets[SPREADSHEET] = proportional
        self._forecaster.all((history, fleet) for fleet in (self._nothing, *fleets.values()))
        options = {}
        for name, fleet in fleets.items():
            load = max((load.share for load in self._loads(self._future, fleet)), default=None)
            risk = self._forecaster.get(history, fleet).risk if self._has_goal else None
            higher_risk = None
            if self._is_thorough and self._request.targets:
                busier = history.with_more_demand(self._margin or EXTRA_DEMAND)
                if self._margin and fleet in (cheaper, chosen, needed):
                    busier = goal.deciding_trial(self._forecaster, fleet)
                higher_risk = max(risk or 0.0, self._forecaster.get(busier, fleet).risk)
            options[name] = Option(self._purchase(history, fleet), load, risk, higher_risk)
        return {name: option.bounded_by(options[RECOMMENDED]) for name, option in options.items()}

    # --- Evidence

    def _record(self) -> Recorded | None:
        if self._evidence.recorded is None:
            return None
        whole_s, *periods_s = self._evidence.recorded.rows_s
        is_used = self._method.baseline is not None
        return Recorded(whole_s, periods_s, self._periods.edges_s, is_used, self._evidence.default.rules)

    def _reaches_confidence(self, trial: Trial, fleet: Fleet) -> bool:
        trials = trial, trial.with_more_demand(self._margin)
        return all(self._forecaster.get(demand, fleet).is_confident for demand in trials)

    def _confidence(self, history: Trial, goal: Goal, fleet: Fleet) -> Confidence:
        outlook = self._forecaster.get(history, fleet)
        deciding = goal.deciding_trial(self._forecaster, fleet)
        reached = outlook.is_confident and self._forecaster.get(deciding, fleet).is_confident
        periods = outlook.forecast.periods
        periods_met = sum(period.score.met for period in periods), len(periods)
        if not self._request.confidence or not (self._periods.days or len(outlook.samples) > 1):
            return Confidence(reached, self._periods.days, periods_met, (0, 0), [])
        columns = [sorted(column) for column in zip(*(sample.waits_s for sample in outlook.samples), strict=True)]
        tail = 50 * (1 - COVERAGE)
        intervals_s = [(percentile(column, tail), percentile(column, 100 - tail)) for column in columns]
        return Confidence(reached, self._periods.days, periods_met, outlook.samples_met, intervals_s)

    def _variations(self, fleet: Fleet) -> tuple[int, int]:
        """Test a fleet on the draws of the request's seed, which had no part in its selection."""
        if not (self._request.targets and self._is_thorough):
            return 0, 0
        trial = self._trials.draw("further draws", self._future, self._method, seed=self._request.seed + 1)
        return self._forecaster.get(trial, fleet).samples_met

    def _models(self, history: Trial, fleet: Fleet | None) -> dict[str, ModelRange]:
        """Return the view of each model. Those that the plan does not use are replayed with one draw."""
        chosen = fleet or self._nothing
        own = self._purchase(history, chosen)
        models = {history.model.name: ModelRange(own.forecast, None if fleet is None else own, True)}
        searched = self._searches_all_models
        for model in self._evidence.models:
            if model.name not in models:
                trial = self._trials.draw(f"{model.name} model", self._future, Method(model), draws_max=1)
                cheapest = self._search.cheapest(trial) if searched else None
                purchase = None if cheapest is None else self._purchase(trial, cheapest)
                models[model.name] = ModelRange(self._forecaster.get(trial, chosen).forecast, purchase, searched)
        return models

    def _by_period(self, history: Trial, chosen: Fleet) -> list[Purchase | None]:
        """Return the cheapest purchase that was found for each part of the history on its own, in one draw."""
        if not (self._is_thorough and self._request.targets and self._periods.parts > 1):
            return []
        trial = history.first_draws(1)
        candidates = [chosen, *sorted(self._forecaster.tried(history), key=sum)]
        fleets = [self._search.for_period(trial, period, candidates) for period in range(self._periods.parts)]
        return [None if fleet is None else self._purchase(trial, fleet) for fleet in fleets]

    def _months(self, history: Trial) -> dict[int, Forecast]:
        """Simulate today's cluster in enough months to find the first one in which it misses a target."""
        request = self._request
        method = self._evidence.method(request.model)
        results = {request.months: self._forecaster.get(history, self._nothing).forecast}
        if not (any(request.growth.values()) or request.service_growth or request.retire):
            return {0: results[request.months]}

        def simulate(month: int) -> None:
            trial = self._trials.draw(f"month {month}", future_of(self._today, request, month), method, draws_max=1)
            results[month] = self._forecaster.get(trial, self._nothing).forecast

        simulate(0)
        if self._has_goal and all(forecast.score.met for forecast in results.values()):
            simulate(2 * request.months)
        while high := min((month for month, forecast in results.items() if not forecast.score.met), default=0):
            low = max(month for month in results if month < high)
            if high - low == 1:
                break
            simulate((low + high) // 2)
        return dict(sorted(results.items()))

    def _loads_today(self) -> list[Load]:
        return self._loads(future_of(self._today, self._request, 0), self._nothing)

    def _loads(self, future: Future, fleet: Fleet) -> list[Load]:
        scenario, unplaced = place_services(self._expansion.apply(future.scenario, fleet), future.requests)
        return [*self._forecaster.demand.loads(scenario, future.growth), *service_loads(scenario, unplaced)]

    def _causes(self, history: Trial) -> Causes:
        if self._evidence.causes is not None:
            return self._evidence.causes
        scenario = self._forecaster.bought(self._future, self._nothing)[0].with_workload(history.draws[0].work)
        if not can_replay(scenario):
            return Causes(dict.fromkeys(CAUSES, 0.0), 0.0)
        self._progress("attributing the future waiting time")
        return Attribution(scenario).replayed()

    def _remaining_shortage(self, history: Trial, chosen: Fleet) -> Shortage | None:
        """Return the shortage that prevents the targets even with many nodes of every offered type."""
        if not self._request.targets or self._forecaster.get(history, chosen).is_confident:
            return None
        fleets = [self._search.first_guess, *self._forecaster.tried(history)]
        largest = tuple(max(counts) for counts in zip(*fleets, strict=True))
        scenario = self._forecaster.bought(self._future, largest)[0].with_workload(history.draws[0].work)
        if not can_replay(scenario):
            return None
        self._progress("attributing the remaining waiting time")
        work = scenario.source.workload
        parts = [range(len(work))]
        if self._forecaster.get(history, chosen).forecast.score.met:
            parts = split(work, self._periods.edges_s)
        return Attribution(without_limits(scenario)).shortage(self._metrics, parts)

    def _changed(self, trial: Trial, name: str, scenario: Scenario) -> Trial:
        return trial._replace(name=f"{trial.name}, {name}", future=Future(scenario, (), self._future.growth))

    def _is_met_without_limits(self, history: Trial) -> bool:
        """Return whether the largest fleet that was tried would meet the targets if there were no limits."""
        bought = self._forecaster.bought(self._future, max(self._forecaster.tried(history), key=sum))[0]
        unlimited = without_limits(bought)
        if unlimited.settings == list(bought.settings):
            return False
        trial = self._changed(history, "without limits", unlimited)
        return self._forecaster.get(trial, self._nothing).forecast.score.met

    def _alternatives(self, history: Trial) -> dict[str, Forecast]:
        """Forecast the changes that need no hardware. Like a purchase, a change must reach the confidence."""
        scenario, unplaced = self._forecaster.bought(self._future, self._nothing)
        if unplaced or not can_replay(scenario):
            return {}
        trials = {name: self._changed(history, name, changed) for name, changed in free_changes(scenario)}
        if not self._is_thorough:
            # A change that leaves the cluster overloaded cannot suffice, and its long queue is slow to replay.
            trials = {
                name: trial for name, trial in trials.items() if not self._forecaster.exclusion(trial, self._nothing)
            }
        outlooks = self._forecaster.all((trial.first_draws(1), self._nothing) for trial in trials.values())
        results = {}
        for (name, trial), first in zip(trials.items(), outlooks, strict=True):
            met = first.forecast.score.met and self._reaches_confidence(trial, self._nothing)
            results[name] = first.forecast._replace(score=first.forecast.score._replace(met=met))
        return results

    def _basis(self, fleet: Fleet) -> Basis:
        work, hosts, services = self._today.source.workload, self._today.hosts, self._today.services
        bought = self._forecaster.bought(self._future, fleet)[0].with_workload(work)
        left_out = bought.resolver().refusals(work).total() if bought.policy == AGENTS and can_replay(bought) else 0
        assert self._today.cluster is not None
        nodes = {each.name for each in self._today.cluster.specs} | {each.node for each in services if each.node}
        return Basis(
            len(self._recorded.source.workload), work.submit_s[-1] - work.submit_s[0] if len(work) else 0.0,
            len(nodes), self._today.processors, sum(each.gpus for each in hosts), left_out, self._failures,
            len(work) - len(self._recorded.source.workload), unknown_jobs(self._recorded.source), len(services),
            len(retired_nodes(self._today, self._request.retire)), self._today.source.knows_memory,
            describe_oversized(bought.source, bought.cluster.types) if left_out and bought.cluster else "",
            self._recorded.source.bad.count,
        )  # fmt: skip

    def _all_warnings(self) -> list[str]:
        warnings, not_started = list(self._warnings), self._evidence.not_started
        if not_started:
            warnings.append(
                f"{not_started} of {len(self._recorded.source.workload)} jobs cannot run on today's cluster as it was "
                "described. The forecasts include only those of them that an offered node type can run."
            )
        return warnings

    def _assumptions(self) -> list[str]:
        request, notes = self._request, []
        if self._future.requests or (self._today.services and self._failures):
            notes.append("Service replicas can run on any node that has room for their requests.")
        if self._today.services:
            grows = "A service with one replica grows in size. The others get more replicas."
            notes.append(grows if request.service_growth else "Services do not grow. --service-growth changes this.")
        if not len(self._today.source.workload):
            return notes
        notes.append(
            "Users submit the same kinds of jobs as in the trace, and do not submit more when waits get shorter."
        )
        unserved = len(self._today.source.workload) - len(self._recorded.source.workload)
        if unserved:
            notes.append(f"{unserved:,} of the skipped jobs waited and never started, so they count as demand.")
        if any(request.growth.values()):
            notes.append("Growth adds copies of real jobs. The copies count toward their owners' limits.")
            if pattern_share(self._today.source.workload):
                notes.append("The history's days differ by more than chance, so its busy days grow in proportion.")
        notes += [f"{line} The forecasts assume that this continues." for line in self._method.rules.describe()]
        notes += [
            f"New {each.node.name} nodes join the partition{'s'[: len(each.partitions) > 1]} "
            f"{', '.join(each.partitions)}."
            for each in request.offers
            if each.partitions
        ]
        if self._today.policy != AGENTS:
            notes.append("The trace records only processors, so the nodes are simulated as one pool of processors.")
        if self._today.uses_fast_queue and self._failures is None:
            notes.append("A faster approximation of the queue was used. --exact turns this off.")
        if self._failures is None:
            notes.append("No node fails.")
        if request.spare:
            notes.append("The forecasts do not use the spare nodes.")
        return notes
