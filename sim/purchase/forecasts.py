"""Forecast the waits after a purchase, on the history and on drawn periods. All results are cached."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from sim.planning.fleet_search import Fleet, Score
from sim.planning.scenario import Scenario
from sim.planning.sweep import parallel_map
from sim.purchase.backtest import Errors
from sim.purchase.calibration import WaitModel
from sim.purchase.demand import Demand, covered_s
from sim.purchase.future import Future, displaced_by_failures, place_services
from sim.purchase.offers import Expansion
from sim.purchase.periods import Periods, split
from sim.purchase.request import PurchaseRequest, WaitTarget
from sim.replay.jobs import AGENTS
from sim.replay.outages import by_rate
from sim.replay.workload import DAY_S, Workload
from sim.results.measures import mean
from sim.results.validation import NEGLIGIBLE_S

PARALLEL_JOBS_MIN = 5000
"""Fewer jobs replay faster than the processes start."""
EXCLUDED = 1e9
"""The excess of a fleet that was not replayed because it is overloaded, per unit of load."""
RISING, STILL_RISING = 2.0, 1.2
REPEATED_JOBS_MAX = 10_000
"""A longer history takes long to repeat, and shows by itself whether its waits rise."""

Progress = Callable[[str], None]


class Forecast(NamedTuple):
    """The result of one replay. `waits_s` has one value for each of the plan's metrics."""

    waits_s: tuple[float, ...]
    score: Score
    periods: Sequence[Forecast] = ()
    """The results in the parts of the history."""
    unstable: bool = False
    """Whether the queue would grow without bound. The targets are then missed, whatever the waits."""


class Trial(NamedTuple):
    """A future and the model in which to replay it. `name` identifies it."""

    name: str
    future: Future
    model: WaitModel
    begin_s: float | None = None
    """For a drawn period, the time from which jobs count. It is None for the history."""
    errors: Sequence[Errors] = ()
    quantile: float = 0.5
    """The quantile of the model's error that this trial assumes."""


def can_replay(scenario: Scenario) -> bool:
    """Return whether there are jobs and nodes. A pool of processors must also hold the largest job."""
    work = scenario.source.workload
    return bool(len(work)) and scenario.processors >= (1 if scenario.policy == AGENTS else max(work.needs))


