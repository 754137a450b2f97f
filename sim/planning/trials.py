"""Run single replays for sizing searches and sweeps.

Batch traces and task traces have the same interface here: a replay takes parameters and returns metrics by name.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

from scheduler.model.config import SchedulerConfig
from sim.planning.cluster import Cluster
from sim.planning.resample import resample_jobs, resample_visits
from sim.planning.scenario import Scenario, Settings
from sim.replay.agents_queue import AgentsQueue
from sim.replay.jobs import Schedule
from sim.replay.nodes import NodeSpec
from sim.replay.overcommit import NO_OVERCOMMIT, Ratios, overcommit
from sim.replay.tasks import PlacementOutcome, Visit, visit
from sim.replay.usage import TraceUsage, Usage
from sim.replay.workload import Workload
from sim.results.measures import Summary, costs_of, summarise
from sim.traces.batch_trace import BatchTrace

BATCH_FIGURES = tuple(name for name in Summary._fields if name not in ("policy", "clairvoyant"))
NODE_FIGURES = (
    "pods", "refused", "allocated", "peak_allocated", "cpu_allocated", "memory_allocated", "gpu_allocated",
    "nodes_used",
)  # fmt: skip


class BatchInputs:
    """A batch trace (input 0) and its resamples. `settings` and `config` configure the agents' queue."""

    def __init__(self, source: BatchTrace, settings: Settings = (), config: SchedulerConfig | None = None) -> None:
        self.workload = source.workload
        config = config or SchedulerConfig()
        self._scenario = Scenario(source, settings=settings, queue_policy=config.queue_policy, config=config)
        self._inputs: dict[int, Workload] = {0: source.workload}

    @property
    def largest(self) -> int:
        """The processor count of the largest job."""
        return max(self.workload.needs)

    @property
    def mean_load(self) -> float:
        """The mean number of busy processors in a cluster of unlimited size."""
        times = self.workload.submit_s
        processor_seconds = sum(map(float.__mul__, map(float, self.workload.run_s), map(float, self.workload.needs)))
        # Jobs that arrive together still need the time of the longest one.
        return processor_seconds / max(times[-1] - times[0], max(self.workload.run_s), 1.0)

    def get(self, number: int) -> Workload:
        if number not in self._inputs:
            self._inputs[number] = resample_jobs(self.workload, number)
        return self._inputs[number]

    def run(self, number: int, machine: int | Cluster, policy: str, clairvoyant: bool = False) -> dict[str, float]:
        """Replay an input on a processor pool or a cluster, and return its metrics.

        Rejected jobs count as unfinished.
        """
        return batch_figures(self.scenario(number, machine)._replace(policy=policy, clairvoyant=clairvoyant))

    def scenario(self, number: int, machine: int | Cluster) -> Scenario:
        return self._scenario.with_workload(self.get(number)).with_size(machine)

    def queue(self, number: int, machine: int | Cluster) -> AgentsQueue:
        """Create the agents' queue for an input."""
        return self.scenario(number, machine).queue()


def batch_figures(scenario: Scenario) -> dict[str, float]:
    """Replay a scenario and return its metrics by name."""
    schedule = scenario.replay()
    summary = summarise(schedule)
    figures = {name: getattr(summary, name) for name in BATCH_FIGURES}
    return {**figures, **overcommit_figures(scenario, schedule)} if scenario.overcommits else figures


def overcommit_figures(scenario: Scenario, schedule: Schedule) -> dict[str, float]:
    """Return the harm of overcommit, and the utilisation of the physical cores instead of the permitted ones."""
    costs = costs_of(schedule)
    return {
        "overruns": costs.overruns,
        "evictions": costs.evictions,
        "lost_core_hours": costs.lost_core_s / 3600,
        "physical_utilisation": summarise(schedule).utilisation * scenario.config.cpu_ratio_permille / 1000,
    }


class NodeInputs:
    """A trace of tasks with arrival and departure times (input 0) and its resamples."""

    def __init__(self, visits: Sequence[Visit]) -> None:
        self.visits = visits
        self._inputs: dict[int, Sequence[Visit]] = {0: visits}

    def get(self, number: int) -> Sequence[Visit]:
        if number not in self._inputs:
            self._inputs[number] = resample_visits(self.visits, number)
        return self._inputs[number]

    def never_placed(self, specs: Sequence[NodeSpec], policy: str) -> int:
        """Count the tasks that fit on none of the nodes, even if the nodes are empty."""
        demands = Counter(visit.demand for visit in self.visits)
        return sum(count for demand, count in demands.items() if visit(specs, [Visit(0, 1, demand)], policy).refused)

    def run(
        self,
        number: int,
        specs: Sequence[NodeSpec],
        policy: str,
        ratios: Ratios = NO_OVERCOMMIT,
        usage: Usage | None = None,
    ) -> Mapping[str, float]:
        """Replay an input on the given nodes and return its metrics.

        With `ratios` or `usage`, include overcommit metrics.
        """
        if ratios == NO_OVERCOMMIT and usage is None:
            return node_figures(visit(specs, self.get(number), policy))
        if number and isinstance(usage, TraceUsage):  # A resample has other tasks at each position.
            usage = TraceUsage.from_visits(self.get(number))
        result = overcommit(specs, self.get(number), policy, ratios, usage)
        return {
            "pods": result.tasks,
            "refused": result.refused / result.tasks if result.tasks else 0.0,
            "allocated": result.cpu_committed,
            "peak_allocated": result.memory_committed_peak,
            "cpu_allocated": result.cpu_committed,
            "memory_allocated": result.memory_committed,
            "gpu_allocated": 0.0,
            "nodes_used": result.nodes_used,
            "oom_kills": result.oom_kills,
            "cpu_short": result.cpu_short,
            "cpu_used": result.cpu_used,
            "memory_used": result.memory_used,
        }


def node_figures(outcome: PlacementOutcome) -> dict[str, float]:
    """Return an outcome's metrics by name. Fractions range from 0 to 1."""
    return {
        "pods": outcome.pods,
        "refused": outcome.refused / outcome.pods if outcome.pods else 0.0,
        "allocated": outcome.allocated_fraction,
        "peak_allocated": outcome.peak_fraction,
        "cpu_allocated": outcome.allocated.cpu,
        "memory_allocated": outcome.allocated.memory,
        "gpu_allocated": outcome.allocated.gpu,
        "nodes_used": outcome.nodes_used,
    }
