"""Derive the usage of a Slurm job from its steps. Slurm measures only the processes that run in a step."""

from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

from sim.replay.workload import UNMEASURED, Details, JobUsage, PartialUsage

COVERAGE_MIN = 0.8
"""The share of a job's node time in which `srun` must have run, for its other nodes to count as measured."""


class Step(NamedTuple):
    """A job step. `nodes` is 0 if it is unknown."""

    is_srun: bool
    start_s: int | None
    run_s: int
    nodes: int
    peak_mib: float
    gpu_percent: float | None = None
    gpu_mib: float | None = None
    """Both GPU figures are sums over the step's tasks and GPUs."""


def usage_with_steps(usage: JobUsage, details: Details, run_s: float, steps: Sequence[Step]) -> JobUsage:
    """Complete the usage from a job's own row. The result is a `PartialUsage` if the steps may have missed some."""
    measured = [step for step in steps if step.peak_mib]
    peak_mib = _simultaneous_peak_mib(measured)
    if peak_mib and details.memory_mib:
        usage = usage._replace(memory=peak_mib / details.memory_mib)
    nodes = max(1, details.nodes)
    srun_node_s = sum((step.nodes or nodes) * step.run_s for step in steps if step.is_srun)
    if steps and not srun_node_s:  # Only the first node was measured, and the others probably did the same work.
        cpu, memory = (share and max(share, min(1.0, share * nodes)) for share in (usage.cpu, usage.memory))
        usage = usage._replace(cpu=cpu, memory=memory)
    misses_nodes = nodes > 1 and srun_node_s < COVERAGE_MIN * nodes * run_s
    may_overlap = len(measured) > 1 and any(step.start_s is None for step in measured)
    return PartialUsage(*usage) if (misses_nodes or may_overlap) and usage != UNMEASURED else usage


def with_gpu_usage(usage: JobUsage, details: Details, run_s: float, steps: Sequence[Step]) -> JobUsage:
    """Add the usage per GPU that the steps have measured. Time outside the steps counts as idle."""
    gpus = details.gpus if any(step.is_srun for step in steps) else details.gpus / max(1, details.nodes)
    busy_s = [step.gpu_percent / 100 * (step.run_s or run_s) for step in steps if step.gpu_percent is not None]
    peaks = [step._replace(peak_mib=step.gpu_mib) for step in steps if step.gpu_mib is not None]
    if busy_s and gpus:
        usage = usage._replace(gpu=min(1.0, sum(busy_s) / run_s / gpus))
    if peaks and gpus:
        usage = usage._replace(gpu_memory_mib=_simultaneous_peak_mib(peaks) / gpus)
    return usage


def _simultaneous_peak_mib(steps: Sequence[Step]) -> float:
    """Return the largest sum of the peaks of overlapping steps. A step without a start overlaps no other."""
    changes = []
    for step in steps:
        if step.start_s is not None:
            changes += [(step.start_s, step.peak_mib), (step.start_s + step.run_s, -step.peak_mib)]
    sums_mib = accumulate(change for _, change in sorted(changes))
    return max([*sums_mib, *(step.peak_mib for step in steps)], default=0.0)