class Forecaster:
    """Replays trials with purchases. `ample` is a cluster with enough nodes of every offered type for any one job."""

    def __init__(
        self, request: PurchaseRequest, metrics: Sequence[WaitTarget], expansion: Expansion, ample: Scenario,
        periods: Periods, failures: tuple[float, float] | None, progress: Progress,
    ) -> None:  # fmt: skip
        self.demand = Demand(ample, periods.edges_s[-1])
        self.known: dict[tuple[str, Fleet], Forecast] = {}
        self._request, self._metrics, self._expansion, self._ample = request, metrics, expansion, ample
        self._periods, self._failures, self._progress = periods, failures, progress

    def bought(self, future: Future, fleet: Fleet) -> tuple[Scenario, int]:
        """Return the cluster that batch jobs can use after a purchase, and the number of replicas without a node."""
        scenario, unplaced = place_services(self._expansion.apply(future.scenario, fleet), future.requests)
        if self._failures is None or not scenario.services:
            return scenario, len(unplaced)
        down_share = self._failures[1] / sum(self._failures)
        return scenario, len(unplaced) + displaced_by_failures(scenario, down_share, self._request.confidence)

    def get(self, trial: Trial, fleet: Fleet) -> Forecast:
        return self.all([(trial, fleet)])[0]

    def all(self, pairs: Iterable[tuple[Trial, Fleet]]) -> list[Forecast]:
        """Return the forecast for each trial and fleet. New ones are computed in parallel."""
        pairs = list(pairs)
        new = {key: pair for pair in pairs if (key := (pair[0].name, pair[1])) not in self.known}
        if new:
            trial, fleet = next(iter(new.values()))
            names = (each.node.name for each in self._request.offers)
            nodes = " + ".join(f"{count} {name}" for name, count in zip(names, fleet, strict=True) if count)
            self._progress(f"replay {len(self.known) + 1}, {trial.name}: adding {nodes or 'nothing'}")
            jobs = sum(len(trial.future.scenario.source.workload) for trial, _ in new.values())
            results = parallel_map(lambda pair: self._forecast(*pair), [*new.values()], int(jobs < PARALLEL_JOBS_MIN))
            self.known.update(zip(new, results, strict=True))
        return [self.known[trial.name, fleet] for trial, fleet in pairs]

    def exclusion(self, future: Future, fleet: Fleet) -> Score | None:
        """Return a score for a fleet that cannot meet the targets because it is overloaded, or else None."""
        load = self._highest_load(future, self.bought(future, fleet)[0])
        return Score(0, EXCLUDED * load, EXCLUDED * load, False) if load >= 1 else None

    def _highest_load(self, future: Future, scenario: Scenario) -> float:
        """Return the highest load of the partitions that have a target, counting only nodes that are up."""
        wanted = {each.partition for each in self._metrics}
        loads = self.demand.loads(scenario, self._request.growth, future.share)
        load = max((each.share for each in loads if "" in wanted or each.partition in wanted), default=0.0)
        return load * (1 + self._failures[1] / self._failures[0]) if self._failures else load

    def _forecast(self, trial: Trial, fleet: Fleet) -> Forecast:
        scenario, unplaced = self.bought(trial.future, fleet)
        work = scenario.source.workload
        waits, unrunnable = self._waits(trial.model, self._with_failures(scenario))
        if trial.begin_s is not None:
            jobs = split(work, [trial.begin_s])[0]
            return self._judge(work, {job: waits[job] for job in jobs if job in waits}, unrunnable + unplaced, trial)
        whole = self._judge(work, waits, unrunnable + unplaced, trial)
        unstable = self._highest_load(trial.future, scenario) >= 1 or (
            whole.score.met and self._keeps_rising(trial.model, scenario, waits)
        )
        periods = [
            self._judge(work, {job: waits[job] for job in jobs if job in waits}, unrunnable + unplaced, trial)
            for jobs in split(work, self._periods.edges_s)
        ]
        if unstable:
            whole, *periods = (each._replace(score=each.score._replace(met=False)) for each in (whole, *periods))
        return whole._replace(periods=periods, unstable=unstable)

    def _with_failures(self, scenario: Scenario) -> Scenario:
        if self._failures is None or not can_replay(scenario):
            return scenario
        times_s, seed = scenario.source.workload.submit_s, self._request.seed
        return scenario._replace(outages=by_rate(len(scenario.hosts), times_s[-1], *self._failures, seed, times_s[0]))

    def _waits(self, model: WaitModel, scenario: Scenario) -> tuple[dict[int, float], int]:
        """Return the waits of the jobs that start, and the number of others that some purchase would let run."""
        work = scenario.source.workload
        if not can_replay(scenario):
            return {}, len(work)
        waits = {job: at_s - work.submit_s[job] for job, at_s in enumerate(model.starts(scenario)) if at_s is not None}
        if len(waits) == len(work):
            return waits, 0
        missing = work.select([job for job in range(len(work)) if job not in waits])
        here, anywhere = (
            each.with_workload(missing).queue().refusals(missing).total() for each in (scenario, self._ample)
        )
        return waits, max(0, here - anywhere)

    def _judge(self, work: Workload, waits: Mapping[int, float], unrunnable: int, trial: Trial) -> Forecast:
        values = [each.measure(work, waits) for each in self._metrics]
        if trial.errors:
            values = [each.correct(value, trial.quantile) for each, value in zip(trial.errors, values, strict=True)]
        pairs = list(zip(self._metrics, values, strict=True))
        met = not unrunnable and all(each.is_met(value) for each, value in pairs)
        excess = max(value / max(1.0, each.target.bound) for each, value in pairs)
        return Forecast(tuple(values), Score(unrunnable, excess, mean(list(waits.values())), met))

    def _keeps_rising(self, model: WaitModel, scenario: Scenario, waits: Mapping[int, float]) -> bool:
        """Return whether waits rise without bound although the load is below 1, because of limits or poor packing.

        The history is repeated, and so is its last period. Failures are left out, because they would make the
        repetitions differ.
        """
        work, span_s = scenario.source.workload, covered_s(scenario.source.workload)
        if span_s < DAY_S or not any(waits.values()):
            return False
        if len(work) > REPEATED_JOBS_MAX:
            quarters = split(work, [work.submit_s[0] + span_s * each / 4 for each in range(4)])
            first, *_, last = (self._mean_wait_s(work, waits, jobs) for jobs in quarters)
            if last <= RISING * first + NEGLIGIBLE_S:
                return False
        last_s = self._periods.edges_s[-1]
        stretches = {len(work): span_s, len(split(work, [last_s])[0]): work.submit_s[0] + span_s - last_s}
        return any(self._rises_if_repeated(model, scenario, *each) for each in stretches.items() if min(each) > 0)

    def _rises_if_repeated(self, model: WaitModel, scenario: Scenario, count: int, span_s: float) -> bool:
        """Repeat the last `count` jobs. A stable queue has the same waits in the second and third repetition."""
        work = scenario.source.workload
        repeated = work.select([*range(len(work) - count, len(work))] * 3)
        repeated.submit_s = [at_s + copy * span_s for copy in range(3) for at_s in work.submit_s[-count:]]
        waits = self._waits(model, scenario.with_workload(repeated))[0]
        second, third = (self._mean_wait_s(repeated, waits, range(at, at + count)) for at in (count, 2 * count))
        return third > STILL_RISING * second + NEGLIGIBLE_S

    def _mean_wait_s(self, work: Workload, waits: Mapping[int, float], jobs: range) -> float:
        return mean(
            [waits[job] for job in jobs if job in waits and any(each.applies(work, job) for each in self._metrics)]
        )
