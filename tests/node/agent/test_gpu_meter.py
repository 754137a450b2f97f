"""A reading of the drivers becomes the usage of each GPU and of each task's processes."""

import os
from pathlib import Path

import pytest
import trio
import trio.testing

from node.agent.gpu_meter import GpuMeter
from node.host.devices import gpu_facts
from node.host.devices.cdi import Edits
from node.host.devices.device_instances import DeviceInstance
from node.host.devices.nvidia_driver import DriverView, Gpu, GpuProcess
from scheduler.model.events import GpuSample, GpusMeasured, GpuUse

DEVICE = DeviceInstance("/dev/nvidia0", "", Edits(), frozenset({"/dev/nvidia0"}), index=0, uuid="GPU-0")
OWN = (1 << 22) + 1
INVISIBLE = (1 << 22) + 2
FOREIGN = os.getpid()


class Node:
    """Two containers have the GPU, and the second one has exited."""

    def __init__(self) -> None:
        self.events: list[GpusMeasured] = []
        pids = {"1.0.1": [OWN, OWN + 9], "2.0.1": []}
        self.meter = GpuMeter(lambda _: list(pids), lambda _: pids, self.events.append)

    async def read(self, **values: object) -> GpuSample:
        await self.meter.measure([DEVICE], DriverView({0: Gpu("GPU-0", 0, "", **values)}))
        return self.events[-1].gpus[0]


@pytest.mark.parametrize(
    ("percent", "processes", "expected"),
    [
        (90, [(OWN, 5, 70), (OWN + 9, 6, 60), (INVISIBLE, 7, 10)], GpuUse(100, 11)),
        (90, [(OWN, 5, None)], GpuUse(None, 5)),
        (0, [(OWN, None, None)], GpuUse(0, None)),
        (90, [(FOREIGN, 5, 90)], GpuUse(0, 0)),
        (90, [(INVISIBLE, 5, 90)], GpuUse()),
        (0, [(INVISIBLE, 5, None)], GpuUse(0, None)),
        (90, [], GpuUse()),
        (0, [], GpuUse(0, 0)),
        (None, None, GpuUse()),
    ],
)
async def test_task_has_zero_only_if_the_reading_proves_it(percent, processes, expected) -> None:
    listed = None if processes is None else tuple(GpuProcess(*process) for process in processes)
    sample = await Node().read(utilization_percent=percent, processes=listed)
    assert [(id_.job, use) for id_, use in sample.tasks] == [(1, expected)]


async def test_power_comes_from_the_energy_counter_unless_that_is_reset(mock_clock: trio.testing.MockClock) -> None:
    node = Node()
    watts = []
    for pause_s, joules in ((0, 1000), (5, 2000), (0.1, 2100), (5, 10)):
        mock_clock.jump(pause_s)
        watts.append((await node.read(energy_millijoules=joules * 1000, power_milliwatts=70_000)).watts)
    assert watts == [70, 200, 70, 70]


async def test_reading_is_posted_once() -> None:
    node = Node()
    view = DriverView({0: Gpu("GPU-0", 0, "")})
    for _ in range(2):
        await node.meter.measure([DEVICE], view)
    assert len(node.events) == 1


async def test_amd_usage_comes_from_sysfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_facts, "DRM_DEVICES", tmp_path)
    directory = tmp_path / "renderD128/device"
    (directory / "hwmon/hwmon3").mkdir(parents=True)
    values = {"gpu_busy_percent": 42, "mem_info_vram_used": 1 << 30, "hwmon/hwmon3/power1_input": 150_000_000}
    for name, value in values.items():
        (directory / name).write_text(f"{value}\n")
    device = DeviceInstance("amd", "", Edits(), frozenset({"/dev/dri/renderD128"}), vendor="amd")
    node = Node()
    await node.meter.measure([device], None)
    (directory / "gpu_busy_percent").write_text("")
    await node.meter.measure([device], None)
    samples = [(event.gpus[0].use, event.gpus[0].watts) for event in node.events]
    assert samples == [(GpuUse(42, 1 << 30), 150), (GpuUse(None, 1 << 30), 150)]
