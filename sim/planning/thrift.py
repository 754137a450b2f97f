"""The changes that fit the requests of a history to its measured usage: shared GPUs and smaller requests.

Each function returns the scenario itself if no job qualifies. Apply it before the nodes change.
"""

from math import ceil
from typing import NamedTuple

from sim.planning.gpu_sizes import GpuSizes
from sim.planning.scenario import Scenario
from sim.replay.jobs import AGENTS
from sim.replay.nodes import WHOLE_MILLI
from sim.replay.workload import PartialUsage

MARGIN = 0.2


class Sharing(NamedTuple):
    """The rules by which jobs get parts of GPUs."""

    all_users: bool = False
    margin: float = MARGIN
    """The share of its peak GPU memory that a job requests in addition."""
    load: float = 1.0
    """The highest summed utilisation of a GPU. A busy job gets a larger part, so that fewer others fit beside it."""
    gpu_bytes: int = 0
    """The size of the GPUs for which the cluster has none."""


def with_shared_gpus(scenario: Scenario, sharing: Sharing = Sharing()) -> Scenario:  # noqa: B008 - it is immutable
    """Give a part to each job with one GPU whose utilisation and peak memory leave room for another job."""
    sizes = GpuSizes(scenario, sharing.gpu_bytes)
    original = scenario.source.workload
    work = original.select(range(len(original)))
    for index, (job, usage) in enumerate(zip(work.details, work.usage, strict=False)):
        if job.gpu_amount != 1 or job.nodes > 1 or usage.gpu is None or usage.gpu_memory_mib is None:
            continue
        need_mib = usage.gpu_memory_mib * (1 + sharing.margin)
        size_mib = sizes.smallest_mib(job, need_mib)
        # Steps of 5% leave few distinct requests, which the queue handles faster.
        milli = 50 * ceil(20 * max(need_mib / size_mib, usage.gpu / sharing.load, 0.05) - 1e-9) if size_mib else 0
        if 0 < milli < WHOLE_MILLI:
            mib = size_mib * milli // WHOLE_MILLI
            work.details[index] = job._replace(gpu_milli=milli, gpu_memory_mib=mib, gpu_is_open=sharing.all_users)
    if work.details == original.details:
        return scenario
    if sizes.assumption:
        scenario.source.bad.assume(sizes.assumption)
    return scenario.with_workload(work)._replace(cluster=sizes.cluster, policy=AGENTS, shares_gpus=True)


def with_smaller_requests(scenario: Scenario, margin: float = MARGIN) -> Scenario:
    """Reduce the memory of measured jobs to their peak, and the cores of those on one node to their mean usage."""
    original = scenario.source.workload
    work = original.select(range(len(original)))
    for index, (job, usage) in enumerate(zip(work.details, work.usage, strict=False)):
        if isinstance(usage, PartialUsage) or job.partition in scenario.source.whole_nodes:
            continue
        if usage.memory and (mib := ceil(job.memory_mib * usage.memory * (1 + margin))) < job.memory_mib:
            work.details[index] = job._replace(memory_mib=mib)
            usage = usage._replace(memory=usage.memory * job.memory_mib / mib)
        need = work.needs[index]
        if (
            usage.cpu
            and job.nodes <= 1
            and not job.cpu_milli
            and (cores := ceil(need * usage.cpu * (1 + margin))) < need
        ):
            work.needs[index] = cores
            usage = usage._replace(cpu=usage.cpu * need / cores)
        work.usage[index] = usage
    if work.needs != original.needs:
        scenario.source.bad.assume("jobs with fewer cores run no longer, although their CPU demand may come in bursts")
    return scenario if work.usage == original.usage else scenario.with_workload(work)
