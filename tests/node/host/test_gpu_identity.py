"""A GPU keeps its holder, index, vendor and type while the host's CDI specs change."""

import errno
import json
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from node.containers.allocations.resources.device_grants import ChosenGpus, DeviceGrants
from node.containers.allocations.resources.limit_policy import LimitPolicy
from node.containers.allocations.resources.limiter import Limiter
from node.containers.runtime.limits import AdditionalLimits
from node.containers.runtime.spec import ContainerSpec
from node.host.cgroups import device_memory
from node.host.device_watch import DeviceWatch
from node.host.devices import gpu_facts
from node.host.devices.cdi import Device, read_kinds
from node.host.devices.device_instances import (
    DevicesUnavailable,
    Instances,
    amounts,
    describe_instances,
    usable,
    with_earlier_facts,
)
from node.host.devices.device_pool import DevicePool
from node.host.devices.nvidia_driver import DriverView, Gpu
from scheduler.model.resources import Resources
from scheduler.model.spec.limits import Limits

SLICES = {
    **dict.fromkeys(("0:0", "MIG-a"), "nvidia0 nvidia-cap1 nvidia-cap2"),
    **dict.fromkeys(("0:1", "MIG-b"), "nvidia0 nvidia-cap3 nvidia-cap4"),
    **dict.fromkeys(("1", "GPU-1"), "nvidia1"),
}


