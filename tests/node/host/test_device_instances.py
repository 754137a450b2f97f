"""Tests for device resources: the operator's syntax, vendors' CDI specifications, and the assignment of devices to
tasks.
"""

import json
from pathlib import Path

import pytest
import trio

from node.base.errors import InvalidConfig
from node.config.resources import ResourcesSection
from node.host.cgroups.devices import merge_rules
from node.host.device_watch import DeviceWatch
from node.host.devices.cdi import Device, read_kinds
from node.host.devices.device_check import check_devices
from node.host.devices.device_instances import Instances, amounts, describe_instances, rules, usable
from node.host.devices.device_pool import DevicePool
from node.host.errors import HostError

# The output of `nvidia-ctk cdi generate`, modified to use device nodes that exist on every host.
NVIDIA = """---
cdiVersion: 0.5.0
kind: nvidia.com/gpu
devices:
    - name: "0"
      containerEdits: {{deviceNodes: [{{path: /dev/zero}}]}}
    - name: GPU-4cf8db2d-06c0-7d70-1a51-e59b25b2c16c
      containerEdits: {{deviceNodes: [{{path: /dev/zero}}]}}
    - name: "1"
      containerEdits: {{deviceNodes: [{{path: /dev/full}}]}}
    - name: all
      containerEdits: {{deviceNodes: [{{path: /dev/zero}}, {{path: /dev/full}}]}}
containerEdits:
    env: [NVIDIA_VISIBLE_DEVICES=void]
    deviceNodes: [{{path: /dev/nvidiactl, hostPath: /dev/null, permissions: rwm}}]
    hooks: [{{hookName: createContainer, path: /usr/bin/nvidia-cdi-hook, args: [nvidia-cdi-hook, update-ldcache]}}]
    mounts:
        - {{hostPath: {lib}/libcuda.so.535.1, containerPath: /usr/lib/libcuda.so.535.1, options: [ro, nosuid, bind]}}
        - {{hostPath: /nowhere/nvidia.socket, containerPath: /run/nvidia.socket}}
"""


@pytest.fixture
def described(tmp_path: Path) -> Path:
    """A directory of CDI specifications."""
    lib = tmp_path / "lib"
    directory = tmp_path / "cdi"
    lib.mkdir()
    directory.mkdir()
    (lib / "libcuda.so.535.1").touch()
    (lib / "libcuda.so.1").symlink_to("libcuda.so.535.1")
    (lib / "libcudart.so.12").touch()
    (directory / "nvidia.yaml").write_text(NVIDIA.format(lib=lib))
    return directory


def test_all_cdi_specs_are_loaded_regardless_of_count(tmp_path: Path) -> None:
    names = {f"example.com/c{number}" for number in range(100)}
    for number, name in enumerate(names):
        (tmp_path / f"{number}.json").write_text(json.dumps({"kind": name, "devices": []}))
    assert set(read_kinds([tmp_path])) == names


def test_each_individual_device_is_found_once(described: Path) -> None:
    kind = read_kinds([described])["nvidia.com/gpu"]
    assert kind.individual_devices() == ["0", "1"]
    whole = kind.edits_of("1")
    assert whole.devices == (
        Device(Path("/dev/null"), "c 1:3 rwm", "/dev/nvidiactl", open=True),
        Device(Path("/dev/full"), "c 1:7 rw", "/dev/full", open=True),
    )
    assert whole.env == (("NVIDIA_VISIBLE_DEVICES", "void"),)


def test_libraries_are_also_mounted_under_their_link_names(described: Path) -> None:
    files = read_kinds([described])["nvidia.com/gpu"].edits_of("1").files
    assert [file.target for file in files] == ["/usr/lib/libcuda.so.535.1", "/usr/lib/libcuda.so.1"]


def test_outdated_spec_that_another_overrides_has_no_effect(described: Path, tmp_path: Path) -> None:
    (tmp_path / "nvidia.yaml").write_text(NVIDIA.format(lib="/removed/driver"))
    gpus = usable(describe_instances({}, read_kinds([tmp_path, described]), find=True))["gpu"]
    assert [gpu.edits.missing for gpu in gpus] == [(), ()]


