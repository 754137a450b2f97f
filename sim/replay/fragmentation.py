"""Measure how much free GPU capacity on a node is too fragmented for the expected workload.

The measure is from Weng et al., "Beware of Fragmentation: Scheduling GPU-Sharing Workloads with Fragmentation Gradient
Descent" (USENIX ATC 2023). For a given mix of tasks, F(node) is the expected free GPU capacity that a random task from
the mix cannot use. If the task does not fit or requests no GPU, all free capacity is unusable. Otherwise, only the
devices with too little free capacity are unusable. Placing each task where F grows least keeps capacity usable.

This module does not depend on nodes or policies. GPU amounts are in thousandths of a device.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import NamedTuple

WHOLE_MILLI = 1000
DEVICES_MAX = 64


class TaskKind(NamedTuple):
    """A type of task in the mix, with its relative frequency. It requests `gpus` devices with `gpu_milli` on each."""

    weight: float
    cpu_milli: int
    gpus: int
    gpu_milli: int


class Fragmentation:
    """Computes F for one task mix. Lookup tables by free CPU and device size make a query cost one step per device."""

    def __init__(self, mix: Iterable[TaskKind]) -> None:
        kinds = list(mix)
        total = sum(kind.weight for kind in kinds) or 1.0
        self._levels = sorted({kind.cpu_milli for kind in kinds})
        self._single_gpu: list[list[float]] = [[0.0] * (WHOLE_MILLI + 1)]
        self._multi_gpu: list[list[float]] = [[0.0] * (DEVICES_MAX + 1)]
        for level in self._levels:
            single_gpu = [0.0] * (WHOLE_MILLI + 1)
            multi_gpu = [0.0] * (DEVICES_MAX + 1)
            for kind in kinds:
                if kind.cpu_milli <= level and kind.gpus == 1:
                    single_gpu[kind.gpu_milli] += kind.weight / total
                elif kind.cpu_milli <= level and kind.gpus > 1:
                    multi_gpu[min(kind.gpus, DEVICES_MAX)] += kind.weight / total
            self._single_gpu.append(list(accumulate(single_gpu)))
            self._multi_gpu.append(list(accumulate(multi_gpu)))

    def measure(self, cpu_milli: int, devices: Sequence[int]) -> float:
        """Return F in thousandths of a device, from 0 (every task can use all capacity) to the total free capacity."""
        level = bisect_right(self._levels, cpu_milli)
        single_gpu = self._single_gpu[level]
        single_gpu_share = single_gpu[max(devices, default=0)]
        multi_gpu_share = self._multi_gpu[level][devices.count(WHOLE_MILLI)]
        unusable_share = 1.0 - single_gpu_share - multi_gpu_share
        total = 0.0
        for free in devices:
            if free == WHOLE_MILLI:
                total += free * unusable_share
            elif free:
                total += free * (unusable_share + single_gpu_share - single_gpu[free] + multi_gpu_share)
        return total
