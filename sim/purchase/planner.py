"""Find the cheapest addition to a cluster that meets targets for waiting time, and collect the evidence for it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import compress
from math import ceil
from random import Random

from scheduler.model.resources import format_amount
from sim.errors import BadValue
from sim.planning.cluster import Cluster
from sim.planning.fleet_search import Fleet, FleetSearch, Score
from sim.planning.node_fit import describe_oversized
from sim.planning.scenario import Scenario
from sim.purchase.backtest import COVERAGE
from sim.purchase.calibration import CALIBRATED, PLAIN, WaitModel
from sim.purchase.causes import CAUSES, Attribution, Causes, free_changes, without_limits
from sim.purchase.confidence import ConfidentSearch, trials_needed
from sim.purchase.demand import Load, service_loads, unknown_jobs, with_unserved
from sim.purchase.doubts import Doubt, size_doubts, unrunnable_doubts, unserved_doubts
from sim.purchase.evidence import weigh_evidence
from sim.purchase.forecasts import Forecast, Forecaster, Progress, Trial, can_replay
from sim.purchase.future import Future, future_of, place_services, retired_nodes
from sim.purchase.growth import grow, pattern_share
from sim.purchase.hidden_limits import limit_doubts
from sim.purchase.offers import Expansion
from sim.purchase.periods import periods_of
from sim.purchase.request import AUTO, PurchaseRequest, parse_wait_target
from sim.purchase.result import Basis, Confidence, ModelRange, Purchase, PurchasePlan
from sim.replay.fast_queue import JobCache
from sim.replay.jobs import AGENTS
from sim.results.measures import percentile

JOB_REPLAYS = 1_500_000
"""The default effort of a search, as the number of jobs times the number of replays."""
REPLAYS_MIN, REPLAYS_MAX = 12, 400
FAST_JOBS_MIN = 5000
"""Traces of this length are replayed with `FastQueue`, unless the request is exact. So are drawn periods in total."""
FAST_EFFORT = 2
"""The factor by which `FastQueue` raises the default effort."""
THOROUGH_REPLAYS = 40
"""With a lower limit, the plan draws fewer periods and omits the searches for other models and single periods."""
DRAWN_MIN, VARIATIONS = 19, 10
FIRST_GUESS = 0.1
AMPLE_MIN = 64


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
        scenario = scenario._replace(fast=JobCache())
    return _Planner(scenario, request, failures, progress).plan()


class _Planner:
    def __init__(
        self, scenario: Scenario, request: PurchaseRequest, failures: tuple[float, float] | None, progress: Progress
    ) -> None:
        self._recorded, self._failures, self._progress = scenario, failures, progress
        self._today = scenario.with_workload(with_unserved(scenario.source))
        self._future = future_of(self._today, request, request.months)
        jobs = len(self._future.scenario.source.workload)
        if len(scenario.source.workload) and not jobs:
            raise BadValue("growth", "a decline that leaves no job", "Use a smaller decline.")
        self._warnings: list[str] = []
        self._expansion = Expansion(scenario, request.offers)
        self._expansion.offers = [each for index, each in enumerate(self._expansion.offers) if self._is_useful(index)]
        ample = self._expansion.apply(
            self._today, [self._ample_count(each.node.cpu_milli) for each in self._expansion.offers]
        )
        self._check_offers()
        self._ample = ample
        self._request = request._replace(offers=self._expansion.offers)
        self._metrics = list(request.targets) or [parse_wait_target("p95_wait<=0s")]
        self._has_goal = bool(request.targets) or not jobs
        self._is_fast = scenario.uses_fast_queue and failures is None
        effort = JOB_REPLAYS * (FAST_EFFORT if self._is_fast else 1)
        self._replays = request.replays or max(REPLAYS_MIN, min(REPLAYS_MAX, effort // max(1, jobs)))
        self._costs = [each.cost(request.years) for each in self._request.offers]
        self._nothing = (0,) * len(self._costs)
        self._periods = periods_of(self._today.source.workload)
        self._evidence = weigh_evidence(scenario, self._metrics, request.model, progress)
        self._forecaster = Forecaster(
            self._request, self._metrics, self._expansion, ample, self._periods, failures, progress
        )

    def plan(self) -> PurchasePlan:
        request, evidence, source = self._request, self._evidence, self._today.source
        models, doubts = (
            evidence.credible,
            [*evidence.doubts, *unserved_doubts(self._recorded, self._today, self._metrics)],
        )
        if not any("limits" in each.missing for each in doubts):
            doubts += limit_doubts(evidence.hidden_limits, self._future.scenario.source.workload, self._metrics)
        doubts += unrunnable_doubts(self._ample, self._metrics)
        drawn = self._draw(models, max(trials_needed(request.confidence), DRAWN_MIN * self._is_thorough), 0)
        fleet, exhaustive, needed = self._search(models[0], drawn)
        if fleet is None and models[0].name != PLAIN and request.model == AUTO:
            fleet, exhaustive, needed = self._search(evidence.models[0], [])
            if fleet is not None:
                reason = "A purchase meets the targets only if the unexplained waits of the history disappear."
                models, doubts = evidence.models[:1], doubts or [Doubt(reason, ["holds"])]
        history, chosen = self._history(models[0]), fleet or self._nothing
        doubts += size_doubts(self._today, compress(request.offers, chosen))
        self._forecast_evidence(history, chosen)
        by_month = self._months(history)
        return PurchasePlan(
            request=request,
            metrics=self._metrics,
            recommendation=self._purchase(history, chosen),
            exhaustive=exhaustive,
            model=history.model.name,
            confidence=self._confidence(history, drawn, chosen),
            variations=self._variations(models, chosen),
            models={
                each.name: self._range(each, chosen, fleet if each is history.model else None)
                for each in evidence.models
            },
            by_period=self._by_period(history),
            tried=[
                self._purchase(history, each) for name, each in list(self._forecaster.known) if name == history.name
            ],
            needed=None if needed is None else self._purchase(history, needed),
            validation=evidence.validation,
            calibration=evidence.calibration,
            backtests=evidence.backtests,
            doubts=doubts,
            by_month=by_month,
            today=by_month[0],
            unchanged=self._forecaster.get(history, self._nothing),
            loads=self._loads(chosen),
            causes=(causes := self._causes()).shares,
            mean_wait_s=causes.mean_wait_s,
            causes_are_recorded=evidence.causes is not None,
            alternatives=self._alternatives(history, drawn) if any(chosen) or fleet is None else {},
            end_unix_s=source.begin_unix_s and source.begin_unix_s + source.workload.submit_s[-1],
            warnings=self._all_warnings(),
            assumptions=self._assumptions(),
            basis=self._basis(chosen),
            limits_prevent_targets=fleet is None and self._is_met_without_limits(history),
        )

    # --- Scenarios

    @property
    def _is_thorough(self) -> bool:
        return self._replays >= THOROUGH_REPLAYS

    def _history(self, model: WaitModel) -> Trial:
        return Trial(f"{model.name} model", self._future, model)

    def _draw(self, models: Sequence[WaitModel], count: int, first_seed: int) -> list[Trial]:
        """Return drawn periods with growth. They take turns among the models, and span the models' errors."""
        request, work = self._request, self._today.source.workload
        has_errors = request.model == AUTO and any(each.errors[PLAIN].values for each in self._evidence.backtests)
        if not (
            request.confidence and len(work) and (self._periods.days or any(request.growth.values()) or has_errors)
        ):
            return []
        scenario = self._future.scenario
        if scenario.fast is None and not request.exact and len(work) * count >= FAST_JOBS_MIN:
            scenario = scenario._replace(fast=JobCache())
        ranks = Random(f"errors {request.seed} {first_seed}").sample(range(count), count)
        trials = []
        for index, rank in enumerate(ranks, first_seed):
            seed, model = request.seed * 1000 + index + 1, models[index % len(models)]
            period, begin_s = self._periods.draw(work, seed)
            future = self._future._replace(
                scenario=scenario.with_workload(grow(period, request.growth, 1.0, seed, work))
            )
            errors = [each.errors[model.name] for each in self._evidence.backtests] * has_errors
            trials.append(Trial(f"drawn period {index + 1}", future, model, begin_s, errors, (rank + 0.5) / count))
        return trials

    def _ample_count(self, cpu_milli: int) -> int:
        """Return a number of nodes on which even the largest job fits."""
        work = self._today.source.workload
        return max(
            AMPLE_MIN, ceil(max(work.needs, default=0) * 1000 / cpu_milli), *(each.nodes for each in work.details)
        )

    def _is_useful(self, index: int) -> bool:
        """Return whether any job could run on an offer's nodes, and add a warning if not."""
        offer, source = self._expansion.offers[index], self._today.source
        alone = Cluster((offer.node.with_count(self._ample_count(offer.node.cpu_milli)),))
        if len(place_services(Scenario(source, alone), requests := self._future.requests)[1]) < len(requests):
            return True
        if not len(source.workload):
            return not requests
        work, shapes = source.workload, Scenario(source, alone).queue().shapes
        partitions = {"", *offer.partitions}
        jobs = [
            job
            for job, _ in enumerate(work.ids)
            if not offer.partitions or work.details_of(job).partition in partitions
        ]
        one_node = [int(each is offer) for each in self._expansion.offers]
        hosts = self._expansion.apply(self._today, one_node).hosts
        other_models = {model for host in hosts if host.gpus for model in host.gpu_models} - set(hosts[-1].gpu_models)
        example = ""
        for job in jobs:
            details = work.details_of(job)
            if shapes.job(work.needs[job], work.estimate_s[job], details):
                if not details.gpus or details.gpu_model not in other_models:
                    return True
                example = example or (
                    f"For example, job {work.ids[job]} used the GPU model {details.gpu_model}. If the new GPUs can run "
                    "such jobs, omit the key model."
                )
        where = f" of its partitions ({', '.join(offer.partitions)})" if offer.partitions else ""
        example = example or describe_oversized(source, [offer.node])
        self._warnings.append(f"Node type {offer.node.name} can run no job{where} and was not tried. {example}".strip())
        return False

    def _check_offers(self) -> None:
        """Raise BadValue if no offer is of use, or if no number of nodes can hold the services."""
        requests = self._future.requests
        scenario = self._expansion.apply(self._future.scenario, [len(requests)] * len(self._expansion.offers))
        for each in place_services(scenario, requests)[1]:
            size = f"{format_amount('cpu', each.cpu_milli)} and {format_amount('memory', each.memory_bytes)}"
            raise BadValue("node-type", "the list of types", f"No type can hold a service replica that needs {size}.")
        if not self._expansion.offers:
            raise BadValue("node-type", "the list of types", " ".join(self._warnings))

    # --- Search

    def _fleet_search(self, score: Callable[[Forecast], Score], trial: Trial) -> FleetSearch:
        def evaluate(fleets: Sequence[Fleet]) -> list[Score]:
            return [score(each) for each in self._forecaster.all((trial, fleet) for fleet in fleets)]

        return FleetSearch(self._costs, evaluate, self._replays, [cost * self._request.spare for cost in self._costs])

    def _confident_search(self, history: Trial, drawn: Sequence[Trial], confidence: float) -> ConfidentSearch:
        search = self._fleet_search(lambda each: each.score, history)
        return ConfidentSearch(self._forecaster, history, drawn, confidence, search)

    def _first_guess(self) -> Fleet:
        request = self._request
        share = max([FIRST_GUESS, *request.growth.values()]) / len(self._costs)
        cores = max(1, self._today.processors) * share * 1000
        return tuple(ceil(cores / each.node.cpu_milli) for each in request.offers)

    def _search(self, model: WaitModel, drawn: Sequence[Trial]) -> tuple[Fleet | None, bool, Fleet | None]:
        """Return the best fleet, whether the search was exhaustive, and a sufficient fleet that exceeds the budget.

        If no fleet reaches the confidence, the best one reaches it without the models' errors and delays, or else meets
        the targets on the history as a whole. It is None if there is no budget and no fleet does even that.
        """
        request, history = self._request, self._history(model)
        plain = self._fleet_search(lambda each: each.score, history)
        fleet = None
        attempts = [(drawn, request.confidence)]
        if any(each.errors or each.model.name != PLAIN for each in drawn):
            simple = model if model.name != CALIBRATED else self._evidence.models[0]
            exact = [each._replace(name=f"{each.name} without error", model=simple, errors=()) for each in drawn]
            attempts.append((exact, request.confidence))
        for trials, confidence in (attempts + [([], 0.0)] * bool(request.confidence)) * self._has_goal:
            search = self._confident_search(history, trials, confidence)
            fleet, exhaustive = search.cheapest(self._first_guess())
            if fleet is not None and (request.budget is None or plain.cost(fleet) <= request.budget):
                return fleet, exhaustive, None
            if fleet is not None and request.budget is not None:
                best, exhaustive = search.best_within(request.budget)
                if self._forecaster.get(history, best).score.met:
                    return best, exhaustive, fleet
                break
        if request.budget is None:
            return None, False, None
        best = plain.best_within(request.budget)
        return self._trim(history, best) if request.targets else best, plain.exhaustive, fleet

    def _trim(self, history: Trial, fleet: Fleet) -> Fleet:
        """Remove the nodes that improve no metric, or that only improve a metric beyond its target."""
        goal = self._forecaster.get(history, fleet)

        def score(forecast: Forecast) -> Score:
            as_good = (forecast.score.unrunnable, forecast.unstable) <= (goal.score.unrunnable, goal.unstable) and all(
                value <= best or (each.is_met(value) and not forecast.unstable)
                for each, value, best in zip(self._metrics, forecast.waits_s, goal.waits_s, strict=True)
            )
            return forecast.score._replace(met=as_good)

        return self._fleet_search(score, history).trim(fleet)

    def _purchase(self, history: Trial, fleet: Fleet) -> Purchase:
        request = self._request
        bought = [(each, count + request.spare) for each, count in zip(request.offers, fleet, strict=True) if count]
        return Purchase(
            {each.node.name: count for each, count in bought},
            sum(each.node.price * count for each, count in bought),
            sum(each.cost(request.years) * count for each, count in bought),
            self._forecaster.get(history, fleet),
        )

    # --- Evidence

    def _forecast_evidence(self, history: Trial, fleet: Fleet) -> None:
        """Forecast the recommendation in all models, and its neighbours, in one parallel batch."""
        fleets = [self._nothing, tuple(count // 2 for count in fleet), tuple(ceil(count * 1.5) for count in fleet)]
        if self._is_thorough:
            fleets += [
                (*fleet[:kind], count + step, *fleet[kind + 1 :])
                for kind, count in enumerate(fleet)
                for step in (-1, 1)
                if count
            ]
        others = [(self._history(each), fleet) for each in self._evidence.models]
        self._forecaster.all([*((history, each) for each in fleets), *others])

    def _confidence(self, history: Trial, drawn: Sequence[Trial], fleet: Fleet) -> Confidence:
        periods = self._forecaster.get(history, fleet).periods
        forecasts = self._forecaster.all((each, fleet) for each in drawn)
        columns = [sorted(each) for each in zip(*(each.waits_s for each in forecasts), strict=True)]
        return Confidence(
            self._confident_search(history, drawn, self._request.confidence).is_met(fleet),
            self._periods.days,
            (sum(each.score.met for each in periods), len(periods)),
            (sum(each.score.met for each in forecasts), len(forecasts)),
            [(percentile(each, 50 - 50 * COVERAGE), percentile(each, 50 + 50 * COVERAGE)) for each in columns],
        )

    def _variations(self, models: Sequence[WaitModel], fleet: Fleet) -> tuple[int, int]:
        """Test a fleet on periods that had no part in its selection."""
        trials = self._draw(models, VARIATIONS, 500) if self._is_thorough and self._request.targets else []
        return sum(each.score.met for each in self._forecaster.all((each, fleet) for each in trials)), len(trials)

    def _range(self, model: WaitModel, chosen: Fleet, cheapest: Fleet | None) -> ModelRange:
        history = self._history(model)
        searched = cheapest is not None or (self._is_thorough and self._request.budget is None)
        if cheapest is None and searched:
            cheapest = self._confident_search(history, [], 0).cheapest(self._first_guess())[0]
        own = None if cheapest is None else self._purchase(history, cheapest)
        return ModelRange(self._forecaster.get(history, chosen), own, searched)

    def _by_period(self, history: Trial) -> list[Purchase | None]:
        """Return the cheapest purchase that was found for each part of the history on its own."""
        if not (self._is_thorough and self._request.targets and self._periods.parts > 1):
            return []
        purchases: list[Purchase | None] = []
        for index in range(self._periods.parts):
            search = self._fleet_search(lambda each, at=index: each.periods[at].score, history)  # type: ignore[misc]
            tried = [each for name, each in self._forecaster.known if name == history.name]
            sufficient = [each for each in tried if search.score(each).met]
            purchases.append(
                self._purchase(history, search.trim(min(sufficient, key=search.cost))) if sufficient else None
            )
        return purchases

    def _months(self, history: Trial) -> dict[int, Forecast]:
        """Simulate today's cluster in enough months to find the first one in which it misses a target."""
        request, months = self._request, self._request.months
        results = {months: self._forecaster.get(history, self._nothing)}
        if not (any(request.growth.values()) or request.service_growth or request.retire):
            return {0: results[months]}

        def simulate(*wanted: int) -> None:
            new = [each for each in dict.fromkeys(wanted) if each not in results]
            trials = (Trial(f"month {each}", future_of(self._today, request, each), history.model) for each in new)
            results.update(zip(new, self._forecaster.all((each, self._nothing) for each in trials), strict=True))

        simulate(0, months // 2)
        if self._has_goal and all(each.score.met for each in results.values()):
            simulate(2 * months)
        while high := min((month for month, each in results.items() if not each.score.met), default=0):
            low = max(month for month in results if month < high)
            if high - low == 1:
                break
            simulate(low + max(1, (high - low) // 3), low + max(1, 2 * (high - low) // 3))
        return dict(sorted(results.items()))

    def _loads(self, fleet: Fleet) -> list[list[Load]]:
        """Return the loads of today, of the future without a purchase, and of the future with it."""
        loads = []
        for future, added in (
            (future_of(self._today, self._request, 0), self._nothing),
            (self._future, self._nothing),
            (self._future, fleet),
        ):
            scenario, unplaced = place_services(self._expansion.apply(future.scenario, added), future.requests)
            batch = self._forecaster.demand.loads(scenario, self._request.growth, future.share)
            loads.append([*batch, *service_loads(scenario, unplaced)])
        return loads

    def _causes(self) -> Causes:
        if self._evidence.causes is not None:
            return self._evidence.causes
        scenario = self._forecaster.bought(self._future, self._nothing)[0]
        if not can_replay(scenario):
            return Causes(dict.fromkeys(CAUSES, 0.0), 0.0)
        self._progress("attributing the future waiting time")
        return Attribution(scenario).replayed()

    def _changed(self, trial: Trial, name: str, scenario: Scenario) -> Trial:
        return trial._replace(name=f"{trial.name}, {name}", future=Future(scenario, (), self._future.share))

    def _is_met_without_limits(self, history: Trial) -> bool:
        """Return whether the best fleet that was tried would meet the targets if there were no limits."""
        tried = [(each.score, fleet) for (name, fleet), each in self._forecaster.known.items() if name == history.name]
        best = max(fleet for score, fleet in tried if score == min(tried)[0])
        bought = self._forecaster.bought(self._future, best)[0]
        unlimited = without_limits(bought)
        trial = self._changed(history, "without limits", unlimited)
        return unlimited.settings != list(bought.settings) and self._forecaster.get(trial, self._nothing).score.met

    def _alternatives(self, history: Trial, drawn: Sequence[Trial]) -> dict[str, Forecast]:
        """Forecast the changes that need no hardware. Like a purchase, a change must reach the confidence."""
        changed = self._with_changes(history)
        forecasts = self._forecaster.all((each, self._nothing) for each in changed.values())
        results = dict(zip(changed, forecasts, strict=True))
        promising = [name for name, each in results.items() if each.score.met]
        changed_drawn = [self._with_changes(each) for each in drawn] if promising else []
        for name in promising:
            trials = [changes.get(name, each) for changes, each in zip(changed_drawn, drawn, strict=True)]
            met = self._confident_search(changed[name], trials, self._request.confidence).is_met(self._nothing)
            results[name] = results[name]._replace(score=results[name].score._replace(met=met))
        return results

    def _with_changes(self, trial: Trial) -> dict[str, Trial]:
        scenario, unplaced = self._forecaster.bought(trial.future, self._nothing)
        changes = free_changes(scenario) if can_replay(scenario) and not unplaced else ()
        return {name: self._changed(trial, name, each) for name, each in changes}

    def _basis(self, fleet: Fleet) -> Basis:
        work, hosts, services = self._today.source.workload, self._today.hosts, self._today.services
        bought = self._forecaster.bought(self._future, fleet)[0].with_workload(work)
        left_out = bought.queue().refusals(work).total() if bought.policy == AGENTS and can_replay(bought) else 0
        assert self._today.cluster is not None
        nodes = {each.name for each in self._today.cluster.specs} | {each.node for each in services if each.node}
        return Basis(
            len(self._recorded.source.workload), work.submit_s[-1] - work.submit_s[0] if len(work) else 0.0,
            len(nodes), self._today.processors, sum(each.gpus for each in hosts), left_out, self._failures,
            len(work) - len(self._recorded.source.workload), unknown_jobs(self._recorded.source), len(services),
            len(retired_nodes(self._today, self._request.retire)), self._today.source.knows_memory,
            describe_oversized(bought.source, bought.cluster.types) if left_out and bought.cluster else "",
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
        if any(request.growth.values()):
            notes.append("Growth adds copies of real jobs. The copies count toward their owners' limits.")
            if pattern_share(self._today.source.workload):
                notes.append("The history's days differ by more than chance, so its busy days grow in proportion.")
        notes += [
            f"New {each.node.name} nodes join the partition{'s'[: len(each.partitions) > 1]} "
            f"{', '.join(each.partitions)}."
            for each in request.offers
            if each.partitions
        ]
        if self._today.policy != AGENTS:
            notes.append("The trace records only processors, so the nodes are simulated as one pool of processors.")
        if self._is_fast:
            notes.append("The trace is long, so a faster approximation of the queue was used. --exact turns this off.")
        if self._failures is None:
            notes.append("No node fails.")
        if request.spare:
            notes.append("The forecasts do not use the spare nodes.")
        return notes