def test_malformed_cdi_spec_is_skipped(described: Path) -> None:
    for name, text in (
        ("a.json", "{"),
        ("b.json", '{"kind": "x"}'),
        ("c.yaml", "- 1"),
        ("d.yaml", "a: {"),
        ("e.txt", ""),
    ):
        (described / name).write_text(text)
    assert list(read_kinds([described, described / "missing"])) == ["nvidia.com/gpu"]


def test_gpus_are_discovered_unless_configured_explicitly(described: Path) -> None:
    kinds = read_kinds([described])
    assert amounts({}, usable(describe_instances({}, kinds, find=True))) == {"gpu": 2}
    assert amounts({}, usable(describe_instances({}, kinds, find=False))) == {}
    assert amounts({"gpu": "0"}, usable(describe_instances({"gpu": "0"}, kinds, find=True))) == {}
    named = {
        "gpu": "a100:nvidia.com/gpu=0 t4:nvidia.com/gpu=1 nvidia.com/gpu=7",
        "fpga": "/dev/null+/dev/zero",
        "x": "3",
    }
    instances = usable(describe_instances(named, kinds, find=True))
    assert amounts(named, instances) == {"gpu": 2, "gpu/a100": 1, "gpu/t4": 1, "fpga": 1, "x": 3}
    assert rules(instances) == ["c 1:3 rw", "c 1:3 rwm", "c 1:5 rw", "c 1:7 rw"]


@pytest.mark.parametrize(
    ("listed", "missing", "offered"),
    [("/dev/full", "/dev/nvidia7", ["0"]), ("/dev/null", "/dev/no-uvm", []), ("535.1,", "1.2,", [])],
)
def test_gpu_with_missing_file_is_withdrawn_with_reason(
    described: Path, listed: str, missing: str, offered: list[str]
) -> None:
    spec = described / "nvidia.yaml"
    spec.write_text(spec.read_text().replace(listed, missing))
    gpus = usable(describe_instances({}, read_kinds([described]), find=True)).get("gpu", [])
    assert [gpu.source.partition("=")[2] for gpu in gpus] == offered
    findings = list(check_devices({}, find=True, directories=[described], root=described))
    assert len(findings) == 2 - len(offered)
    assert all(finding.found.endswith(missing.rstrip(",")) for finding in findings)


async def test_gpu_that_is_withdrawn_at_startup_is_withheld_from_jobs(described: Path) -> None:
    (described.with_name("lib") / "libcuda.so.535.1").unlink()
    watch = DeviceWatch({}, find=True, directories=[described])
    await watch.start()
    assert watch.instances == {}
    assert "c 1:7" in watch.assignable


@pytest.mark.parametrize(
    ("files", "listed", "unlisted"),
    [
        ("dri/card0 nvidiactl", "0", []),
        ("dri/card0 dri/renderD128", "0", ["/dev/dri/renderD128"]),
        ("nvidia0 nvidia1 dri/renderD128", "/dev/nvidia1", ["/dev/nvidia0"]),
    ],
)
def test_node_check_reports_unlisted_gpus(tmp_path: Path, files: str, listed: str, unlisted: list[str]) -> None:
    (tmp_path / "dev/dri").mkdir(parents=True)
    for name in files.split():
        (tmp_path / "dev" / name).touch()
    findings = check_devices({"gpu": listed}, find=False, directories=[], root=tmp_path)
    assert [finding.found for finding in findings if finding.name == "unlisted GPUs"] == unlisted


def test_gpu_configured_by_path_gets_its_driver(described: Path) -> None:
    kinds = read_kinds([described])
    (gpu,) = usable(describe_instances({"gpu": "a100:/dev/full"}, kinds, find=True))["gpu"]
    assert (gpu.type, gpu.edits) == ("a100", kinds["nvidia.com/gpu"].edits_of("1"))


def test_gpu_configured_by_path_gets_no_other_gpu(tmp_path: Path) -> None:
    together = {"name": "all", "containerEdits": {"deviceNodes": [{"path": "/dev/zero"}, {"path": "/dev/full"}]}}
    (tmp_path / "all.json").write_text(json.dumps({"kind": "nvidia.com/gpu", "devices": [together]}))
    assert rules(usable(describe_instances({"gpu": "/dev/full"}, read_kinds([tmp_path]), find=True))) == ["c 1:7 rw"]


