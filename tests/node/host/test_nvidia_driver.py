"""The real child process and the real binding read a stub of NVML, and the node derives its GPUs from the result."""

import os
import signal
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import psutil
import pynvml
import pytest
import trio

from node.containers.allocations.resources.device_grants import DeviceGrants
from node.containers.runtime.spec import ContainerSpec
from node.host.device_watch import DeviceWatch
from node.host.devices import device_instances, nvidia_driver
from node.host.devices.cdi import Device
from node.host.devices.device_check import check_devices
from node.host.devices.device_instances import DevicesUnavailable, Instances, amounts, describe_instances, usable
from node.host.devices.device_pool import DevicePool
from node.host.devices.nvidia_driver import GpuProcess, NvidiaDriver
from scheduler.model.resources import Resources
from tests.node.host.nvml_stub import StubDriver
from tests.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def stub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> StubDriver:
    stub = StubDriver(tmp_path)
    for name, value in stub.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(nvidia_driver, "DRIVER_FILES", (tmp_path,))
    monkeypatch.setattr(device_instances, "device_file", lambda path, *_: Device(Path(path), "c 1:3 rw"))
    stub.add(0)
    stub.add(1)
    return stub


@pytest.fixture
async def driver() -> AsyncIterator[NvidiaDriver]:
    driver = NvidiaDriver()
    yield driver
    driver.close()


async def read(driver: NvidiaDriver) -> Instances:
    await driver.refresh(is_in_use=True, is_urgent=True)
    return describe_instances({}, {}, find=True, driver=driver.view)


async def reasons(driver: NvidiaDriver) -> list[tuple[str, bool]]:
    return [(gpu.withdrawal_reason, gpu.has_failed) for gpu in (await read(driver))["gpu"]]


def readers() -> list[int]:
    pids = []
    for child in psutil.Process().children():
        with suppress(psutil.NoSuchProcess):
            if "node.host.devices.nvml_reader" in child.cmdline():
                pids.append(child.pid)
    return pids


async def test_driver_alone_provides_gpus_but_not_for_images(stub: StubDriver, driver: NvidiaDriver) -> None:
    stub.set(0, bus=9)
    described = await read(driver)
    assert amounts({}, usable(described)) == {"gpu": 2, "gpu/h200": 2}
    assert [(gpu.index, gpu.source) for gpu in described["gpu"]] == [(0, "/dev/nvidia1"), (1, "/dev/nvidia0")]
    grants = DeviceGrants(DevicePool(stub.directory / "assigned", described), frozenset({"devices"}))
    with pytest.raises(DevicesUnavailable, match="no CDI spec"):
        await grants.add(ContainerSpec(name="image", argv=("true",)), Resources(1, 1, (("gpu", 1),)))
    findings = check_devices({}, find=True, driver=driver.view, directories=[], root=stub.directory)
    assert [finding.name for finding in findings] == ["CDI spec"]


async def test_unsupported_values_are_unknown(stub: StubDriver, driver: NvidiaDriver) -> None:
    stub.set(0, utilization=93, used=5 << 30)
    stub.set(1, utilization=None, used=None, power=None, processes=None, recovery=None, mig=None)
    assert await reasons(driver) == [("", False)] * 2
    gpus = driver.view.gpus.values()
    measured = [(gpu.utilization_percent, gpu.used_memory_bytes, gpu.power_milliwatts, gpu.processes) for gpu in gpus]
    assert measured == [(93, 5 << 30, 75_000, ()), (None,) * 4]


async def test_processes_have_no_utilization_without_samples(stub: StubDriver, driver: NvidiaDriver) -> None:
    stub.set(0, energy=1234)
    stub.set_processes(0, {7: (100, 0), 8: (200, 40)})
    stub.set_processes(0, {8: (200, 0), 9: (2**64 - 1, 0)}, kind="graphics")
    stub.set_processes(1, {7: (300, 0)})
    await read(driver)
    first, second = driver.view.gpus.values()
    assert first.processes == (GpuProcess(7, 100, 0), GpuProcess(8, 200, 40), GpuProcess(9, None, 0))
    assert second.processes == (GpuProcess(7, 300, None),)
    assert (first.energy_millijoules, second.energy_millijoules) == (1234, None)


