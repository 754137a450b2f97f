"""Forecast the waits after a purchase. All replays are cached."""

from collections.abc import Iterable, Sequence
from functools import cache, partial
from typing import NamedTuple

from sim.planning.fleet_search import Fleet, Score
from sim.planning.loads import Demand, Load
from sim.planning.scenario import Scenario
from sim.planning.sweep import parallel_map
from sim.purchase.baseline import Baseline
from sim.purchase.calibration import WaitModel
from sim.purchase.draws import Draw, Measured, can_replay
from sim.purchase.future import Future, place_services
from sim.purchase.offers import Expansion
from sim.purchase.outlook import Outlook, judge
from sim.purchase.periods import Periods
from sim.purchase.progress import Progress
from sim.purchase.request import PurchaseRequest, WaitTarget
from sim.purchase.services import ServicePlacer, kinds_by_node, likely_down_count
from sim.replay.outages import by_rate

PARALLEL_JOBS_MIN = 10_000
"""Fewer jobs replay faster than the processes start."""
EXCLUDED = 1e9
"""The excess of a fleet that was not replayed because it is overloaded, per unit of load."""


class Trial(NamedTuple):
    """A future cluster, the draws of its jobs, and the way to replay them."""

    name: str
    """Trials with the same name share the replays of their common draws."""
    future: Future
    draws: Sequence[Draw]
    model: WaitModel
    baseline: Baseline | None
    seed: int = 0
    """Selects the failures."""
    demand: Demand | None = None
    """The demand of the jobs, if a change makes it differ from that of the plan."""

    def first_draws(self, count: int) -> Trial:
        return self._replace(draws=self.draws[:count])

    def with_more_demand(self, share: float) -> Trial:
        """Return the trial with the same jobs, each of which runs longer by a share."""
        if not share:
            return self
        model = self.model._replace(capacity=self.model.capacity / (1 + share))
        return self._replace(name=f"{self.name} with {share:.0%} more demand", model=model)