def test_gpu_described_by_several_cdi_files_is_listed_once(described: Path) -> None:
    again = {
        "management.nvidia.com/gpu": {"all": ["/dev/zero", "/dev/full"]},
        "k8s.device-plugin.nvidia.com/gpu": {"GPU-1": ["/dev/zero"], "GPU-2": ["/dev/full"]},
        "amd.com/gpu": {"0": ["/dev/random"]},
    }
    for kind, devices in again.items():
        listed = [
            {
                "name": name,
                "containerEdits": {"deviceNodes": [{"path": f"/else{path}", "hostPath": path} for path in paths]},
            }
            for name, paths in devices.items()
        ]
        text = json.dumps({"cdiVersion": "0.5.0", "kind": kind, "devices": listed})
        (described / f"{kind.replace('/', '-')}.json").write_text(text)
    gpus = usable(describe_instances({}, read_kinds([described]), find=True))["gpu"]
    assert [gpu.source for gpu in gpus] == ["amd.com/gpu=0", "nvidia.com/gpu=0", "nvidia.com/gpu=1"]


def test_devices_can_be_configured_as_lists_or_strings() -> None:
    read = ResourcesSection.read(
        {"extra": {"gpu": ["a100:/dev/nvidia0", "/dev/nvidia1"], "x": "3", "y": "nvidia.com/gpu"}}
    )
    assert read.extra == {"gpu": "a100:/dev/nvidia0 /dev/nvidia1", "x": "3", "y": "nvidia.com/gpu"}
    for wrong in (["/etc/passwd"], "three", ["/dev/a b"], [3], []):
        with pytest.raises(InvalidConfig, match=r"resources\.extra\.gpu"):
            ResourcesSection.read({"extra": {"gpu": wrong}})


def make_pool(path: Path) -> DevicePool:
    extra = {"gpu": "a100:/dev/null a100:/dev/zero t4:/dev/full /dev/random"}
    return DevicePool(path / "devices.json", usable(describe_instances(extra, {}, find=False)))


