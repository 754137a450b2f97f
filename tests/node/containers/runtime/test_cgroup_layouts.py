"""Tests for detecting cgroup hierarchies and for translating limits into their control files."""

import dataclasses
from pathlib import Path

import pytest

from node.host.cgroups import (
    CgroupError,
    Cgroups,
    DiskRate,
    Hierarchy,
    HugePageLimit,
    Layout,
    Limits,
    detect,
    device_memory,
)
from node.host.cgroups.control_files import CGROUP_SETTINGS, ControlWrite, diff_writes, order_memory_writes

V1 = """\
tmpfs /sys/fs/cgroup tmpfs rw 0 0
cgroup /sys/fs/cgroup/memory cgroup rw,relatime,memory 0 0
cgroup /sys/fs/cgroup/cpu,cpuacct cgroup rw,relatime,cpu,cpuacct 0 0
cgroup /sys/fs/cgroup/pids cgroup rw,relatime,pids 0 0
cgroup /sys/fs/cgroup/systemd cgroup rw,relatime,xattr,name=systemd 0 0
cgroup /run/elsewhere/memory cgroup rw,relatime,memory 0 0
"""
V1_MARGIN_BYTES = 8 * 4096
"""On v1, the payload cgroup's memory limit is this many bytes below the limit of the container's cgroup inside it."""
LIMITS = Limits(memory_bytes=(64 << 20) + 1, cpu_milli=500, cpu_limit_milli=1500, pids_max=64)


def test_v1_controllers_are_found_at_their_mount_points() -> None:
    layout = detect(V1, "4:memory:/\n3:cpu,cpuacct:/\n2:pids:/\n1:name=systemd:/init.scope\n0::/\n")
    mounts = {str(h.mount): h.controllers for h in layout.hierarchies}
    assert mounts == {
        "/sys/fs/cgroup/memory": {"memory"},
        "/sys/fs/cgroup/cpu,cpuacct": {"cpu", "cpuacct"},
        "/sys/fs/cgroup/pids": {"pids"},
        "/sys/fs/cgroup/systemd": {"name=systemd"},
    }
    assert layout.unified is None


def test_cgroups_are_created_beside_init_scope_and_not_inside_it() -> None:
    inside = detect("cgroup2 /sys/fs/cgroup cgroup2 rw 0 0\n", "0::/docker/abc/init.scope\n")
    assert [str(h.mount) for h in inside.hierarchies] == ["/sys/fs/cgroup/docker/abc"]


def changes(unified: bool, old: Limits, new: Limits) -> list[ControlWrite]:
    return [
        write for setting in CGROUP_SETTINGS for write in diff_writes(setting.v2 if unified else setting.v1, old, new)
    ]


def written(unified: bool, new: Limits, old: Limits | None = None) -> list[tuple[str, str]]:
    return [(write.file.names[0], write.text) for write in changes(unified, old or Limits(), new)]


def test_v1_limits_are_written_in_order_that_kernel_accepts() -> None:
    assert written(False, LIMITS) == [
        ("memory.limit_in_bytes", str((64 << 20) - V1_MARGIN_BYTES)),
        ("memory.memsw.limit_in_bytes", str((64 << 20) - V1_MARGIN_BYTES)),
        ("cpu.shares", "512"),
        ("cpu.cfs_period_us", "100000"),
        ("cpu.cfs_quota_us", "150000"),
        ("pids.max", "64"),
    ]


def test_v2_limits_use_v2_files_and_units() -> None:
    assert written(True, LIMITS) == [
        ("memory.max", str(64 << 20)),
        ("memory.swap.max", "0"),
        ("cpu.weight", "50"),
        ("cpu.max", "150000 100000"),
        ("pids.max", "64"),
    ]


