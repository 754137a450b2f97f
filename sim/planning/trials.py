"""The metrics of one replay of batch jobs or of tasks, on a trace (input 0) or one of its resamples."""

from collections.abc import Sequence

from sim.planning.resample import resample_jobs, resample_visits
from sim.planning.scenario import Scenario
from sim.replay.jobs import Schedule
from sim.replay.nodes import NodeSpec
from sim.replay.overcommit import NO_OVERCOMMIT, Ratios, overcommit
from sim.replay.tasks import Visit, visit
from sim.replay.usage import TraceUsage, Usage
from sim.results.groups import groups_of
from sim.results.measures import Summary, costs_of, summarise

BATCH_FIGURES = tuple(name for name in Summary._fields if name not in ("policy", "clairvoyant"))
NODE_FIGURES = (
    "pods", "refused", "allocated", "peak_allocated", "cpu_allocated", "memory_allocated", "gpu_allocated",
    "nodes_used",
)  # fmt: skip
WORST = {name: f"worst_{name}" for name in BATCH_FIGURES if name.endswith("_wait_s")}
"""The name of each statistic of waits in the partition or GPU model where it is highest."""


def resampled(scenario: Scenario, number: int) -> Scenario:
    return scenario.with_workload(resample_jobs(scenario.source.workload, number)) if number else scenario


def batch_figures(scenario: Scenario, schedule: Schedule) -> dict[str, float]:
    """Return the metrics of a scenario's schedule by name. Rejected jobs count as unfinished."""
    summary = summarise(schedule)
    figures = {name: getattr(summary, name) for name in BATCH_FIGURES}
    if scenario.overcommits:
        costs = costs_of(schedule)
        figures |= {
            "overruns": costs.overruns,
            "evictions": costs.evictions,
            "lost_core_hours": costs.lost_core_s / 3600,
        }
        figures["physical_utilisation"] = summary.utilisation * scenario.config.cpu_ratio_permille / 1000
    return figures


def worst_waits(schedule: Schedule) -> dict[str, float]:
    summaries = [summarise(schedule)]
    for jobs in groups_of(schedule.workload, with_minor=True).values():
        starts_s = [schedule.starts_s[job] for job in jobs]
        summaries.append(summarise(schedule._replace(workload=schedule.workload.select(jobs), starts_s=starts_s)))
    return {worst: max(getattr(summary, name) for summary in summaries) for name, worst in WORST.items()}


def node_figures(
    visits: Sequence[Visit],
    number: int,
    specs: Sequence[NodeSpec],
    policy: str,
    ratios: Ratios = NO_OVERCOMMIT,
    usage: Usage | None = None,
) -> dict[str, float]:
    """Replay tasks and return the metrics by name. With `ratios` or `usage`, include those of overcommit."""
    if number:
        visits = resample_visits(visits, number)
        if isinstance(usage, TraceUsage):  # A resample has other tasks at each position.
            usage = TraceUsage.from_visits(visits)
    if ratios == NO_OVERCOMMIT and usage is None:
        run = visit(specs, visits, policy)
        shares = run.allocated_fraction, run.peak_fraction, run.allocated.cpu, run.allocated.memory, run.allocated.gpu
        return dict(zip(NODE_FIGURES, (run.pods, run.refused / max(1, run.pods), *shares, run.nodes_used), strict=True))
    result = overcommit(specs, visits, policy, ratios, usage)
    shares = result.cpu_committed, result.memory_committed_peak, result.cpu_committed, result.memory_committed, 0.0
    values = result.tasks, result.refused / max(1, result.tasks), *shares, result.nodes_used
    use = {name: getattr(result, name) for name in ("oom_kills", "cpu_short", "cpu_used", "memory_used")}
    return dict(zip(NODE_FIGURES, values, strict=True)) | use
