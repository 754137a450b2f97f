"""Each container limit is set and read back on this kernel's cgroup v1 or v2, and its effect is measured where
possible.
"""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio

from node.containers.allocations.resources.limit_policy import LimitPolicy
from node.containers.allocations.resources.limiter import Limiter
from node.containers.runtime.errors import StartError, UpdateError
from node.containers.runtime.limits import AdditionalLimits, hard_maximum, set_rlimits
from node.containers.runtime.lxc.access import is_command
from node.containers.runtime.lxc.limits import group_limits
from node.containers.runtime.lxc.paths import OPEN_FILES_HARD
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import ContainerSpec
from node.host.cgroups import CgroupError, DiskRate, ExtraLimits, HugePageLimit
from node.host.devices.block_devices import whole_disk
from node.host.devices.cdi import Device
from node.host.devices.cores import CorePool, cores_by_memory_node
from node.host.swap import read_swap
from scheduler.model.spec.limits import Limits, Rlimit
from tests.waiting import HANG_S, until

pytestmark = [pytest.mark.lxc, pytest.mark.root]
CAP_SYS_RESOURCE = 24

DISK = whole_disk(Path(tempfile.gettempdir()))
SPINNING = ("sh", "-c", "while :; do :; done & while :; do :; done")


def spec(image: Path, groups: ExtraLimits | None = None, **changes: Any) -> ContainerSpec:
    further = {key: changes.pop(key) for key in ("devices", "rlimits") if key in changes}
    fields: dict[str, Any] = {"name": "1.1.1", "argv": ("sleep", "60"), "rootfs": image, "user_base": 300_000}
    limits = AdditionalLimits(groups=groups or ExtraLimits(), **further)
    return ContainerSpec(**{**fields, "limits": limits, **changes})


async def start_container(runtime: LxcRuntime, wanted: ContainerSpec) -> None:
    await runtime.prepare(wanted)
    await runtime.start(wanted)


def read_control_file(runtime: LxcRuntime, controller: str, *names: str, name: str = "1.1.1") -> str:
    """Read the first of the named control files that exists on this kernel.

    For the memory and pids controllers, read the group that is visible inside the container.
    """
    payload = runtime._cgroups.directory(controller, name)
    assert payload is not None
    group = payload / "lxc" if controller in ("memory", "pids") else payload
    return next((group / file_name).read_text().strip() for file_name in names if (group / file_name).exists())


def skip_unless_supported(runtime: LxcRuntime, ability: str) -> None:
    if ability not in runtime._cgroups.supported_settings():
        pytest.skip(f"this kernel has no {ability}")


async def test_supported_cgroup_settings_match_cgroup_version(lxc_runtime: LxcRuntime) -> None:
    layout = lxc_runtime._cgroups.layout
    abilities = lxc_runtime._cgroups.supported_settings()
    memory = layout.hierarchy_for("memory")
    assert memory is not None
    assert abilities >= {"memory", "cpu", "pids"}
    assert ("swappiness" in abilities) == (not memory.unified)
    assert ("oom-group" in abilities) == ("high" in abilities) == memory.unified