@pytest.mark.parametrize(
    ("bus", "region"),
    [
        ("00000000:B3:00.0", "nvidia/0000:b3:00/vidmem"),
        ("0000:03:00.0", "drm/0000:03:00.0/vram"),
        ("0000:04:00.0", "drm/0000:04:00.0/vram0"),
        ("0000:03:00.1", ""),
        ("0000:05:00.0", ""),
        ("", ""),
    ],
)
def test_gpu_has_a_dmem_region_only_if_one_covers_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bus: str, region: str
) -> None:
    monkeypatch.setattr(device_memory, "CAPACITY", tmp_path / "dmem.capacity")
    assert device_memory.memory_region(bus) == ""
    drm = ("03:00.0/vram", "04:00.0/vram0", "04:00.0/stolen", "05:00.0/vram0", "05:00.0/vram1")
    names = ("nvidia/0000:b3:00/vidmem", *(f"drm/0000:{name}" for name in drm))
    device_memory.CAPACITY.write_text("".join(f"{name} 8589934592\n" for name in names))
    assert device_memory.memory_region(bus) == region


def test_gpu_memory_limit_is_written_to_the_containers_group(tmp_path: Path) -> None:
    limit = tmp_path / "fofoca/job/payload/dmem.max"
    limit.parent.mkdir(parents=True)
    limit.touch()
    cgroups = Cgroups("fofoca", Layout((Hierarchy(tmp_path, frozenset({"dmem"}), unified=True),)))
    cgroups.update("job", Limits(), Limits(device_memory=(("drm/0000:03:00.0/vram", 1 << 30),)))
    assert limit.read_text() == "drm/0000:03:00.0/vram 1073741824"


def test_container_without_limits_causes_no_cgroup_writes() -> None:
    assert written(False, Limits()) == written(True, Limits()) == []


@pytest.mark.parametrize("cpu_milli", [1, 10, 1000, 10_000_000])
def test_weights_stay_within_kernel_range(cpu_milli: int) -> None:
    ((_, shares),), ((_, weight),) = (written(unified, Limits(cpu_milli=cpu_milli)) for unified in (False, True))
    assert 2 <= int(shares) <= 262_144
    assert 1 <= int(weight) <= 10_000


ALL = Limits(
    memory_bytes=64 << 20,
    swap_bytes=32 << 20,
    memory_soft_bytes=16 << 20,
    cpu_milli=1000,
    cpu_limit_milli=500,
    cpu_weight=200,
    cpu_period_us=20_000,
    cores=(0, 1, 2, 5),
    memory_nodes=(0,),
    disk_weight=300,
    disks=(DiskRate("254:0", read_bytes=1 << 20, write_ops=50),),
    huge_pages=(HugePageLimit("2MB", (4 << 20) + 5), HugePageLimit("1GB", 0)),
)


def test_every_limit_is_written_on_cgroup_v1() -> None:
    limits = dataclasses.replace(ALL, swappiness=10, net_class=0x00010010)
    assert written(False, limits) == [
        ("memory.limit_in_bytes", str((64 << 20) - V1_MARGIN_BYTES)),
        ("memory.memsw.limit_in_bytes", str((96 << 20) - V1_MARGIN_BYTES)),
        ("memory.soft_limit_in_bytes", str(16 << 20)),
        ("memory.swappiness", "10"),
        ("cpu.shares", "2048"),
        ("cpu.cfs_period_us", "20000"),
        ("cpu.cfs_quota_us", "10000"),
        ("cpuset.cpus", "0,1,2,5"),
        ("cpuset.mems", "0"),
        ("blkio.throttle.read_bps_device", "254:0 1048576"),
        ("blkio.throttle.write_iops_device", "254:0 50"),
        ("blkio.bfq.weight", "300"),
        ("hugetlb.2MB.rsvd.limit_in_bytes", str(4 << 20)),
        ("hugetlb.1GB.rsvd.limit_in_bytes", "0"),
        ("net_cls.classid", "65552"),
    ]


