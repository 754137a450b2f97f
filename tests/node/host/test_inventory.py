"""Tests for a host's resource inventory: measurement, cgroup limits, configured overrides and usage sampling."""

import statistics
import time
from pathlib import Path

import psutil
import pytest

from node.host.agent_limits import AgentLimits, read_agent_limits
from node.host.errors import HostError
from node.host.inventory import (
    UsageSampler,
    read_pressure,
    swap_bytes,
    take_inventory,
)
from scheduler.model.resources import Resources

GIB = 2**30
NO_LIMITS = AgentLimits(None, None, "v2")
RESERVE = Resources(0, 2**28)


def test_allocatable_is_host_capacity_minus_reserve() -> None:
    inventory = take_inventory(Resources(), Resources(100, 2**28), {}, "lxc", NO_LIMITS)
    assert inventory.capacity.memory_bytes == psutil.virtual_memory().total
    assert inventory.capacity.cpu_milli % 1000 == 0
    assert inventory.capacity - inventory.allocatable == Resources(100, 2**28)


def test_settings_override_measurement() -> None:
    whole = Resources(64_000, 999 * GIB)
    assert take_inventory(whole, Resources(), {}, "lxc", AgentLimits(GIB, 500, "v2")).allocatable == whole


def test_agent_offers_no_more_than_its_cgroup_limits() -> None:
    inventory = take_inventory(Resources(), RESERVE, {}, "process", AgentLimits(GIB, 500, "v2"))
    assert inventory.capacity == Resources(500, GIB)


def test_reserve_that_consumes_all_capacity_is_rejected() -> None:
    with pytest.raises(HostError, match=r"memory reserve \(256M\) leaves nothing .* \(128M\)"):
        take_inventory(Resources(), RESERVE, {}, "lxc", AgentLimits(2**27, None, "v2"))


def test_labels_describe_arch_cgroup_kernel_and_runtime() -> None:
    labels = dict(take_inventory(Resources(), RESERVE, {}, "lxc", NO_LIMITS).labels)
    assert set(labels) == {"arch", "cgroup", "kernel", "runtime"}
    assert (labels["cgroup"], labels["runtime"]) == ("v2", "lxc")