class Forecaster:
    """Replays trials with purchases. `ample` is a cluster with enough nodes of every offered type for any one job."""

    def __init__(
        self,
        request: PurchaseRequest,
        metrics: Sequence[WaitTarget],
        expansion: Expansion,
        recorded: Scenario,
        ample: Scenario,
        periods: Periods,
        failures: tuple[float, float] | None,
        progress: Progress,
    ) -> None:
        self.demand = Demand(ample, periods.edges_s[-1])
        self._request = request
        self.metrics = metrics
        self._expansion = expansion
        self._ample = ample
        self._recorded = recorded
        self._failures = failures
        self._progress = progress
        self._replays: dict[tuple[str, Fleet, int], Measured] = {}
        self._outlooks: dict[tuple[str, Fleet, int], Outlook] = {}
        self._exclusions: dict[tuple[str, Fleet], Score | None] = {}
        self._clusters: dict[tuple[int, Fleet], tuple[Future, Scenario, int]] = {}
        """The results of `bought`. Each includes its future, so that the future's ID is not reused."""
        served = self.demand
        if len(recorded.source.workload) < len(ample.source.workload):
            served = Demand(recorded, periods.edges_s[-1])
        self._served_loads = served.loads(recorded, {})

    def bought(self, future: Future, fleet: Fleet) -> tuple[Scenario, int]:
        """Return the cluster that batch jobs can use after a purchase, and the number of replicas without a node."""
        key = id(future), fleet
        if key not in self._clusters:
            scenario, unplaced = place_services(self._expansion.apply(future.scenario, fleet), future.replicas)
            self._clusters[key] = future, scenario, len(unplaced) + self._count_stranded(scenario)
        _, scenario, unplaced_count = self._clusters[key]
        return scenario, unplaced_count

    def _count_stranded(self, scenario: Scenario) -> int:
        if not scenario.services:
            return 0
        down_count = self._request.down
        if self._failures is not None:
            _, repair_s = self._failures
            down_share = repair_s / sum(self._failures)
            nodes = len(kinds_by_node(scenario))
            down_count = max(down_count, likely_down_count(nodes, down_share, self._request.confidence))
        return ServicePlacer(scenario).count_stranded(down_count) if down_count else 0

    def tried(self, trial: Trial) -> list[Fleet]:
        """Return the fleets that were replayed with all draws of a trial."""
        return [fleet for name, fleet, draws in self._outlooks if (name, draws) == (trial.name, len(trial.draws))]

    def get(self, trial: Trial, fleet: Fleet) -> Outlook:
        return self.all([(trial, fleet)])[0]

    def all(self, pairs: Iterable[tuple[Trial, Fleet]]) -> list[Outlook]:
        """Return the outlook for each trial and fleet. New replays run in parallel."""
        pairs = list(pairs)
        new_replays = {
            (trial.name, fleet, index): (trial, fleet, index)
            for trial, fleet in pairs
            for index in range(len(trial.draws))
            if (trial.name, fleet, index) not in self._replays
        }
        if new_replays:
            trial, fleet, _ = next(iter(new_replays.values()))
            names = (offer.node.name for offer in self._request.offers)
            nodes = " + ".join(f"{count} {name}" for name, count in zip(names, fleet, strict=True) if count)
            self._progress(f"replay {len(self._replays) + 1}, {trial.name}: adding {nodes or 'nothing'}")
            jobs = len(new_replays) * len(trial.draws[0].work)
            processes = 1 if jobs < PARALLEL_JOBS_MIN else 0  # With 0, all CPUs are used.
            results = parallel_map(lambda task: self._replay(*task), [*new_replays.values()], processes)
            self._replays.update(zip(new_replays, results, strict=True))
        return [self._outlook(trial, fleet) for trial, fleet in pairs]

    def exclusion(self, trial: Trial, fleet: Fleet) -> Score | None:
        """Return a score for a fleet that cannot meet the targets because it is overloaded, or else None."""
        key = trial.name, fleet
        if key not in self._exclusions:
            self._exclusions[key] = self._overload(trial, fleet)
        return self._exclusions[key]

    def _overload(self, trial: Trial, fleet: Fleet) -> Score | None:
        target_partitions = {metric.partition for metric in self.metrics}
        overloads = []
        scenario, _ = self.bought(trial.future, fleet)
        for load in (trial.demand or self.demand).loads(scenario, trial.future.growth):
            if self._failures:
                between_failures_s, repair_s = self._failures
                load = load._replace(share=load.share * (1 + repair_s / between_failures_s))
            if load.share >= 1 and target_partitions & {"", load.partition} and not self._was_served(trial, load):
                overloads.append(EXCLUDED * load.share)
        if not overloads:
            return None
        return Score(unrunnable=0, excess=max(overloads), mean_wait_s=max(overloads), met=False)

    def _was_served(self, trial: Trial, load: Load) -> bool:
        """Return whether the record shows that the cluster kept up with such a load, as it can during a peak."""
        if trial.baseline is None or trial.baseline.recorded.falls_behind:
            return False
        return any(served.key == load.key and served.share >= load.share for served in self._served_loads)

    def _outlook(self, trial: Trial, fleet: Fleet) -> Outlook:
        key = trial.name, fleet, len(trial.draws)
        if key not in self._outlooks:
            draws = [self._replays[trial.name, fleet, index] for index in range(len(trial.draws))]
            floors = [draw.floor for draw in trial.draws]
            if trial.baseline is not None:
                draws = list(map(trial.baseline.adjust, draws, floors))
                floors = list(map(trial.baseline.adjust, floors, floors))
            overloaded = self.exclusion(trial, fleet) is not None
            confidence = self._request.confidence
            self._outlooks[key] = judge(draws, floors, self.metrics, confidence, is_overloaded=overloaded)
        return self._outlooks[key]

    def _replay(self, trial: Trial, fleet: Fleet, index: int) -> Measured:
        draw = trial.draws[index]
        scenario, unplaced = self.bought(trial.future, fleet)
        scenario = scenario.with_workload(draw.work)
        if any(fleet):  # Only today's cluster has the recorded backlog. As a burst, it would inflate the purchase.
            draw = draw.without_backlog(cache(partial(self._relieves, scenario)))
        if self._failures is not None and can_replay(scenario):
            times_s = draw.work.submit_s
            outages = by_rate(len(scenario.hosts), times_s[-1], *self._failures, trial.seed + index, times_s[0])
            scenario = scenario._replace(outages=outages)
        waits_s = draw.replay(scenario, trial.model)
        return draw.measure(waits_s)._replace(unrunnable=unplaced + self._unrunnable(scenario, waits_s))

    def _relieves(self, scenario: Scenario, partition: str) -> bool:
        """Return whether a cluster has more of the partition's scarcest resource than the recorded one."""
        peaks = []
        for cluster in (scenario, self._recorded):
            loads = self.demand.loads(cluster, {})
            own_shares = [load.share for load in loads if load.partition == partition]
            peaks.append(max(own_shares or [load.share for load in loads], default=0.0))
        return peaks[0] < peaks[1]

    def _unrunnable(self, scenario: Scenario, waits_s: Sequence[float | None]) -> int:
        """Return the number of jobs that did not start, and that some purchase would let run."""
        missing = scenario.source.workload.select([job for job, wait_s in enumerate(waits_s) if wait_s is None])
        if not len(missing) or not can_replay(scenario):
            return len(missing)
        refused_here = scenario.with_workload(missing).queue().refusals(missing).total()
        refused_everywhere = self._ample.with_workload(missing).queue().refusals(missing).total()
        return max(0, refused_here - refused_everywhere)