def test_every_limit_is_written_on_cgroup_v2() -> None:
    limits = dataclasses.replace(ALL, memory_high_bytes=48 << 20, oom_group=True)
    assert written(True, limits) == [
        ("memory.max", str(64 << 20)),
        ("memory.swap.max", str(32 << 20)),
        ("memory.low", str(16 << 20)),
        ("memory.high", str(48 << 20)),
        ("memory.oom.group", "1"),
        ("cpu.weight", "200"),
        ("cpu.max", "10000 20000"),
        ("cpuset.cpus", "0,1,2,5"),
        ("cpuset.mems", "0"),
        ("io.max", "254:0 rbps=1048576 wbps=max riops=max wiops=50"),
        ("io.bfq.weight", "300"),
        ("hugetlb.2MB.rsvd.max", str(4 << 20)),
        ("hugetlb.1GB.rsvd.max", "0"),
    ]


@pytest.mark.parametrize("unified", [False, True])
def test_removed_limit_is_reset(unified: bool) -> None:
    applied = written(unified, ALL)
    freed = written(unified, Limits(), ALL)
    assert [file for file, _ in freed] == [file for file, _ in applied]
    assert not set(freed) & set(applied)


@pytest.mark.parametrize("unified", [False, True])
def test_unchanged_limit_is_not_rewritten(unified: bool) -> None:
    assert written(unified, ALL, ALL) == []
    (only,) = written(unified, dataclasses.replace(ALL, pids_max=9), ALL)
    assert only == ("pids.max", "9")


def test_v1_memsw_limit_grows_before_memory_limit_and_shrinks_after_it() -> None:
    small = Limits(memory_bytes=1 << 20)
    large = Limits(memory_bytes=1 << 30)
    growing = order_memory_writes(changes(False, small, large), memsw_bytes=1 << 20)
    shrinking = order_memory_writes(changes(False, large, small), memsw_bytes=1 << 30)
    assert [write.file.names[0] for write in growing] == ["memory.memsw.limit_in_bytes", "memory.limit_in_bytes"]
    assert [write.file.names[0] for write in shrinking] == ["memory.limit_in_bytes", "memory.memsw.limit_in_bytes"]


@pytest.mark.parametrize(
    ("file", "content", "holds"),
    [
        ("cpuset.cpus", "0-2,5\n", True),
        ("cpuset.cpus", "0-2\n", False),
        ("io.max", "8:0 rbps=9 wbps=max riops=max wiops=max\n254:0 rbps=1048576 wbps=max riops=max wiops=50\n", True),
        ("io.max", "254:0 rbps=2097152 wbps=max riops=max wiops=50\n", False),
        ("io.max", "", False),
        ("io.bfq.weight", "default 300\n", True),
        ("memory.max", "max\n", False),
    ],
)
def test_control_file_is_compared_in_kernel_format(file: str, content: str, holds: bool) -> None:
    write = next(write for write in changes(True, Limits(), ALL) if write.file.names[0] == file)
    assert write.is_applied(content) is holds


def fake_v2(top: Path, controllers: str = "cpu memory pids") -> Layout:
    """Make a directory resemble a cgroup v2 file system, and return its layout."""
    (top / "cgroup.subtree_control").write_text(controllers)
    return Layout((Hierarchy(top, frozenset(controllers.split()), unified=True),))


def test_missing_controller_is_named_in_error(tmp_path: Path) -> None:
    groups = Cgroups("fofoca", fake_v2(tmp_path, "cpu memory"))
    with pytest.raises(CgroupError, match="no pids controller"):
        groups.create("a", Limits(pids_max=5))
    with pytest.raises(CgroupError, match=r"memory\.swappiness .* no memory controller"):
        groups.create("a", Limits(swappiness=5))


