"""Add up the readings of each task's GPUs. The sums are stored periodically, so they survive a restart of the agent."""

from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.idle_gpus import IdleGpus
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.events import GpuSample, GpusMeasured, GpuUse
from scheduler.model.gpu_usage import GpuLoad, GpuTally, if_known
from scheduler.model.task import AllocationId

READING_MAX_S = 30.0
"""The longest time that one reading stands for. Nothing is known about the rest of a longer gap."""
FIRST_READING_S = 1.0
WRITE_INTERVAL_S = 60.0


class GpuTallies(NodePart):
    def __init__(self, node: NodeShared, idle: IdleGpus) -> None:
        super().__init__(node)
        self._idle = idle
        self._read_s: float | None = None
        self._write_due_s = 0.0

    def on_measured(self, fx: Effects, event: GpusMeasured) -> None:
        elapsed_s = FIRST_READING_S if self._read_s is None else min(fx.now - self._read_s, READING_MAX_S)
        self._read_s = fx.now
        percents: defaultdict[AllocationId, dict[int, float | None]] = defaultdict(dict)
        for gpu in event.gpus:
            for (id_, own), watts in zip(gpu.tasks, _watts_by_task(gpu), strict=True):
                local = self._allocations.get(id_)
                if local is not None and local.running:
                    use = own if local.allocation.gpu_part_bytes else gpu.use
                    _add(local, gpu, use, watts, elapsed_s)
                    percents[id_][gpu.index] = use.percent
        if fx.now >= self._write_due_s:
            self._write_due_s = fx.now + WRITE_INTERVAL_S
            for id_ in percents:
                self._allocations[id_].write(fx)
        if self._cluster_version.allows(11):
            self._reporter.gpu_load = _node_load(event.gpus)
            self._idle.on_reading(fx, percents, elapsed_s)


def _node_load(gpus: Sequence[GpuSample]) -> GpuLoad | None:
    """Return the load of the GPUs that were measured, so that a failed one does not hide the others."""
    percents = [gpu.use.percent for gpu in gpus if gpu.use.percent is not None]
    sizes = [gpu.use.memory_bytes for gpu in gpus if gpu.use.memory_bytes is not None]
    watts = [gpu.watts for gpu in gpus if gpu.watts is not None]
    if not (percents or sizes or watts):
        return None
    percent = round(sum(percents) / len(percents)) if percents else None
    return GpuLoad(percent, sum(sizes) if sizes else None, round(sum(watts)) if watts else None)


def _watts_by_task(gpu: GpuSample) -> list[float | None]:
    """Divide a GPU's power by the utilization of its tasks, or else equally."""
    if gpu.watts is None:
        return [None] * len(gpu.tasks)
    if total := if_known(sum, [use.percent for _, use in gpu.tasks]):
        return [gpu.watts * (use.percent or 0) / total for _, use in gpu.tasks]
    return [gpu.watts / len(gpu.tasks) for _ in gpu.tasks]


def _add(local: LocalAllocation, gpu: GpuSample, use: GpuUse, watts: float | None, elapsed_s: float) -> None:
    tallies = {tally.index: tally for tally in local.gpus}
    tally = tallies.get(gpu.index) or GpuTally(gpu.index, size_bytes=gpu.size_bytes)
    if use.percent is not None and not local.is_frozen:
        busy_s = tally.busy_s + elapsed_s * use.percent / 100
        tally = replace(tally, measured_s=tally.measured_s + elapsed_s, busy_s=busy_s)
    if use.memory_bytes is not None:
        tally = replace(tally, peak_bytes=max(tally.peak_bytes or 0, use.memory_bytes))
    if watts is not None:
        tally = replace(tally, metered_s=tally.metered_s + elapsed_s, joules=tally.joules + watts * elapsed_s)
    local.gpus = tuple((tallies | {gpu.index: tally}).values())