async def test_nvlink_is_closer_than_any_pci_path(stub: StubDriver, driver: NvidiaDriver) -> None:
    stub.set(1, nvlink=1, switch=1)
    stub.add(2, nvlink=1)
    stub.add(3, switch=1)
    await read(driver)
    assert driver.view.without_usage().gpus[1].distances == {"GPU-0": 51, "GPU-2": 0, "GPU-3": 11}


@pytest.mark.parametrize(
    ("fault", "reason", "has_failed"),
    [
        ({"error": pynvml.NVML_ERROR_GPU_IS_LOST}, "the driver has lost it", True),
        ({"recovery": pynvml.NVML_GPU_RECOVERY_ACTION_GPU_RESET}, "the driver requests a reset of the GPU", True),
        ({"recovery": 99}, "the driver requests its recovery action 99", True),
        ({"recovery": pynvml.NVML_GPU_RECOVERY_ACTION_RECOVER_IMEX_DOMAIN}, "", False),
        ({"mig": 1}, "it is divided with MIG, and no CDI spec lists its slices", False),
    ],
)
async def test_gpu_is_withdrawn_until_it_recovers(
    stub: StubDriver, driver: NvidiaDriver, fault: dict[str, int], reason: str, has_failed: bool
) -> None:
    await read(driver)
    stub.set(0, **fault)
    assert await reasons(driver) == [(reason, has_failed), ("", False)]
    await until(lambda: bool(readers()) != has_failed)  # An open library would prevent the reset.
    assert await reasons(driver) == [(reason, has_failed), ("", False)]
    stub.add(0, error=None)
    assert await reasons(driver) == [("", False)] * 2


async def test_gpu_that_disappears_keeps_its_index(stub: StubDriver, driver: NvidiaDriver) -> None:
    await driver.refresh(is_in_use=False)
    await until(lambda: not readers())
    stub.set(0, memory=None)
    gpus = [(gpu.index, gpu.type, gpu.withdrawal_reason) for gpu in (await read(driver))["gpu"]]
    assert gpus == [(0, "h200", "the driver does not list it"), (1, "h200", "")]


async def test_hanging_driver_withdraws_its_gpus_and_stops_no_task(
    stub: StubDriver, driver: NvidiaDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    await read(driver)
    stub.set(None, hangs=1)
    with monkeypatch.context() as patch:
        patch.setattr(nvidia_driver, "TIMEOUT_S", 0.1)
        assert await reasons(driver) == [("the driver has not responded for 0.1 s", False)] * 2
    assert driver.view.gpus[0].power_milliwatts is None
    await until(lambda: not readers())
    stub.set(None, hangs=None, error=pynvml.NVML_ERROR_LIB_RM_VERSION_MISMATCH)
    assert "version mismatch" in (await reasons(driver))[0][0]
    stub.set(None, error=None)
    assert await reasons(driver) == [("", False)] * 2


async def test_killed_child_is_replaced_and_xids_are_reported_once(stub: StubDriver, driver: NvidiaDriver) -> None:
    await read(driver)
    (pid,) = readers()
    os.kill(pid, signal.SIGKILL)
    assert await reasons(driver) == [("", False)] * 2
    stub.set(1, xid=31)
    assert [await driver.refresh(is_in_use=True) for _ in range(2)] == [(("GPU-1", 31),), ()]


async def test_host_without_the_driver_starts_no_process(
    stub: StubDriver, driver: NvidiaDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nvidia_driver, "DRIVER_FILES", (stub.directory / "absent",))
    assert await read(driver) == {"gpu": []}
    assert not readers()


def test_node_check_reads_the_driver_once(stub: StubDriver) -> None:
    assert [gpu.uuid for gpu in nvidia_driver.read_driver().gpus.values()] == ["GPU-0", "GPU-1"]


async def test_stopped_watch_leaves_no_reader(stub: StubDriver) -> None:
    async def apply(*_: object) -> None: ...

    watch = DeviceWatch({}, find=True, directories=[])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run, apply, lambda _: True)
        await watch.check()
        assert readers()
        nursery.cancel_scope.cancel()
    await until(lambda: not readers())