def test_value_that_does_not_read_back_is_an_error(tmp_path: Path) -> None:
    layout = fake_v2(tmp_path)
    payload = tmp_path / "fofoca" / "a" / "payload"
    payload.mkdir(parents=True)
    (payload.parent / "cgroup.subtree_control").write_text("cpu memory pids")
    (payload / "pids.max").symlink_to("/dev/null")
    with pytest.raises(CgroupError, match=r"pids\.max is  after writing 5"):
        Cgroups("fofoca", layout).update("a", Limits(), Limits(pids_max=5))


def test_weight_is_set_on_container_cgroup_and_limits_on_payload(tmp_path: Path) -> None:
    payload = tmp_path / "fofoca" / "a" / "payload"
    payload.mkdir(parents=True)
    for file in (payload.parent / "cpu.weight", payload / "cpu.max"):
        file.touch()
    Cgroups("fofoca", fake_v2(tmp_path)).update("a", Limits(), Limits(cpu_milli=250, cpu_limit_milli=500))
    assert (payload.parent / "cpu.weight").read_text() == "25"
    assert (payload / "cpu.max").read_text() == "50000 100000"


def test_partially_failed_update_is_rolled_back(tmp_path: Path) -> None:
    payload = tmp_path / "fofoca" / "a" / "payload"
    payload.mkdir(parents=True)
    (payload / "memory.max").write_text(str(1 << 20))
    (payload / "memory.swap.max").write_text("0")
    (payload / "pids.max").symlink_to("/dev/null")
    old = Limits(memory_bytes=1 << 20, pids_max=5)
    new = Limits(memory_bytes=2 << 20, pids_max=6)
    with pytest.raises(CgroupError, match=r"pids\.max"):
        Cgroups("fofoca", fake_v2(tmp_path)).update("a", old, new)
    assert (payload / "memory.max").read_text() == str(1 << 20)


@pytest.mark.parametrize("reclaim_file", ["memory.reclaim", "memory.high"])
def test_v2_memory_limit_below_usage_is_rejected_instead_of_causing_oom_kill(tmp_path: Path, reclaim_file: str) -> None:
    payload = tmp_path / "fofoca" / "a" / "payload"
    payload.mkdir(parents=True)
    (payload / reclaim_file).write_text("max")
    for name, content in {"memory.max": 8 << 20, "memory.swap.max": 0, "memory.current": 5 << 20}.items():
        (payload / name).write_text(str(content))
    groups = Cgroups("fofoca", fake_v2(tmp_path))
    with pytest.raises(CgroupError, match="5242880 bytes are in use"):
        groups.update("a", Limits(memory_bytes=8 << 20), Limits(memory_bytes=4 << 20))
    assert (payload / "memory.max").read_text() == str(8 << 20)


def test_v1_cpuset_stays_within_parent_cpuset_at_every_step(tmp_path: Path) -> None:
    mount = tmp_path / "cpuset"
    payload = mount / "fofoca" / "a" / "payload"
    (payload / "lxc").mkdir(parents=True)
    for group, cores in ((payload.parent, "0-7"), (payload, "0-3"), (payload / "lxc", "0-3")):
        (group / "cpuset.cpus").write_text(cores)
    groups = Cgroups("fofoca", Layout((Hierarchy(mount, frozenset({"cpuset"}), unified=False),)))
    groups.update("a", Limits(cores=(0, 1, 2, 3)), Limits(cores=(4, 5)))
    assert [(payload / "cpuset.cpus").read_text(), (payload / "lxc/cpuset.cpus").read_text()] == ["4,5", "4,5"]
    groups.update("a", Limits(cores=(4, 5)), Limits())
    assert [(payload / "cpuset.cpus").read_text(), (payload / "lxc/cpuset.cpus").read_text()] == ["0-7", "0-7"]


def test_v2_cpuset_is_never_emptied_because_processes_may_be_inside(tmp_path: Path) -> None:
    payload = tmp_path / "fofoca" / "a" / "payload"
    payload.mkdir(parents=True)
    (payload.parent / "cpuset.cpus.effective").write_text("0-7\n")
    (payload / "cpuset.cpus").write_text("4-5")
    Cgroups("fofoca", fake_v2(tmp_path, "cpuset")).update("a", Limits(cores=(4, 5)), Limits())
    assert (payload / "cpuset.cpus").read_text() == "0-7"


