"""Find the cheapest addition to a cluster that meets targets for waiting time, and collect the evidence for it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import ceil

from sim.errors import BadValue
from sim.planning.cluster import Cluster
from sim.planning.fleet_search import Fleet, FleetSearch, Score
from sim.planning.node_fit import describe_oversized
from sim.planning.resample import resample_jobs
from sim.planning.scenario import Scenario
from sim.planning.sweep import parallel_map
from sim.purchase.calibration import PLAIN, Calibration, WaitModel, calibrate
from sim.purchase.causes import free_changes, waiting_causes, without_limits
from sim.purchase.growth import grow
from sim.purchase.offers import Expansion
from sim.purchase.request import AUTO, PurchaseRequest, parse_wait_target
from sim.purchase.result import Basis, Forecast, ModelRange, Purchase, PurchasePlan
from sim.replay.fast_queue import JobCache
from sim.replay.jobs import AGENTS
from sim.replay.outages import by_rate
from sim.results.measures import mean
from sim.results.validation import GOOD, compare_waits

JOB_REPLAYS = 1_500_000
"""The default effort of a search, as the number of jobs times the number of replays."""
REPLAYS_MIN, REPLAYS_MAX = 12, 400
FAST_JOBS_MIN = 5000
"""Traces of this length are replayed with `FastQueue`, unless the request is exact."""
FAST_EFFORT = 2
"""The factor by which `FastQueue` raises the default effort."""
THOROUGH_REPLAYS = 40
"""With a lower limit, the plan omits the resampled workloads and the searches in the other wait models."""
VARIATIONS = 10
PARALLEL_JOBS_MIN = 1000
"""Smaller workloads replay faster than a process starts."""
FIRST_GUESS = 0.1
AMPLE_MIN = 64

Progress = Callable[[str], None]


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
    request.check(scenario.source.workload)
    if any(each.node.speed != 1 for each in request.offers):
        scenario = scenario._replace(policy=AGENTS)
    if len(scenario.source.workload) >= FAST_JOBS_MIN and not request.exact:
        scenario = scenario._replace(fast=JobCache())
    return _Planner(scenario, request, failures, progress).plan()


class _Planner:
    def __init__(
        self, scenario: Scenario, request: PurchaseRequest, failures: tuple[float, float] | None, progress: Progress
    ) -> None:
        self._today, self._failures, self._progress = scenario, failures, progress
        self._warnings: list[str] = []
        self._expansion = Expansion(scenario, request.offers)
        self._expansion.offers = [each for index, each in enumerate(self._expansion.offers) if self._is_useful(index)]
        if not self._expansion.offers:
            raise BadValue("node-type", "the list of types", " ".join(self._warnings))
        self._request = request._replace(offers=self._expansion.offers)
        self._metrics = list(request.targets) or [parse_wait_target("p95_wait<=0s")]
        self._future = self._after(request.months)
        jobs = len(self._future.source.workload)
        if not jobs:
            raise BadValue("growth", "a decline that leaves no job", "Use a smaller decline.")
        self._is_fast = scenario.uses_fast_queue and failures is None
        effort = JOB_REPLAYS * (FAST_EFFORT if self._is_fast else 1)
        self._replays = request.replays or max(REPLAYS_MIN, min(REPLAYS_MAX, effort // jobs))
        self._processes = int(jobs < PARALLEL_JOBS_MIN)
        self._costs = [each.cost(request.years) for each in self._request.offers]
        self._forecasts: dict[tuple[str, Fleet], Forecast] = {}
        self._ample = self._expansion.apply(
            scenario, [self._ample_count(each.node.cpu_milli) for each in self._request.offers]
        )

    def plan(self) -> PurchasePlan:
        request, source = self._request, self._today.source
        self._progress("replaying the trace on today's cluster")
        starts = self._today.replay().starts_s
        validation = compare_waits(source.workload, starts)
        wanted = validation.verdict != GOOD or request.model not in (AUTO, PLAIN)
        calibration = calibrate(self._today, starts, self._progress) if wanted else None
        models = calibration.models if calibration else [WaitModel()]
        model = self._choose(models, calibration)
        fleet, exhaustive = self._search(model)
        if fleet is None and model.name != PLAIN and request.model == AUTO:
            self._warnings.append(
                f"In the {model.name} model, no purchase meets the targets, so the recommendation uses the plain "
                "replay."
            )
            model = models[0]
            fleet, exhaustive = self._search(model)
        nothing = (0,) * len(self._costs)
        chosen = fleet or nothing
        self._compare_models(models, chosen)
        self._warn(starts.count(None), calibration)
        return PurchasePlan(
            request=request,
            metrics=self._metrics,
            recommendation=self._purchase(model, chosen),
            exhaustive=exhaustive,
            tried=self._curve(model, chosen),
            model=model.name,
            models={each.name: self._range(each, chosen, fleet if each is model else None) for each in models},
            validation=validation,
            calibration=calibration,
            by_month=(by_month := self._months(model)),
            today=by_month[0],
            unchanged=self._forecasts[model.name, nothing],
            causes=self._causes(),
            alternatives=self._alternatives(model) if any(chosen) or fleet is None else {},
            variations=self._variations(model, chosen),
            end_unix_s=source.begin_unix_s and source.begin_unix_s + source.workload.submit_s[-1],
            warnings=self._warnings,
            assumptions=self._assumptions(),
            basis=self._basis(chosen),
            limits_prevent_targets=fleet is None and self._is_met_without_limits(model),
        )

    # --- Scenarios

    def _after(self, months: int) -> Scenario:
        work = self._today.source.workload
        return self._today.with_workload(grow(work, self._request.growth, months / self._request.months))

    def _ample_count(self, cpu_milli: int) -> int:
        """Return a number of nodes on which even the largest job fits."""
        work = self._today.source.workload
        return max(AMPLE_MIN, ceil(max(work.needs) * 1000 / cpu_milli), *(each.nodes for each in work.details))

    def _is_useful(self, index: int) -> bool:
        """Return whether any job could run on an offer's nodes, and add a warning if not."""
        offer, source = self._expansion.offers[index], self._today.source
        alone = Cluster((offer.node.with_count(self._ample_count(offer.node.cpu_milli)),))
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

    def _forecast(self, model: WaitModel, scenario: Scenario) -> Forecast:
        work = scenario.source.workload
        if self._failures is not None and len(work):
            outages = by_rate(len(scenario.hosts), work.submit_s[-1], *self._failures, 0, work.submit_s[0])
            scenario = scenario._replace(outages=outages)
        starts = model.starts(scenario)
        waits = {job: at_s - work.submit_s[job] for job, at_s in enumerate(starts) if at_s is not None}
        unrunnable = 0
        if len(waits) < len(work):  # Jobs that no purchase lets run must not fail every purchase.
            missing = work.select([job for job in range(len(work)) if job not in waits])
            rejected = [
                each.with_workload(missing).queue().refusals(missing).total() for each in (scenario, self._ample)
            ]
            unrunnable = max(0, rejected[0] - rejected[1])
        values = tuple(each.measure(work, waits) for each in self._metrics)
        pairs = list(zip(self._metrics, values, strict=True))
        met = not unrunnable and all(each.is_met(value) for each, value in pairs)
        excess = max(value / max(1.0, each.target.bound) for each, value in pairs)
        return Forecast(values, Score(unrunnable, excess, mean(list(waits.values())), met))

    def _forecast_all(self, model: WaitModel, scenarios: Sequence[Scenario]) -> list[Forecast]:
        return parallel_map(lambda each: self._forecast(model, each), scenarios, self._processes)

    def _evaluate(self, model: WaitModel, fleets: Sequence[Fleet]) -> list[Score]:
        if new := [each for each in dict.fromkeys(fleets) if (model.name, each) not in self._forecasts]:
            names = (each.node.name for each in self._request.offers)
            nodes = " + ".join(f"{count} {name}" for name, count in zip(names, new[0], strict=True) if count)
            self._progress(f"replay {len(self._forecasts) + 1}, {model.name} model: adding {nodes or 'nothing'}")
            results = self._forecast_all(model, [self._expansion.apply(self._future, each) for each in new])
            self._forecasts |= {(model.name, fleet): result for fleet, result in zip(new, results, strict=True)}
        return [self._forecasts[model.name, each].score for each in fleets]

    # --- Search

    def _choose(self, models: Sequence[WaitModel], calibration: Calibration | None) -> WaitModel:
        """Return the requested model, or the model that predicts the second half of the trace best."""
        name = self._request.model
        if name == AUTO:
            checks = calibration.held_out if calibration else {}
            name = min(checks, key=lambda each: checks[each].error, default=PLAIN)
        for each in models:
            if each.name == name:
                return each
        raise BadValue("model", name, "Calibration needs 100 jobs with recorded waits in each half of the trace.")

    def _search(self, model: WaitModel) -> tuple[Fleet | None, bool]:
        """Return the best fleet, or None if no fleet meets the targets, and whether the search was exhaustive."""
        request = self._request
        spares = [cost * request.spare for cost in self._costs]
        search = FleetSearch(self._costs, lambda fleets: self._evaluate(model, fleets), self._replays, spares)
        if request.targets:
            share = max([FIRST_GUESS, *request.growth.values()]) / len(self._costs)
            cores = self._today.processors * share * 1000
            fleet = search.cheapest(tuple(ceil(cores / each.node.cpu_milli) for each in request.offers))
            if request.budget is None or (fleet is not None and search.cost(fleet) <= request.budget):
                return fleet, search.exhaustive
        assert request.budget is not None
        search = FleetSearch(self._costs, lambda fleets: self._evaluate(model, fleets), self._replays, spares)
        best = search.best_within(request.budget)
        return self._trim(model, best) if request.targets else best, search.exhaustive

    def _trim(self, model: WaitModel, fleet: Fleet) -> Fleet:
        """Remove the nodes that improve no metric, or that only improve a metric beyond its target."""
        goal = self._forecasts[model.name, fleet]

        def score(smaller: Fleet) -> Score:
            forecast = self._forecasts[model.name, smaller]
            as_good = forecast.score.unrunnable <= goal.score.unrunnable and all(
                value <= best or each.is_met(value)
                for each, value, best in zip(self._metrics, forecast.waits_s, goal.waits_s, strict=True)
            )
            return forecast.score._replace(met=as_good)

        def evaluate(fleets: Sequence[Fleet]) -> list[Score]:
            self._evaluate(model, fleets)
            return [score(each) for each in fleets]

        return FleetSearch(self._costs, evaluate, self._replays).trim(fleet)

    def _purchase(self, model: WaitModel, fleet: Fleet) -> Purchase:
        self._evaluate(model, [fleet])
        request = self._request
        bought = [(each, count + request.spare) for each, count in zip(request.offers, fleet, strict=True) if count]
        return Purchase(
            {each.node.name: count for each, count in bought},
            sum(each.node.price * count for each, count in bought),
            sum(each.cost(request.years) * count for each, count in bought),
            self._forecasts[model.name, fleet],
        )

    # --- Evidence

    def _curve(self, model: WaitModel, fleet: Fleet) -> list[Purchase]:
        """Return all purchases that were tried, after adding a smaller and a larger version of the recommendation."""
        self._evaluate(model, [tuple(count // 2 for count in fleet), tuple(ceil(count * 1.5) for count in fleet)])
        return [self._purchase(model, each) for name, each in self._forecasts if name == model.name]

    def _compare_models(self, models: Sequence[WaitModel], fleet: Fleet) -> None:
        """Forecast a fleet in all wait models, in parallel."""
        if new := [each for each in models if (each.name, fleet) not in self._forecasts]:
            self._progress("replaying the recommendation in the other models")
            bought = self._expansion.apply(self._future, fleet)
            results = parallel_map(lambda each: self._forecast(each, bought), new, self._processes)
            self._forecasts |= {(each.name, fleet): result for each, result in zip(new, results, strict=True)}

    def _range(self, model: WaitModel, chosen: Fleet, cheapest: Fleet | None) -> ModelRange:
        searched = cheapest is not None or (self._replays >= THOROUGH_REPLAYS and self._request.budget is None)
        if cheapest is None and searched:
            cheapest = self._search(model)[0]
        own = None if cheapest is None else self._purchase(model, cheapest)
        return ModelRange(self._purchase(model, chosen).forecast, own, searched)

    def _months(self, model: WaitModel) -> dict[int, Forecast]:
        """Simulate today's cluster in enough months to find the first one in which it misses a target."""
        self._progress("finding the month in which today's cluster misses the targets")
        months = self._request.months
        results = {months: self._forecasts[model.name, (0,) * len(self._costs)]}
        if not any(self._request.growth.values()):
            return {0: results[months]}

        def simulate(*wanted: int) -> None:
            new = [each for each in dict.fromkeys(wanted) if each not in results]
            results.update(zip(new, self._forecast_all(model, [self._after(each) for each in new]), strict=True))

        simulate(0, months // 2)
        if self._request.targets and all(each.score.met for each in results.values()):
            simulate(2 * months)
        while high := min((month for month, each in results.items() if not each.score.met), default=0):
            low = max(month for month in results if month < high)
            if high - low == 1:
                break
            simulate(low + max(1, (high - low) // 3), low + max(1, 2 * (high - low) // 3))
        return dict(sorted(results.items()))

    def _causes(self) -> dict[str, float]:
        self._progress("attributing the waiting time")
        known = self._forecasts.get((PLAIN, (0,) * len(self._costs)))
        return waiting_causes(self._future, known.score.mean_wait_s if known and self._failures is None else None)

    def _is_met_without_limits(self, model: WaitModel) -> bool:
        """Return whether the best fleet that was tried would meet the targets if there were no limits."""
        tried = [(each.score, fleet) for (name, fleet), each in self._forecasts.items() if name == model.name]
        bought = self._expansion.apply(self._future, max(fleet for score, fleet in tried if score == min(tried)[0]))
        unlimited = without_limits(bought)
        return unlimited.settings != list(bought.settings) and self._forecast(model, unlimited).score.met

    def _alternatives(self, model: WaitModel) -> dict[str, Forecast]:
        self._progress("trying changes that need no new hardware")
        changes = dict(free_changes(self._future))
        return dict(zip(changes, self._forecast_all(model, list(changes.values())), strict=True))

    def _variations(self, model: WaitModel, fleet: Fleet) -> tuple[int, int]:
        if self._replays < THOROUGH_REPLAYS or not self._request.targets:
            return 0, 0
        self._progress("testing the recommendation on resampled days")
        bought = self._expansion.apply(self._future, fleet)
        # The search chose the purchase for one draw of the added jobs, so a test on that draw would be optimistic.
        inputs = [
            bought.with_workload(
                resample_jobs(grow(self._today.source.workload, self._request.growth, seed=seed), seed)
            )
            for seed in range(1, VARIATIONS + 1)
        ]
        return sum(each.score.met for each in self._forecast_all(model, inputs)), VARIATIONS

    def _basis(self, fleet: Fleet) -> Basis:
        work, hosts = self._today.source.workload, self._today.hosts
        bought = self._expansion.apply(self._today, fleet)
        left_out = bought.queue().refusals(work).total() if bought.policy == AGENTS else 0
        span_s, gpus = work.submit_s[-1] - work.submit_s[0], sum(each.gpus for each in hosts)
        return Basis(len(work), span_s, len(hosts), self._today.processors, gpus, left_out, self._failures)

    def _warn(self, not_started: int, calibration: Calibration | None) -> None:
        self._warnings += calibration.warnings() if calibration else []
        if not_started:
            self._warnings.append(
                f"{not_started} of {len(self._today.source.workload)} jobs cannot run on today's cluster as it was "
                "described. The forecasts include only those of them that an offered node type can run."
            )

    def _assumptions(self) -> list[str]:
        request = self._request
        notes = ["Users submit the same kinds of jobs as in the trace, and do not submit more when waits get shorter."]
        if any(request.growth.values()):
            notes.append("Growth adds copies of real jobs on other days. The copies count toward their owners' limits.")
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
