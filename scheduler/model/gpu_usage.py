"""The measured GPU usage of a task, and how that of several GPUs or tasks is combined. None means unknown."""

from collections.abc import Callable, Iterable, Sequence

import msgspec


class GpuUsage(msgspec.Struct, frozen=True, gc=False):
    """The measured usage of GPUs, or of a part of one. A value is null if it is unknown.

    - `gpus`: the number of GPUs. A part counts as 1.
    - `utilization`: the mean over the GPUs of the fraction of the time in which each ran a kernel.
    - `memory_peak_bytes`: the most memory that was seen in use on one GPU.
    - `total_memory_peak_bytes`: the sum of the GPUs' peaks.
    - `size_bytes`: the memory of the smallest GPU.
    - `energy_joules`: the energy of all GPUs. Tasks that share a GPU divide it by their utilization.
    """

    gpus: int
    utilization: float | None = None
    memory_peak_bytes: int | None = None
    total_memory_peak_bytes: int | None = None
    size_bytes: int | None = None
    energy_joules: int | None = None


class GpuLoad(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The mean utilization, the used memory and the power of a node's GPUs."""

    percent: int | None = None
    memory_bytes: int | None = None
    watts: int | None = None


class GpuTally(msgspec.Struct, frozen=True, gc=False):
    """The sums of the readings of one of a running task's GPUs."""

    index: int
    measured_s: float = 0.0
    busy_s: float = 0.0
    """The part of `measured_s` in which the GPU ran a kernel."""
    peak_bytes: int | None = None
    size_bytes: int | None = None
    metered_s: float = 0.0
    joules: float = 0.0
    """The energy during `metered_s`."""
    notices: int = 0
    """How often the owner has been notified that the GPU is idle."""

    def usage(self, run_s: float) -> GpuUsage:
        """Return the usage of a run. The mean power also counts for any time without readings."""
        utilization = self.busy_s / self.measured_s if self.measured_s else None
        joules = round(self.joules / self.metered_s * run_s) if self.metered_s else None
        return GpuUsage(1, utilization, self.peak_bytes, self.peak_bytes, self.size_bytes, joules)


def combine(parts: Iterable[GpuUsage | None]) -> GpuUsage | None:
    """Return the usage of several GPUs or ranks together. Ranks without usage are ignored."""
    usages = [part for part in parts if part is not None]
    if not usages:
        return None
    gpus = sum(usage.gpus for usage in usages)
    busy = if_known(sum, [usage.utilization and usage.utilization * usage.gpus for usage in usages])
    return GpuUsage(
        gpus,
        busy and round(busy / gpus, 4),
        if_known(max, [usage.memory_peak_bytes for usage in usages]),
        if_known(sum, [usage.total_memory_peak_bytes for usage in usages]),
        if_known(min, [usage.size_bytes for usage in usages]),
        if_known(sum, [usage.energy_joules for usage in usages]),
    )


def combine_measured(tasks: Iterable[GpuUsage | None]) -> GpuUsage | None:
    """Return the usage of independent tasks together, without those that ended before their first reading."""
    return combine(usage for usage in tasks if usage and usage != GpuUsage(usage.gpus, size_bytes=usage.size_bytes))


def from_document(document: object) -> GpuUsage | None:
    return msgspec.convert(document, GpuUsage | None)


def if_known[T, R](function: Callable[[list[T]], R], values: Sequence[T | None]) -> R | None:
    """Apply a function to the values, unless one of them is unknown."""
    known = [value for value in values if value is not None]
    return function(known) if len(known) == len(values) else None