async def test_soft_limit_and_swap_are_set(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    skip_unless_supported(lxc_runtime, "soft")
    groups = ExtraLimits(memory_soft_bytes=8 << 20, swap_bytes=16 << 20)
    await start_container(lxc_runtime, spec(busybox_image, groups, memory_bytes=32 << 20))
    assert read_control_file(lxc_runtime, "memory", "memory.soft_limit_in_bytes", "memory.low") == str(8 << 20)
    assert read_control_file(lxc_runtime, "memory", "memory.memsw.limit_in_bytes", "memory.swap.max") in (
        str(48 << 20),
        str(16 << 20),
    )


async def test_memory_limit_is_hard_without_swap(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    hog = ("sh", "-c", "dd if=/dev/zero of=/dev/null bs=48M count=1")
    await start_container(lxc_runtime, spec(busybox_image, argv=hog, memory_bytes=32 << 20))
    exit_status = await lxc_runtime.wait("1.1.1")
    assert exit_status.oom_killed or exit_status.exit_code == 137


@pytest.fixture
def swap(tmp_path: Path) -> Iterator[None]:
    """Use the host's swap. Only the emulated machine gets extra swap, because elsewhere that would affect other
    tests.
    """
    if read_swap().free_bytes > 64 << 20:
        yield
        return
    if "FOFOCA_TEST_SWAPON" not in os.environ:
        pytest.skip("this host has no swap (make test-hosts SUITE=checkout)")
    file = tmp_path / "swap"
    file.write_bytes(bytes(96 << 20))
    file.chmod(0o600)
    subprocess.run(["mkswap", "--quiet", file], check=True)
    subprocess.run(["swapon", file], check=True)
    yield
    subprocess.run(["swapoff", file], check=True)


@pytest.mark.usefixtures("swap")
async def test_frozen_container_is_swapped_out_and_resumes_with_its_limits(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    script = (
        "cd /tmp; dd if=/dev/zero of=held bs=1M count=16; echo whole >>held; "
        "trap 'tail -c 6 held | grep -q whole; exit $?' USR1; echo full; sleep 600 & wait"
    )
    sizes = {"memory_bytes": 64 << 20, "tmpfs_bytes": 32 << 20}
    await start_container(lxc_runtime, spec(busybox_image, None, argv=("sh", "-c", script), **sizes))
    await until(lambda: lxc_runtime.output.read_log("1.1.1", "stdout", 0, 100).data)
    squeezer = lxc_runtime.throttler
    swap_files = ("memory.memsw.limit_in_bytes", "memory.swap.max")
    assert squeezer is not None
    held = squeezer.needed_bytes("1.1.1")
    swap_limit = read_control_file(lxc_runtime, "memory", *swap_files)
    await lxc_runtime.freezer.freeze("1.1.1")
    assert squeezer.swap().free_bytes > held > 14 << 20
    squeezer.swap_out("1.1.1")
    assert squeezer.needed_bytes("1.1.1") < held // 4
    assert read_control_file(lxc_runtime, "memory", *swap_files) == swap_limit
    await lxc_runtime.freezer.thaw("1.1.1")
    await lxc_runtime.signal("1.1.1", "USR1", "command")
    assert (await lxc_runtime.wait("1.1.1")).exit_code == 0


@pytest.mark.usefixtures("swap")
async def test_swapped_memory_counts_against_the_limit(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    fill = "dd if=/dev/zero bs=1M count=40 of=/tmp/"
    script = f"trap '{fill}second || exit' USR1; {fill}first; echo full; while :; do sleep 600 & wait; done"
    limited = spec(busybox_image, None, argv=("sh", "-c", script), memory_bytes=64 << 20, tmpfs_bytes=128 << 20)
    await start_container(lxc_runtime, limited)
    await until(lambda: lxc_runtime.output.read_log("1.1.1", "stdout", 0, 100).data)
    throttler = lxc_runtime.throttler
    assert throttler is not None
    await lxc_runtime.freezer.freeze("1.1.1")
    throttler.swap_out("1.1.1")
    await lxc_runtime.freezer.thaw("1.1.1")
    assert not throttler.exceeds_limit(limited)
    await lxc_runtime.signal("1.1.1", "USR1", "command")
    if Path("/sys/fs/cgroup/cgroup.controllers").exists():  # On v1, the kernel limits the sum.
        await until(lambda: throttler.exceeds_limit(limited))
        with suppress(FileNotFoundError):  # The container can exit before the limit is restored.
            throttler.enforce_limit(limited)
    assert (await lxc_runtime.wait("1.1.1")).oom_killed


@pytest.mark.parametrize(
    ("ability", "groups", "file", "value"),
    [
        ("swappiness", ExtraLimits(swappiness=7), "memory.swappiness", "7"),
        ("oom-group", ExtraLimits(oom_group=True), "memory.oom.group", "1"),
        ("high", ExtraLimits(memory_high_bytes=16 << 20), "memory.high", str(16 << 20)),
    ],
)
async def test_version_specific_memory_setting_is_applied_where_supported(
    lxc_runtime: LxcRuntime, busybox_image: Path, ability: str, groups: ExtraLimits, file: str, value: str
) -> None:
    skip_unless_supported(lxc_runtime, ability)
    await start_container(lxc_runtime, spec(busybox_image, groups))
    assert read_control_file(lxc_runtime, "memory", file) == value


async def test_huge_pages_are_limited_by_size(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    skip_unless_supported(lxc_runtime, "hugetlb-2MB")
    await start_container(lxc_runtime, spec(busybox_image, ExtraLimits(huge_pages=(HugePageLimit("2MB", 4 << 20),))))
    assert read_control_file(lxc_runtime, "hugetlb", "hugetlb.2MB.rsvd.limit_in_bytes", "hugetlb.2MB.rsvd.max") == str(
        4 << 20
    )


async def test_cpu_period_is_set_and_quota_is_enforced(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    wanted = spec(busybox_image, ExtraLimits(cpu_period_us=20_000), argv=SPINNING, cpu_limit_milli=300)
    await start_container(lxc_runtime, wanted)
    started_s = trio.current_time()
    before_ns = lxc_runtime.meter.usage()["1.1.1"].cpu_ns
    await trio.sleep(1.0)
    used = (lxc_runtime.meter.usage()["1.1.1"].cpu_ns - before_ns) / 1e9 / (trio.current_time() - started_s)
    assert used < 0.4, "0.3 cores were allowed"
    assert read_control_file(lxc_runtime, "cpu", "cpu.cfs_period_us", "cpu.max").split()[-1] == "20000"


async def test_container_runs_only_on_its_cores(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    skip_unless_supported(lxc_runtime, "cpuset")
    last = max(os.sched_getaffinity(0))
    await start_container(lxc_runtime, spec(busybox_image, ExtraLimits(cores=(last,), memory_nodes=(0,))))
    assert read_control_file(lxc_runtime, "cpuset", "cpuset.cpus") == str(last)
    assert read_control_file(lxc_runtime, "cpuset", "cpuset.mems") == "0"
    assert all(os.sched_getaffinity(pid) == {last} for pid in lxc_runtime._cgroups.payload_processes("1.1.1"))


async def test_exclusive_cores_are_taken_from_running_containers_and_returned(
    lxc_runtime: LxcRuntime, busybox_image: Path, tmp_path: Path
) -> None:
    skip_unless_supported(lxc_runtime, "cpuset")
    if len(usable := os.sched_getaffinity(0)) < 2:
        pytest.skip("one core alone can't be shared out")
    pool = CorePool(tmp_path / "cores.json", cores_by_memory_node(), len(usable) - 1)
    limiter = Limiter(LimitPolicy(), pool, lxc_runtime.features, lxc_runtime.limits.update)

    def cores_of(name: str) -> set[int]:
        return {core for pid in lxc_runtime._cgroups.payload_processes(name) for core in os.sched_getaffinity(pid)}

    for name, requested in (("1.1.1", Limits()), ("2.1.1", Limits(exclusive_cores=1))):
        wanted = await limiter.add(spec(busybox_image, name=name, argv=SPINNING, user_base=300_000), requested)
        await start_container(lxc_runtime, wanted)
        await limiter.started(wanted, requested)
    (owned,) = pool.holders()["2.1.1"]
    assert cores_of("2.1.1") == {owned}
    assert cores_of("1.1.1") == usable - {owned}
    again = CorePool(tmp_path / "cores.json", cores_by_memory_node(), len(usable) - 1)
    assert again.holders() == {"2.1.1": (owned,)}
    await lxc_runtime.remove("2.1.1")
    await limiter.ended("2.1.1")
    assert cores_of("1.1.1") == usable


async def test_nonexistent_core_fails_start_with_reason(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    skip_unless_supported(lxc_runtime, "cpuset")
    with pytest.raises(StartError, match=r"cpuset\.cpus=4000"):
        await lxc_runtime.prepare(spec(busybox_image, ExtraLimits(cores=(4000,))))


@pytest.mark.skipif(DISK is None, reason="the temporary directory is on no disk")
async def test_disk_writes_are_throttled(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    skip_unless_supported(lxc_runtime, "disk")
    assert DISK is not None
    writing = ("sh", "-c", "dd if=/dev/zero of=/big bs=1M count=3 oflag=direct")
    groups = ExtraLimits(disks=(DiskRate(DISK, write_bytes=2 << 20),))
    started_s = trio.current_time()
    await start_container(lxc_runtime, spec(busybox_image, groups, argv=writing, memory_bytes=64 << 20))
    assert read_control_file(lxc_runtime, "blkio" if lxc_runtime._cgroups.layout.hierarchy_for("blkio") else "io",
                 "blkio.throttle.write_bps_device", "io.max").startswith(f"{DISK} ")  # fmt: skip
    with trio.fail_after(20):
        assert (await lxc_runtime.wait("1.1.1")).exit_code == 0
    assert trio.current_time() - started_s > 0.9


async def test_all_disk_rates_are_read_back(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    skip_unless_supported(lxc_runtime, "disk")
    if DISK is None:
        pytest.skip("the temporary directory is on no disk")
    rates = DiskRate(DISK, read_bytes=1 << 20, write_bytes=2 << 20, read_ops=100, write_ops=200)
    await start_container(lxc_runtime, spec(busybox_image, ExtraLimits(disks=(rates,))))
    assert (
        lxc_runtime._cgroups.find_mismatch("1.1.1", group_limits(spec(busybox_image, ExtraLimits(disks=(rates,)))))
        is None
    )
    await lxc_runtime.limits.update(spec(busybox_image))
    freed = read_control_file(lxc_runtime, "blkio" if lxc_runtime._cgroups.layout.hierarchy_for("blkio") else "io",
                  "blkio.throttle.read_bps_device", "io.max")  # fmt: skip
    assert freed == ""


async def test_disk_weight_is_set(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    skip_unless_supported(lxc_runtime, "disk-weight")
    await start_container(lxc_runtime, spec(busybox_image, ExtraLimits(disk_weight=250)))
    controller = "blkio" if lxc_runtime._cgroups.layout.hierarchy_for("blkio") else "io"
    payload = lxc_runtime._cgroups.directory(controller, "1.1.1")
    assert payload is not None
    files = [payload.parent / file_name for file_name in ("blkio.bfq.weight", "io.bfq.weight", "io.weight")]
    assert "250" in next(file.read_text() for file in files if file.exists())


async def test_pid_limit_is_enforced(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    forks = ("sh", "-c", "for i in 1 2 3 4 5 6 7 8 9 10 11 12; do sleep 30 & done; wait")
    await start_container(lxc_runtime, spec(busybox_image, argv=forks, pids_max=8))
    await until(lambda: b"can't fork" in lxc_runtime.output.read_log("1.1.1", "stderr", 0, 2000).data)
    usage = lxc_runtime.meter.usage().get("1.1.1")
    assert usage is None or usage.pids <= 8


async def test_rlimits_apply_inside_container(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    requested = (
        Rlimit(name="nofile", soft=100, hard=200),
        Rlimit(name="nproc", soft=500),
        Rlimit(name="core", soft=0),
        Rlimit(name="stack", soft=4 << 20, hard=8 << 20),
        Rlimit(name="memlock", soft=32 << 10),
        Rlimit(name="fsize", soft=1 << 20, hard=-1),
    )
    await start_container(
        lxc_runtime, spec(busybox_image, argv=("sh", "-c", "cat /proc/self/limits"), rlimits=requested)
    )
    await lxc_runtime.wait("1.1.1")
    lines = {line[:26].strip(): line[26:].split() for line in
             lxc_runtime.output.read_log("1.1.1", "stdout", 0, 5000).data.decode().splitlines()}  # fmt: skip
    assert lines["Max open files"][:2] == ["100", "200"]
    assert lines["Max processes"][:2] == ["500", "500"]
    assert lines["Max stack size"][:2] == [str(4 << 20), str(8 << 20)]
    assert lines["Max locked memory"][:2] == [str(32 << 10)] * 2
    assert lines["Max file size"][:2] == [str(1 << 20), "unlimited"]


async def test_rlimit_above_hosts_limit_fails_start(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    wanted = spec(busybox_image, rlimits=(Rlimit(name="nofile", soft=1 << 30),))
    await lxc_runtime.prepare(wanted)
    with pytest.raises(StartError, match=r"(?i)limit"):
        await lxc_runtime.start(wanted)


def test_rlimit_that_cannot_be_raised_is_reported() -> None:
    """Root may lack the capability, for example inside a container. If root has it, the limit is raised."""
    with subprocess.Popen(["sleep", "60"]) as process:
        try:
            set_rlimits([Rlimit(name="nofile", soft=100, hard=200)], [process.pid])
            expected: AbstractContextManager[object] = (
                nullcontext() if _may_raise() else pytest.raises(PermissionError, match="cannot raise nofile above 200")
            )
            with expected:
                set_rlimits([Rlimit(name="nofile", soft=100, hard=300)], [process.pid])
        finally:
            process.kill()


def _may_raise() -> bool:
    lines = Path("/proc/self/status").read_text().splitlines()
    (line,) = [line for line in lines if line.startswith("CapEff")]
    return bool(int(line.split()[1], 16) >> CAP_SYS_RESOURCE & 1)


@pytest.fixture
def granting_runtime(program: tuple[str, ...]) -> Iterator[LxcRuntime]:
    root = Path(tempfile.mkdtemp(prefix="fofoca-devices."))
    root.chmod(0o711)
    runtime = LxcRuntime(root, program, f"fofoca-test-{os.getpid()}/{root.name[-8:]}", ("c 10:229 rwm",))
    yield runtime
    trio.run(runtime.purge)
    shutil.rmtree(root)


@pytest.mark.skipif(not Path("/dev/fuse").exists(), reason="no /dev/fuse here")
def test_device_is_available_only_to_container_it_was_granted_to(
    granting_runtime: LxcRuntime, busybox_image: Path
) -> None:
    opening = "[ -c /dev/fuse ] && exec 3<>/dev/fuse && echo opened; mknod /mine c 10 229 || echo no more; sleep 60"
    fuse = Device(Path("/dev/fuse"), "c 10:229 rwm")
    devices = granting_runtime._cgroups.layout.hierarchy_for("devices")

    async def probe_device(name: str, granted: tuple[Device, ...]) -> tuple[str, str]:
        argv = ("sh", "-c", opening)
        await start_container(granting_runtime, spec(busybox_image, name=name, argv=argv, devices=granted))
        await until(lambda: b"no more" in granting_runtime.output.read_log(name, "stdout", 0, 2000).data)
        output = granting_runtime.output.read_log(name, "stdout", 0, 2000).data
        group = granting_runtime._cgroups.directory("devices", name)
        listed = (group / "devices.list").read_text() if group is not None and devices is not None else ""
        await granting_runtime.kill(name)
        await granting_runtime.wait(name)
        return output.decode(), listed

    output, listed = trio.run(probe_device, "1.1.1", (fuse,))
    assert "opened" in output, output
    assert devices is None or "c 10:229 rwm" in listed
    output, listed = trio.run(probe_device, "1.2.1", ())
    assert output == "no more\n"
    assert "c 10:229 rwm" not in listed


# --- Updates to running containers


async def test_all_limits_can_be_updated_while_running(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    before = spec(busybox_image, memory_bytes=32 << 20, cpu_milli=100, cpu_limit_milli=500, pids_max=20)
    await start_container(lxc_runtime, before)
    # a process that is still being forked is in no cgroup, and keeps its old rlimits
    await until(lambda: any(map(is_command, lxc_runtime._cgroups.payload_processes("1.1.1"))))
    last = max(os.sched_getaffinity(0))
    hard = min(OPEN_FILES_HARD, hard_maximum("nofile"))
    abilities = lxc_runtime._cgroups.supported_settings()
    cores = (last,) if "cpuset" in abilities else ()
    soft_bytes = 8 << 20 if "soft" in abilities else 0
    groups = ExtraLimits(memory_soft_bytes=soft_bytes, cores=cores, cpu_period_us=50_000)
    after = replace(
        before,
        memory_bytes=96 << 20,
        cpu_milli=400,
        cpu_limit_milli=1500,
        pids_max=40,
        limits=AdditionalLimits(groups=groups, rlimits=(Rlimit(name="nofile", soft=64, hard=hard),)),
    )
    for wanted in (after, before, after):
        await lxc_runtime.limits.update(wanted)
        assert read_control_file(lxc_runtime, "memory", "memory.limit_in_bytes", "memory.max") == str(
            wanted.memory_bytes
        )
        assert read_control_file(lxc_runtime, "pids", "pids.max") == str(wanted.pids_max)
        assert lxc_runtime.limits.verify(wanted) is None
    inside = lxc_runtime._cgroups.payload_processes("1.1.1")
    assert cores == () or all(os.sched_getaffinity(pid) == {last} for pid in inside)
    (container,) = await lxc_runtime.recover()
    assert container.spec == after


async def test_memory_limit_below_usage_is_refused_and_changes_nothing(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    holding = ("sh", "-c", "dd if=/dev/zero of=/tmp/held bs=1M count=24 && echo held && sleep 60")
    before = spec(busybox_image, argv=holding, memory_bytes=64 << 20, tmpfs_bytes=32 << 20, pids_max=20)
    await start_container(lxc_runtime, before)
    await until(lambda: lxc_runtime.output.read_log("1.1.1", "stdout", 0, 10).data)
    with pytest.raises(UpdateError, match="in use"):
        await lxc_runtime.limits.update(replace(before, memory_bytes=8 << 20, pids_max=9))
    assert read_control_file(lxc_runtime, "memory", "memory.limit_in_bytes", "memory.max") == str(64 << 20)
    assert read_control_file(lxc_runtime, "pids", "pids.max") == "20"
    assert "1.1.1" in lxc_runtime.meter.usage()
    (container,) = await lxc_runtime.recover()
    assert container.spec == before


async def test_raised_cpu_quota_takes_effect(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    before = spec(busybox_image, argv=SPINNING, cpu_limit_milli=100)
    await start_container(lxc_runtime, before)

    async def rate() -> float:  # never overestimates, even if the test is delayed
        started_s = trio.current_time()
        used_ns = lxc_runtime.meter.usage()["1.1.1"].cpu_ns
        await trio.sleep(0.8)
        return (lxc_runtime.meter.usage()["1.1.1"].cpu_ns - used_ns) / 1e9 / (trio.current_time() - started_s)

    await lxc_runtime.limits.update(before)
    assert await rate() < 0.25
    await lxc_runtime.limits.update(replace(before, cpu_limit_milli=600))
    with trio.fail_after(HANG_S):  # a busy machine may briefly give less than the quota
        while await rate() <= 0.25:
            pass


async def test_limits_of_exited_container_cannot_be_updated(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    before = spec(busybox_image, argv=("true",), pids_max=9)
    await start_container(lxc_runtime, before)
    await lxc_runtime.wait("1.1.1")
    with pytest.raises(UpdateError, match="is not running"):
        await lxc_runtime.limits.update(replace(before, pids_max=10))


async def test_update_of_missing_cgroup_raises_error(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    wanted = group_limits(spec(busybox_image, pids_max=9))
    with pytest.raises(CgroupError, match=r"cannot set pids\.max to 9: this kernel does not have"):
        lxc_runtime._cgroups.update("9.9.9", group_limits(spec(busybox_image)), wanted)


def test_disk_is_found_through_partitions_and_mounts() -> None:
    if DISK is None:
        pytest.skip("the temporary directory is on no disk")
    assert Path(f"/sys/dev/block/{DISK}/queue").exists()
    assert subprocess.run(["test", "-e", f"/sys/dev/block/{DISK}"], check=False).returncode == 0