class FakeHost:
    """A fake /proc and fake cgroup mounts in a directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.mounts: list[str] = []
        self.groups = ["0::/"]
        (directory / "proc/self").mkdir(parents=True)

    def mount(self, point: str, options: str, root: str = "/", kind: str = "cgroup") -> None:
        self.mounts.append(f"31 23 0:28 {root} {point} rw,relatime shared:9 - {kind} {kind} {options}")

    def write(self, path: str, text: str) -> None:
        target = self.directory / path.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text + "\n")

    def agent_limits(self) -> AgentLimits:
        self.write("proc/self/mountinfo", "\n".join(["22 1 8:1 / / rw - ext4 /dev/sda rw", *self.mounts]))
        self.write("proc/self/cgroup", "\n".join(self.groups))
        return read_agent_limits(self.directory / "proc", self.directory)


@pytest.fixture
def host(tmp_path: Path) -> FakeHost:
    return FakeHost(tmp_path)


def test_cgroup_v2_uses_tightest_limit_among_ancestors(host: FakeHost) -> None:
    host.mount("/sys/fs/cgroup", "rw,nsdelegate", kind="cgroup2")
    host.groups = ["0::/system.slice/fofoca.service"]
    host.write("/sys/fs/cgroup/system.slice/memory.max", str(2 * GIB))
    host.write("/sys/fs/cgroup/system.slice/cpu.max", "max 100000")
    host.write("/sys/fs/cgroup/system.slice/fofoca.service/memory.max", str(4 * GIB))
    host.write("/sys/fs/cgroup/system.slice/fofoca.service/cpu.max", "150000 100000")
    assert host.agent_limits() == AgentLimits(2 * GIB, 1500, "v2")


def test_cgroup_v1_reads_each_controller_and_ignores_unlimited_values(host: FakeHost) -> None:
    host.mount("/sys/fs/cgroup/memory", "rw,memory")
    host.mount("/sys/fs/cgroup/cpu,cpuacct", "rw,cpu,cpuacct")
    host.groups = ["4:memory:/agent", "2:cpu,cpuacct:/agent"]
    host.write("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712")
    host.write("/sys/fs/cgroup/memory/agent/memory.limit_in_bytes", str(GIB))
    host.write("/sys/fs/cgroup/cpu,cpuacct/agent/cpu.cfs_quota_us", "-1")
    host.write("/sys/fs/cgroup/cpu,cpuacct/agent/cpu.cfs_period_us", "100000")
    assert host.agent_limits() == AgentLimits(GIB, None, "v1")
    host.write("/sys/fs/cgroup/cpu,cpuacct/agent/cpu.cfs_quota_us", "25000")
    assert host.agent_limits() == AgentLimits(GIB, 250, "v1")


def test_mount_root_is_stripped_from_cgroup_path_inside_container(host: FakeHost) -> None:
    host.mount("/sys/fs/cgroup/memory", "rw,memory", root="/docker/abc")
    host.groups = ["4:memory:/docker/abc"]
    host.write("/sys/fs/cgroup/memory/memory.limit_in_bytes", str(GIB))
    assert host.agent_limits().memory_bytes == GIB


@pytest.mark.parametrize(
    ("mounts", "layout"),
    [
        ([], "none"),
        ([("/sys/fs/cgroup/systemd", "rw,name=systemd", "cgroup"), ("/c", "rw", "cgroup2")], "v2"),
        ([("/sys/fs/cgroup/memory", "rw,memory", "cgroup"), ("/sys/fs/cgroup/unified", "rw", "cgroup2")], "hybrid"),
        ([("/sys/fs/cgroup/memory", "rw,memory", "cgroup")], "v1"),
    ],
)
def test_cgroup_layout_is_detected_from_mounts(host: FakeHost, mounts: list[tuple[str, str, str]], layout: str) -> None:
    for point, options, kind in mounts:
        host.mount(point, options, kind=kind)
    assert host.agent_limits().layout == layout


def test_limits_of_real_host_are_readable() -> None:
    assert read_agent_limits().layout in ("v1", "v2", "hybrid", "none")


def test_sample_is_cheap_and_plausible() -> None:
    sampler = UsageSampler()
    costs_s = []
    for _ in range(21):
        before = time.perf_counter()
        used = sampler.sample()
        costs_s.append(time.perf_counter() - before)
    assert statistics.median(costs_s) < 0.002
    assert 0 < used.memory_bytes <= psutil.virtual_memory().total


def test_cpu_busy_time_excludes_idle_and_iowait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stat = tmp_path / "stat"
    now_s = [1000.0]
    (tmp_path / "meminfo").symlink_to("/proc/meminfo")
    monkeypatch.setattr(psutil, "PROCFS_PATH", str(tmp_path))
    monkeypatch.setattr("node.host.inventory.time.monotonic", lambda: now_s[0])
    stat.write_text("cpu  0 0 0 0 0 0 0 0 0 0\ncpu0 7 7 7 7 7 7 7 7 7 7\n")
    sampler = UsageSampler()
    stat.write_text("cpu  100 20 30 999 999 4 5 6 888 888\n")
    now_s[0] += 1
    assert sampler.sample().cpu_milli == 1650


def test_swap_is_counted_in_bytes() -> None:
    assert swap_bytes() == psutil.swap_memory().total


def test_pressure_is_read_if_kernel_provides_it(tmp_path: Path) -> None:
    assert read_pressure(tmp_path) is None
    for name, percent in (("cpu", "1.50"), ("memory", "0.00"), ("io", "99.99")):
        (tmp_path / name).write_text(f"some avg10={percent} avg60=0.05 avg300=0.01 total=1\nfull avg10=7\n")
    pressure = read_pressure(tmp_path)
    assert pressure is not None
    assert (pressure.cpu, pressure.memory, pressure.io) == (1.5, 0.0, 99.99)


def test_cpu_usage_is_averaged_between_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    busy_s = [100.0]
    now_s = [1000.0]
    monkeypatch.setattr("node.host.inventory._busy_s", lambda: busy_s[0])
    monkeypatch.setattr("node.host.inventory.time.monotonic", lambda: now_s[0])
    sampler = UsageSampler()
    busy_s[0] = 103.0
    now_s[0] = 1002.0
    assert sampler.sample().cpu_milli == 1500
    busy_s[0] = 109.0
    now_s[0] = 1002.01
    assert sampler.sample().cpu_milli == 1500, "a hundredth of a second says nothing"
    busy_s[0] = 103.0
    now_s[0] = 1004.0
    assert sampler.sample().cpu_milli == 0