def test_v1_throttles_are_also_written_to_child_cgroups(tmp_path: Path) -> None:
    payload = tmp_path / "blkio" / "fofoca" / "a" / "payload"
    (payload / "lxc").mkdir(parents=True)
    name = "blkio.throttle.read_bps_device"
    for group in (payload, payload / "lxc"):
        (group / name).write_text("")
    groups = Cgroups("fofoca", Layout((Hierarchy(tmp_path / "blkio", frozenset({"blkio"}), unified=False),)))
    limits = Limits(disks=(DiskRate("8:0", read_bytes=5),))
    assert groups.inner_writes("a", limits) == [(False, name, "8:0 5")]
    assert groups.find_mismatch("a", limits) is not None
    groups.update("a", Limits(), limits)
    assert (payload / "lxc" / name).read_text() == "8:0 5"
    assert groups.find_mismatch("a", limits) is None


def test_inner_cgroup_shows_requested_limits_and_v1_quota_can_change(
    tmp_path: Path,
) -> None:
    names = ("memory.limit_in_bytes", "cpu.cfs_period_us", "cpu.cfs_quota_us", "pids.max")
    payload = tmp_path / "fofoca" / "a" / "payload"
    for group in (payload, payload / "lxc"):
        group.mkdir(parents=True)
        for name in names:
            (group / name).write_text("-1")
    (payload.parent / "cpu.shares").touch()
    groups = Cgroups(
        "fofoca", Layout((Hierarchy(tmp_path, frozenset({"memory", "cpu", "cpuacct", "pids"}), unified=False),))
    )
    inside = dict(zip(names, (str(64 << 20), "100000", "150000", "64"), strict=True))
    assert groups.inner_writes("a", LIMITS) == [(False, name, value) for name, value in inside.items()]
    for limits in (LIMITS, dataclasses.replace(LIMITS, cpu_limit_milli=15_000, cpu_period_us=10_000), LIMITS):
        groups.update("a", Limits(), limits)
        assert (payload / "lxc/cpu.cfs_quota_us").read_text() == "150000"
        assert (payload / "lxc/cpu.cfs_period_us").read_text() == str(limits.cpu_period_us)
    assert {name: (payload / "lxc" / name).read_text() for name in names} == inside
    assert (payload / names[0]).read_text() == str((64 << 20) - V1_MARGIN_BYTES)
    visible = [(f"{tmp_path}/fofoca/a/payload/lxc", name) for name in ("memory", "cpu", "cpuacct", "pids")]
    assert groups.container_mounts("a", "lxc") == visible
    assert Cgroups("fofoca", fake_v2(tmp_path)).container_mounts("a", "lxc") == [(f"{payload}/lxc", "")]


def test_v2_ancestors_get_sum_of_children_soft_limits(tmp_path: Path) -> None:
    """The kernel protects a cgroup's memory only up to the protection of each of its ancestors (see cgroup-v2.rst)."""
    for name in ("a", "b"):
        (tmp_path / "fofoca/n1" / name / "payload").mkdir(parents=True)
    for directory in (tmp_path, *tmp_path.rglob("*")):
        if directory.is_dir():
            (directory / "memory.low").write_text("0")
    groups = Cgroups("fofoca/n1", fake_v2(tmp_path, "memory"))

    def low(*groups: str) -> list[str]:
        return [(tmp_path / group / "memory.low").read_text() for group in groups]

    groups.update("a", Limits(), Limits(memory_soft_bytes=8192))
    groups.update("b", Limits(), Limits(memory_soft_bytes=4096))
    assert low("fofoca/n1/a/payload", "fofoca/n1/a", "fofoca/n1/b") == ["8192", "8192", "4096"]
    assert low("fofoca/n1", "fofoca", ".") == ["12288", "12288", "0"]
    groups.update("a", Limits(memory_soft_bytes=8192), Limits())
    assert low("fofoca/n1/a", "fofoca/n1", "fofoca") == ["0", "4096", "4096"]