class Host:
    """A host whose device files are links to /dev/null."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.assignments = root / "assignments"
        self._specs_written = 0
        self.driver: DriverView | None = None

    def device(self, name: str) -> str:
        if not (self.root / name).exists():
            (self.root / name).symlink_to(os.devnull)
        return str(self.root / name)

    def describe(self, devices: dict[str, str], *, file: str = "nvidia.json", common: str = "") -> Instances:
        def edits(names: str) -> dict[str, object]:
            return {"deviceNodes": [{"path": f"/dev/{name}", "hostPath": self.device(name)} for name in names.split()]}

        listed = [{"name": name, "containerEdits": edits(files)} for name, files in devices.items()]
        spec = {"kind": "nvidia.com/gpu", "devices": listed, "containerEdits": edits(common)}
        (self.root / file).write_text(json.dumps(spec))
        self._specs_written += 1
        os.utime(self.root / file, (self._specs_written, self._specs_written))
        return self.read()

    def read(self, gpu: str = "nvidia.com/gpu") -> Instances:
        return usable(describe_instances({"gpu": gpu}, read_kinds([self.root]), find=False, driver=self.driver))

    def start_agent(self, instances: Instances) -> DeviceGrants:
        return DeviceGrants(DevicePool(self.assignments, instances), frozenset({"devices"}))


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    monkeypatch.setattr(gpu_facts, "DRM_DEVICES", tmp_path / "drm")
    return Host(tmp_path)


def gpus(*minors: int, uuids: bool = True) -> dict[str, str]:
    by_position = {str(position): f"nvidia{minor}" for position, minor in enumerate(minors)}
    return by_position | {f"GPU-{minor}": f"nvidia{minor}" for minor in minors if uuids}


async def start(grants: DeviceGrants, name: str, count: int = 1) -> ContainerSpec:
    return await grants.add(ContainerSpec(name=name, argv=("true",)), Resources(1, 1, (("gpu", count),)))


def files_of(spec: ContainerSpec) -> list[str]:
    return [device.path.name for device in spec.limits.devices]


@pytest.mark.parametrize("record", ["with UUIDs", "without UUIDs", "of release 0.6"])
async def test_job_keeps_its_gpu_when_the_gpus_are_renumbered(host: Host, record: str) -> None:
    uuids = record != "without UUIDs"
    grants = host.start_agent(host.describe(gpus(0, 1, 2, uuids=uuids)))
    await start(grants, "first")
    running = await start(grants, "running")
    await grants.release("first")
    if record == "of release 0.6":
        host.assignments.write_text('{"running": {"gpu": ["nvidia.com/gpu=1"]}}')
    grants = host.start_agent(host.describe(gpus(1, 2, uuids=uuids)))
    grants.adopt(running)
    assert files_of(await start(grants, "new")) == ["nvidia2"]
    assert files_of(await start(grants, "running")) == files_of(running) == ["nvidia1"]
    assert grants.gpu_numbers("running") == "0"
    assert json.loads(host.assignments.read_text())["new"] == {"gpu": ["nvidia.com/gpu=1"]}, "0.6 reads this form"


@pytest.mark.parametrize("has_container", [True, False])
async def test_gpu_that_is_absent_during_an_upgrade_stays_assigned(host: Host, has_container: bool) -> None:
    running = await start(host.start_agent(host.describe(gpus(0, 1))), "running")
    host.assignments.write_text('{"running": {"gpu": ["nvidia.com/gpu=0"]}}')
    grants = host.start_agent({})
    if has_container:
        grants.adopt(running)
    await grants.update(host.read())
    assert files_of(await start(grants, "new")) == ["nvidia1"]


async def test_host_index_does_not_change_when_another_gpu_is_withdrawn(host: Host) -> None:
    host.describe(gpus(3, 2))
    (host.root / "nvidia3").unlink()
    grants = host.start_agent(host.read())
    variables = dict((await start(grants, "job")).env)
    assert variables.pop("CUDA_DEVICE_ORDER") == "PCI_BUS_ID"
    assert variables == {"FOFOCA_GPU": "1", "FOFOCA_GPU_UUIDS": "GPU-2", "CUDA_VISIBLE_DEVICES": "0"}
    assert grants.gpu_numbers("job") == "1"


@pytest.mark.parametrize("file", ["a.json", "z.json"])
async def test_newer_spec_decides_between_a_gpu_and_its_slices(host: Host, file: str) -> None:
    whole = gpus(0, 1) | {"all": "nvidia0 nvidia1"}
    host.describe(whole)
    instances = host.describe(SLICES, file=file)
    assert amounts({}, instances) == {"gpu": 3, "gpu/mig": 2}
    grants = host.start_agent(instances)
    variables = dict((await start(grants, "job", 3)).env)
    assert (variables["CUDA_VISIBLE_DEVICES"], variables["FOFOCA_GPU"]) == ("MIG-a,MIG-b,GPU-1", "2,3,1")
    await grants.update(host.describe(whole))
    assert amounts({}, host.read()) == {"gpu": 2}
    with pytest.raises(DevicesUnavailable):
        await start(grants, "other")


def test_spec_selects_among_the_gpus_of_the_driver(host: Host) -> None:
    host.describe(gpus(1, 2))
    driver = DriverView({minor: Gpu(f"GPU-{minor}", minor, "Tesla T4") for minor in (0, 1)})
    described = describe_instances({}, read_kinds([host.root]), find=True, driver=driver)["gpu"]
    assert [(gpu.uuid, gpu.withdrawal_reason) for gpu in described] == [
        ("GPU-1", ""),
        ("GPU-2", "the driver does not list it"),
    ]


def test_gpu_listed_under_several_names_is_offered_once(host: Host) -> None:
    host.describe(gpus(0))
    assert amounts({}, host.read(f"nvidia.com/gpu=0 nvidia.com/gpu=GPU-0 {host.device('nvidia0')}")) == {"gpu": 1}


async def test_gpu_needs_unified_memory_even_if_its_spec_omits_it(host: Host) -> None:
    assert host.describe(gpus(0), common="nvidiactl") == {}
    host.device("nvidia-uvm")
    assert "nvidia-uvm" in files_of(await start(host.start_agent(host.read()), "job"))


async def test_amd_gpus_listed_by_path_get_only_the_variable_of_rocm(host: Host) -> None:
    entries = (f"{host.device(name)}+{host.device('kfd')}" for name in ("renderD128", "renderD129"))
    spec = await start(host.start_agent(host.read(" ".join(entries))), "job", 2)
    assert dict(spec.env) == {"FOFOCA_GPU": "0,1", "ROCR_VISIBLE_DEVICES": "0,1"}


async def test_gpu_task_does_not_inherit_the_submitters_selection(host: Host) -> None:
    grants = host.start_agent(host.read(f"{host.device('renderD128')}+{host.device('kfd')}"))
    env = (("CUDA_VISIBLE_DEVICES", "3"), ("HIP_VISIBLE_DEVICES", "3"), ("OTHER", "3"))
    spec = await grants.add(ContainerSpec(name="job", argv=("true",), env=env), Resources(1, 1, (("gpu", 1),)))
    assert dict(spec.env) == {"OTHER": "3", "FOFOCA_GPU": "0", "ROCR_VISIBLE_DEVICES": "0"}


@pytest.mark.parametrize(
    ("offered", "shared", "is_kept"), [(1, "fuse", False), (1, "nvidia1", True), (0, "fuse", True)]
)
def test_script_keeps_its_selection_only_for_unmanaged_gpus(
    host: Host, offered: int, shared: str, is_kept: bool
) -> None:
    grants = host.start_agent(host.describe(gpus(0)) if offered else {})
    limits = AdditionalLimits(devices=(Device(Path(host.device(shared)), "c 1:3 rw"),))
    spec = ContainerSpec(name="job", argv=("true",), env=(("CUDA_VISIBLE_DEVICES", "3"), ("A", "3")), limits=limits)
    assert grants.without_selectors(spec).env == (spec.env if is_kept else (("A", "3"),))


@pytest.mark.parametrize(
    ("shared", "uuids", "visible"),
    [
        ("nvidia0", True, "GPU-1,GPU-10"),
        ("nvidia2 renderD128", False, "0,2"),
        ("nvidia0 nvidia1", False, "1,2"),
        ("nvidia1 fuse", True, "0,1"),
    ],
)
async def test_variables_skip_gpus_that_the_operator_shares(host: Host, shared: str, uuids: bool, visible: str) -> None:
    grants = host.start_agent(host.describe(gpus(1, 10, uuids=uuids)))
    limits = AdditionalLimits(devices=tuple(Device(Path(host.device(name)), "c 1:3 rw") for name in shared.split()))
    spec = await grants.add(ContainerSpec(name="job", argv=("true",), limits=limits), Resources(1, 1, (("gpu", 2),)))
    assert dict(spec.env)["CUDA_VISIBLE_DEVICES"] == visible


@pytest.mark.parametrize(
    ("model", "expected"),
    [
        ("NVIDIA A100-SXM4-80GB", "a100"),
        ("NVIDIA H100 80GB HBM3", "h100"),
        ("Tesla T4", "t4"),
        ("NVIDIA RTX A6000", "a6000"),
        ("GeForce RTX 2080 Ti", "rtx2080ti"),
        ("Unknown", ""),
    ],
)
def test_driver_provides_uuid_index_and_default_type(host: Host, model: str, expected: str) -> None:
    host.driver = DriverView({5: Gpu("GPU-e3f8", 5, model)})
    (gpu,) = host.read(host.device("nvidia5"))["gpu"]
    assert (gpu.uuid, gpu.index, gpu.vendor, gpu.type) == ("GPU-e3f8", 0, "nvidia", expected)
    assert amounts({}, host.read(f"big:{host.device('nvidia5')}")) == {"gpu": 1, "gpu/big": 1}


@pytest.fixture
def amd(host: Host) -> Path:
    """The directory in /sys of an AMD GPU."""
    directory = host.root / "0000:c1:00.0"
    (directory / "power").mkdir(parents=True)
    attributes = {"vendor": "0x1002", "unique_id": "ab12", "product_name": "AMD Instinct MI300X"}
    for name, value in (attributes | {"mem_info_vram_total": 192 << 30, "power/runtime_status": "active"}).items():
        (directory / name).write_text(f"{value}\n")
    (host.root / "drm/renderD128").mkdir(parents=True)
    (host.root / "drm/renderD128/device").symlink_to(directory)
    return directory


async def test_amd_gpu_fails_when_its_driver_drops_it(host: Host, amd: Path) -> None:
    watch = DeviceWatch({"gpu": host.device("renderD128")}, find=False, directories=[])

    async def facts() -> tuple[object, ...]:
        await watch.start()
        (gpu,) = watch.described["gpu"]
        assert (gpu.uuid, gpu.type, gpu.memory_bytes, gpu.bus) == ("GPU-ab12", "mi300x", 192 << 30, amd.name)
        return gpu.withdrawal_reason, gpu.has_failed

    assert await facts() == await facts() == ("", False)
    (amd / "unique_id").unlink()  # It cannot be read during a reset.
    assert await facts() == ("", False)
    amd.rename(host.root / "gone")
    assert await facts() == await facts() == ("the driver does not list it", True)
    (host.root / "gone").rename(amd)
    assert await facts() == ("", False)


@pytest.mark.parametrize(
    ("status", "error", "is_offered"),
    [("active", errno.EBUSY, False), ("active", errno.EPERM, False), ("suspended", errno.EBUSY, True),
     ("active", errno.EOPNOTSUPP, True)],
)  # fmt: skip
def test_amd_gpu_is_withdrawn_during_a_reset(
    host: Host, amd: Path, monkeypatch: pytest.MonkeyPatch, status: str, error: int, is_offered: bool
) -> None:
    read_bytes = Path.read_bytes

    def refuse_sensor(path: Path) -> bytes:
        if path.name == "gpu_busy_percent":
            raise OSError(error, os.strerror(error))
        return read_bytes(path)

    (amd / "power/runtime_status").write_text(status)
    monkeypatch.setattr(Path, "read_bytes", refuse_sensor)
    assert bool(host.read(host.device("renderD128"))) == is_offered


async def start_on(grants: DeviceGrants, name: str, gpu: str, part_bytes: int = 0) -> ContainerSpec:
    return await grants.add(ContainerSpec(name=name, argv=("true",)), Resources(1, 1), ChosenGpus((gpu,), part_bytes))


async def test_only_parts_share_a_gpu_even_after_a_restart(host: Host) -> None:
    grants = host.start_agent(host.describe(gpus(0, 1)))
    await start_on(grants, "part", "GPU-1", part_bytes=5)
    await start_on(grants, "whole", "GPU-0")
    grants = host.start_agent(host.read())
    second = await start_on(grants, "second", "GPU-1", part_bytes=7)
    assert (files_of(second), dict(second.env)["FOFOCA_GPU_MEMORY_BYTES"]) == (["nvidia1"], "7")
    await grants.release("part")
    for gpu, part_bytes, reason in (
        ("GPU-0", 5, "still has it"),
        ("GPU-1", 0, "still has it"),
        ("GPU-2", 0, "offered"),
    ):
        with pytest.raises(DevicesUnavailable, match=reason):
            await start_on(grants, "refused", gpu, part_bytes)
    with pytest.raises(DevicesUnavailable):
        await start(grants, "unchosen")


@pytest.mark.parametrize("has_dmem", [False, True])
async def test_amd_gpu_is_shared_only_with_a_limit(host: Host, monkeypatch: pytest.MonkeyPatch, has_dmem: bool) -> None:
    region = "drm/0000:03:00.0/vram"
    monkeypatch.setattr(device_memory, "CAPACITY", host.root / "dmem.capacity")
    device_memory.CAPACITY.write_text(f"{region} {64 << 30}\n")
    (device,) = host.read(f"{host.device('renderD128')}+{host.device('kfd')}")["gpu"]
    devices = [replace(device, bus="0000:03:00.0")]
    grants = DeviceGrants(DevicePool(host.assignments, {"gpu": devices}), frozenset({"devices"}), has_dmem=has_dmem)
    (gpu,) = grants.offered_gpus(devices, None)
    assert gpu.is_shareable == gpu.has_memory_limit == has_dmem
    spec = await start_on(grants, "part", gpu.id, part_bytes=1 << 30)
    updated = await Limiter(LimitPolicy(), None, frozenset(), None).add(spec, Limits())
    assert updated.limits.groups.device_memory == ((region, 1 << 30),) * has_dmem


def test_amd_gpu_that_never_had_a_size_is_not_lost(host: Host) -> None:
    described = host.read(f"{host.device('renderD128')}+{host.device('kfd')}")
    assert len(usable(with_earlier_facts(described, described))["gpu"]) == 1