def test_devices_are_released_even_if_state_cannot_be_written(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    device_pool = make_pool(tmp_path / "data")
    device_pool.acquire("a", {"gpu": 2})
    (tmp_path / "data").rename(tmp_path / "away")
    device_pool.release("a")
    assert not device_pool.holders()


def test_device_has_one_holder_until_released(tmp_path: Path) -> None:
    device_pool = make_pool(tmp_path)
    one, two = (device_pool.acquire(name, {"gpu": 2})["gpu"] for name in "ab")
    assert {device.source for device in (*one, *two)} == {"/dev/null", "/dev/zero", "/dev/full", "/dev/random"}
    with pytest.raises(HostError, match="Cannot assign 1 of resource gpu"):
        device_pool.acquire("c", {"gpu": 1})
    again = make_pool(tmp_path)  # after an agent restart
    assert again.acquire("a", {"gpu": 2})["gpu"] == one
    again.release("a")
    again.release("a")
    assert again.acquire("c", {"gpu": 2})["gpu"] == one


def test_gpu_request_gets_its_type_and_untyped_request_avoids_rare_types(tmp_path: Path) -> None:
    device_pool = make_pool(tmp_path)
    assert [gpu.type for gpu in device_pool.acquire("a", {"gpu": 1})["gpu"]] == ["a100"]
    assert "t4" in [gpu.type for gpu in device_pool.acquire("b", {"gpu": 2, "gpu/t4": 1})["gpu"]]
    with pytest.raises(HostError, match="gpu/t4"):
        device_pool.acquire("c", {"gpu": 1, "gpu/t4": 1})


def test_cgroup_rules_for_the_same_device_are_merged() -> None:
    """The kernel merges the rules of one device, and the cgroup is later compared with the rules that were written."""
    assert merge_rules(["c 1:7 rwm", "c 1:7 rw", "c 10:229 mr"]) == {"c 1:7 rwm", "c 10:229 rm"}


def test_cdi_symlink_hook_is_emulated_and_other_hooks_are_reported(
    described: Path, caplog: pytest.LogCaptureFixture
) -> None:
    links = [
        "--link", "libcuda.so::/usr/lib/libchained.so",
        "--link=libcuda.so.1::/usr/lib/libcuda.so",
        "--link", "../libcuda.so.535.1::/usr/lib/gbm/backend.so",
        "--link", "libcuda.so.535.1::/usr/lib/libcuda.so.1",
        "--link", "loop::/usr/lib/loop",
    ]  # fmt: skip
    hooks = [
        {"path": "/usr/bin/nvidia-ctk", "args": ["nvidia-ctk", "hook", "create-symlinks", *links]},
        {"path": "/usr/bin/nvidia-cdi-hook", "args": ["nvidia-cdi-hook", "enable-cuda-compat"]},
    ]
    spec = described / "nvidia.yaml"
    spec.write_text(spec.read_text().replace("hooks: [", f"hooks: [{json.dumps(hooks)[1:-1]}, "))
    files = read_kinds([described])["nvidia.com/gpu"].edits_of("1").files
    names = ["libcuda.so.535.1", "libcuda.so.1", "libchained.so", "libcuda.so", "gbm/backend.so"]
    assert [file.target for file in files] == [f"/usr/lib/{name}" for name in names]
    assert {file.path.name for file in files} == {"libcuda.so.535.1"}
    logged = str([vars(record) for record in caplog.records])
    for reported in ("enable-cuda-compat is not run", "/usr/lib/loop does not lead", "nvidia.socket does not exist"):
        assert reported in logged
    assert "update-ldcache" not in logged


async def test_cdi_files_added_or_changed_after_startup_are_loaded(
    described: Path, autojump_clock: object, nursery: trio.Nursery
) -> None:
    late = described.with_name("late")
    watch = DeviceWatch({}, find=True, directories=[late])
    await watch.start()
    assert watch.instances == {}
    send, changes = trio.open_memory_channel[Instances](0)

    async def apply(devices: Instances, _xids: object) -> None:
        if devices != watch.described:
            await send.send(usable(devices))

    nursery.start_soon(watch.run, apply, lambda _: False)
    described.rename(late)
    assert amounts({}, await changes.receive()) == {"gpu": 2}

    library = late.with_name("lib") / "libcuda.so.535.1"
    library.rename(library.with_name("libcuda.so.550.2"))
    assert await changes.receive() == {}
    library.touch()
    assert amounts({}, await changes.receive()) == {"gpu": 2}
    library.unlink()
    assert await changes.receive() == {}
    spec = late / "nvidia.yaml"
    spec.write_text(spec.read_text().replace("535.1", "550.2"))
    assert [file.target for file in (await changes.receive())["gpu"][0].edits.files] == ["/usr/lib/libcuda.so.550.2"]
    spec.unlink()
    assert await changes.receive() == {}
    assert "c 1:7" in watch.assignable, "a running job may still hold it"


@pytest.mark.parametrize(
    ("name", "count"), [("libnvidia-egl-wayland.so.1", 1), ("libGLX_nvidia.so.5", 1), ("libnvidia-ml.so.5", 0)]
)
def test_only_compute_libraries_are_required(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str, count: int
) -> None:
    path = str(tmp_path / name)
    edits = {"mounts": [{"hostPath": path, "containerPath": path}], "deviceCgroupRules": ["c 1:3 r"]}
    spec = {"kind": "nvidia.com/gpu.coherent", "devices": [{"name": "0", "containerEdits": edits}]}
    (tmp_path / "spec.json").write_text(json.dumps(spec))
    described = describe_instances({"gpu": "nvidia.com/gpu.coherent=0"}, read_kinds([tmp_path]), find=False)
    assert len(usable(described).get("gpu", ())) == count
    assert described["gpu"][0].edits.omitted == (path,), "its return must cause a reload"
    assert "deviceCgroupRules is not supported" in str([vars(record) for record in caplog.records])


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_cdi_file_may_have_a_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "fpga.json").write_text('{"kind": "example.com/fpga", "devices": [{"name": "0"}]}', encoding)
    assert list(read_kinds([tmp_path])["example.com/fpga"].devices) == ["0"]


async def test_check_does_not_wait_on_a_node_without_devices(autojump_clock: object) -> None:
    async def apply(*_: object) -> None: ...

    watch = DeviceWatch({"gpu": "2"}, find=False)
    await watch.run(apply, lambda _: True)
    with trio.fail_after(1):
        await watch.check()