def test_supported_cgroup_settings_are_detected_from_control_files(tmp_path: Path) -> None:
    root = tmp_path / "fofoca"
    root.mkdir()
    for name in ("memory.max", "memory.swap.max", "memory.oom.group", "hugetlb.2MB.rsvd.max", "io.max"):
        (root / name).touch()
    groups = Cgroups("fofoca", fake_v2(tmp_path, "memory hugetlb"))
    assert groups.supported_settings() == {"memory", "swap", "oom-group", "hugetlb-2MB"}


def test_shared_cgroups_are_not_listed_as_containers(tmp_path: Path) -> None:
    for name in ("_pivot", "_supervisors", "1.1.1"):
        (tmp_path / "fofoca" / name).mkdir(parents=True)
    assert Cgroups("fofoca", fake_v2(tmp_path)).names() == {"1.1.1"}


def test_v2_counters_are_read_from_v2_files(tmp_path: Path) -> None:
    payload = tmp_path / "fofoca" / "a" / "payload"
    payload.mkdir(parents=True)
    for name, content in {
        "memory.current": "4096\n",
        "cpu.stat": "usage_usec 1500\nuser_usec 900\nsystem_usec 600\n",
        "pids.current": "3\n",
    }.items():
        (payload / name).write_text(content)
    stat = "file 3000\nshmem 1000\ninactive_file 1500\nactive_file 500\nslab_reclaimable 96\n"
    (tmp_path / "fofoca/a/payload/memory.stat").write_text(stat)
    counters = Cgroups("fofoca", fake_v2(tmp_path)).counters
    assert counters.memory("a/payload") == (2000, 0)
    assert (counters.cpu_ns("a/payload"), counters.pids("a/payload")) == (1_500_000, 3)
    assert counters.waited_ns("a/payload") is None


def test_starting_container_has_no_counters_yet_and_correct_ones_later(tmp_path: Path) -> None:
    mounts = {"memory": tmp_path / "memory", "cpu": tmp_path / "cpu", "cpuacct": tmp_path / "cpuacct"}
    groups = Cgroups("fofoca", Layout(tuple(Hierarchy(p, frozenset({n}), unified=False) for n, p in mounts.items())))
    contents = {"memory": ("memory.usage_in_bytes", "1"), "cpu": ("cpu.stat", "nr_periods 0"), "cpuacct": ("", "")}
    for name in ("memory", "cpu"):
        (mounts[name] / "fofoca/a/payload").mkdir(parents=True)
        (mounts[name] / "fofoca/a/payload" / contents[name][0]).write_text(contents[name][1])
    with pytest.raises(FileNotFoundError):
        groups.counters.cpu_ns("a/payload")
    (mounts["cpuacct"] / "fofoca/a/payload").mkdir(parents=True)
    (mounts["cpuacct"] / "fofoca/a/payload/cpuacct.usage").write_text("77")
    assert groups.counters.cpu_ns("a/payload") == 77


@pytest.mark.parametrize("kept", [True, False])
def test_limit_ignored_by_kernel_is_not_advertised(kept: bool, tmp_path: Path) -> None:
    """Newer kernels still have the v1 soft limit file and accept any value, but ignore it."""
    (tmp_path / "fofoca").mkdir()
    file = tmp_path / "fofoca" / "memory.soft_limit_in_bytes"
    if kept:
        file.touch()
    else:
        file.symlink_to("/dev/null")
    groups = Cgroups("fofoca", Layout((Hierarchy(tmp_path, frozenset({"memory"}), unified=False),)))
    assert ("soft" in groups.supported_settings()) == kept
