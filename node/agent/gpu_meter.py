"""Turn each reading of the GPUs' drivers into a `GpusMeasured` event. The scheduler adds up the usage of tasks."""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import trio

from node.host.devices import gpu_facts
from node.host.devices.device_files import DRM, named
from node.host.devices.device_instances import DeviceInstance, distinct
from node.host.devices.nvidia_driver import DriverView, Gpu
from scheduler.model.events import GpuSample, GpusMeasured, GpuUse
from scheduler.model.gpu_usage import if_known
from scheduler.model.task import AllocationId

SYSFS_TIMEOUT_S = 2.0
COUNTER_INTERVAL_MIN_S = 1.0
"""The shortest time over which the energy counter gives a meaningful power. The driver updates it in steps."""

type Pids = Mapping[str, Iterable[int]]


class GpuMeter:
    """`holders` returns the containers that have a GPU, and `pids` the processes of containers."""

    def __init__(
        self,
        holders: Callable[[DeviceInstance], Sequence[str]],
        pids: Callable[[Iterable[str]], Pids],
        post: Callable[[GpusMeasured], None],
    ) -> None:
        self._holders = holders
        self._pids = pids
        self._post = post
        self._view: DriverView | None = None
        self._counters: dict[str, tuple[float, int]] = {}
        """The time and the value of each GPU's previous energy counter."""
        self._threads = trio.CapacityLimiter(1)

    async def measure(self, devices: Sequence[DeviceInstance], view: DriverView | None) -> None:
        """Post a reading. A view that was already posted is outdated, and is skipped."""
        if not devices or (view is not None and view is self._view):
            return
        self._view = view
        listed = {gpu.uuid: gpu for gpu in view.gpus.values()} if view else {}
        held = [(device, self._holders(device)) for device in distinct(devices)]

        def scan() -> GpusMeasured:
            return GpusMeasured(
                tuple(
                    self._sample(now_s, device.index, listed.get(device.uuid) or read_sysfs(device), holders)
                    for device, holders in held
                )
            )

        now_s = trio.current_time()
        if self._threads.available_tokens:  # A GPU that hangs blocks the thread that reads its attributes.
            with trio.move_on_after(SYSFS_TIMEOUT_S):
                self._post(await trio.to_thread.run_sync(scan, abandon_on_cancel=True, limiter=self._threads))

    def _sample(self, now_s: float, index: int, gpu: Gpu, holders: Sequence[str]) -> GpuSample:
        pids = {name: set(own) for name, own in self._pids(holders).items()}
        # A container without processes has exited, and the reading would show it as idle.
        tasks = tuple((AllocationId.parse(name), _task_use(gpu, own)) for name, own in pids.items() if own)
        use = GpuUse(gpu.utilization_percent, gpu.used_memory_bytes)
        return GpuSample(index, use, tasks, self._watts(now_s, gpu), gpu.memory_bytes)

    def _watts(self, now_s: float, gpu: Gpu) -> float | None:
        if gpu.energy_millijoules is not None:
            before_s, before = self._counters.get(gpu.uuid, (now_s, 0))
            self._counters[gpu.uuid] = now_s, gpu.energy_millijoules
            if now_s - before_s >= COUNTER_INTERVAL_MIN_S and gpu.energy_millijoules > before:
                return (gpu.energy_millijoules - before) / 1000 / (now_s - before_s)
        return None if gpu.power_milliwatts is None else gpu.power_milliwatts / 1000


def _task_use(gpu: Gpu, pids: set[int]) -> GpuUse:
    own = [process for process in gpu.processes or () if process.pid in pids]
    if not own and not _has_visible_processes(gpu):
        return GpuUse(0 if gpu.utilization_percent == 0 else None)
    percent = if_known(sum, [process.utilization_percent for process in own])
    if percent is None and gpu.utilization_percent == 0:
        percent = 0
    return GpuUse(percent and min(percent, 100), if_known(sum, [process.memory_bytes for process in own]))


def _has_visible_processes(gpu: Gpu) -> bool:
    """Return whether the list of processes proves that a task has none.

    If the agent has its own pid namespace, a driver either lists the host's pids or omits processes.
    """
    if not gpu.processes:
        return gpu.processes is not None and not gpu.utilization_percent
    return all(os.path.exists(f"/proc/{process.pid}") for process in gpu.processes)


def read_sysfs(device: DeviceInstance) -> Gpu:
    """Return the usage that amdgpu publishes. For other GPUs all values are unknown. This call blocks."""
    nodes = named(DRM, device.files)
    if device.vendor != gpu_facts.AMD or not nodes:
        return Gpu(device.uuid, 0, "")
    directory = gpu_facts.DRM_DEVICES / os.path.basename(min(nodes)) / "device"
    microwatts = _number(directory, "hwmon/*/power1_average") or _number(directory, "hwmon/*/power1_input")
    return Gpu(
        device.uuid,
        0,
        "",
        memory_bytes=device.memory_bytes,
        utilization_percent=_number(directory, "gpu_busy_percent"),
        used_memory_bytes=_number(directory, "mem_info_vram_used"),
        power_milliwatts=microwatts and microwatts // 1000,
    )


def _number(directory: Path, pattern: str) -> int | None:
    for path in directory.glob(pattern):
        with suppress(OSError, ValueError):  # A GPU that is suspended or being reset refuses the read.
            return int(path.read_text())
    return None
