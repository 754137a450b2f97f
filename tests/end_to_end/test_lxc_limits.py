"""Limits are set in the right control groups, and failures are reported in terms that an operator understands."""

import re
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import trio

from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc.cgroup_joiner import CgroupJoiner
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.host.cgroups import values
from node.host.mounts.idmap import RECENT_RANGES_MAX
from node.images.stack import locate
from node.network.interface import NetworkSpec
from scheduler.overcommit.relief import kernel_score
from tests.end_to_end.command_line import TIMEOUT_FACTOR, eventually
from tests.end_to_end.lxc_containers import spec
from tests.waiting import until

pytestmark = [pytest.mark.lxc, pytest.mark.root]
SETTINGS = (
    "memory.limit_in_bytes", "memory.memsw.limit_in_bytes", "cpu.cfs_period_us", "cpu.cfs_quota_us", "cpuset.cpus",
    "cpuset.mems", "devices.list", "memory.max", "memory.swap.max", "cpu.max", "pids.max",
)  # fmt: skip


async def test_all_container_processes_are_under_each_limit(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    wanted = spec(busybox_image, memory_bytes=32 << 20, cpu_milli=250, cpu_limit_milli=500, pids_max=30)
    await lxc_runtime.prepare(wanted)
    await lxc_runtime.start(wanted)
    groups = lxc_runtime._cgroups
    for controller, files in {
        "memory": {"memory.limit_in_bytes": str((32 << 20) - 8 * 4096), "memory.max": str(32 << 20)},
        "cpu": {"cpu.cfs_quota_us": "50000", "cpu.max": "50000 100000"},
        "pids": {"pids.max": "30"},
    }.items():
        payload = groups.directory(controller, "1.1.1")
        assert payload is not None
        settings = {name: (payload / name).read_text().strip() for name in files if (payload / name).exists()}
        assert settings == {name: files[name] for name in settings}
        assert settings
        processes = (payload / "lxc" / "cgroup.procs").read_text().split()
        assert processes, f"nothing of it is in the {controller} group"


async def test_containers_together_leave_pids_for_host(
    lxc_runtime: LxcRuntime, busybox_image: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a host cannot start any more processes, not even its agent can repair it."""
    (tmp_path / "most").write_text("80")
    monkeypatch.setattr(values, "PID_LIMIT_FILES", (tmp_path / "most",))
    lxc_runtime._cgroups.ensure()
    line = "i=0; while [ $i -lt 60 ]; do sleep 600 & i=$((i+1)); done; wait"
    for name in ("1.1.1", "2.1.1"):
        wanted = spec(busybox_image, name=name, argv=("sh", "-c", line), pids_max=70)
        await lxc_runtime.prepare(wanted)
        await lxc_runtime.start(wanted)
        await until(lambda: lxc_runtime.meter.usage()["1.1.1"].pids >= 61)
    with trio.fail_after(20 * TIMEOUT_FACTOR):
        assert (await lxc_runtime.wait("2.1.1")).exit_code != 0
    assert b"can't fork" in lxc_runtime.output.read_log("2.1.1", "stderr", 0, 1 << 14).data
    assert set(lxc_runtime.meter.usage()) == {"1.1.1"}


def read_as_the_jvm_does(output: str) -> dict[str, str]:
    """Return the control file values that the JVM would find (see cgroupSubsystem_linux.cpp).

    `output` contains /proc/self/cgroup, /proc/self/mountinfo and all control files. The JVM looks where a mount's root
    matches the process's own group.
    """
    files = []
    values = {}
    process_groups = {
        word: path for _, words, path in re.findall(r"^(\d+):([^:]*):(.*)$", output, re.M) for word in words.split(",")
    }
    for root, mount, kind, words in re.findall(r"^\d+ \d+ \S+ (\S+) (\S+) .* - (cgroup2?) \S+ (\S+)$", output, re.M):
        for word in [""] if kind == "cgroup2" else words.split(","):
            if word in process_groups and root in ("/", process_groups[word]):
                files.append(f"{mount}{process_groups[word] if root == '/' else ''}".rstrip("/"))
    for path, value in re.findall(r"^(/sys/\S+?):(.*)$", output, re.M):
        if path.rpartition("/")[0] in files:
            values[path.rpartition("/")[2]] = value
    return values


async def test_limits_are_visible_where_jvm_reads_them(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    line = "cat /proc/self/cgroup /proc/self/mountinfo; grep -rs '' /sys/fs/cgroup; echo 1 > /sys/fs/cgroup/x"
    line += "; for each in $(ls -d /sys/fs/cgroup/*/pids.max /sys/fs/cgroup/pids.max); do echo max > $each; done"
    wanted = spec(busybox_image, argv=("sh", "-c", line), memory_bytes=32 << 20, cpu_limit_milli=1500, pids_max=30)
    await lxc_runtime.prepare(wanted)
    await lxc_runtime.start(wanted)
    await lxc_runtime.wait("1.1.1")
    limits = read_as_the_jvm_does(lxc_runtime.output.read_log("1.1.1", "stdout", 0, 1 << 17).data.decode())
    assert limits.get("memory.limit_in_bytes", limits.get("memory.max")) == str(32 << 20)
    assert limits["pids.max"] == "30"
    assert limits.get("cpu.max", "150000 100000") == "150000 100000"
    assert limits.get("cpu.cfs_quota_us", "150000") == "150000"
    assert {"memory.max"} <= limits.keys() or {"cpuacct.usage", "cpuset.cpus", "cpu.cfs_period_us"} <= limits.keys()
    refused = lxc_runtime.output.read_log("1.1.1", "stderr", 0, 1 << 14).data.decode()
    assert "Read-only file system" in refused, "none of it can be changed from inside"


async def test_cpu_weight_applies_between_containers(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    spinning = ("sh", "-c", "for i in 1 2 3 4; do while :; do :; done & done; wait")
    for name, cpu_milli in (("1.1.1", 100), ("2.1.1", 1600)):
        wanted = spec(busybox_image, name=name, argv=spinning, cpu_milli=cpu_milli)
        await lxc_runtime.prepare(wanted)
        await lxc_runtime.start(wanted)
    before = lxc_runtime.meter.usage()  # the first had the cores to itself while the second started

    def used_ns() -> dict[str, int]:
        return {name: usage.cpu_ns - before[name].cpu_ns for name, usage in lxc_runtime.meter.usage().items()}

    await until(lambda: sum(used_ns().values()) > 2e9)
    used = used_ns()
    assert used["2.1.1"] > 3 * used["1.1.1"], used


async def test_restarted_agent_restores_throttled_weight_and_memory_on_request(
    lxc_runtime: LxcRuntime, busybox_image: Path, program: tuple[str, ...]
) -> None:
    wanted = spec(busybox_image, memory_bytes=32 << 20, cpu_milli=500)
    await lxc_runtime.prepare(wanted)
    await lxc_runtime.start(wanted)

    def held() -> list[str]:
        tops = (
            hierarchy.mount / lxc_runtime._cgroups.root / "1.1.1"
            for hierarchy in lxc_runtime._cgroups.layout.hierarchies
        )
        names = (
            "cpu.shares",
            "cpu.weight",
            "payload/memory.limit_in_bytes",
            "payload/memory.high",
            "payload/memory.max",
        )
        return [path.read_text() for top in tops for name in names if (path := top / name).exists()]

    original = held()
    squeezer = lxc_runtime.throttler
    assert squeezer is not None
    squeezer.cap(wanted, 16 << 20, firm=True)
    squeezer.scale_weight(wanted, 100)
    assert not set(held()) & set(original)
    restarted_runtime = LxcRuntime(lxc_runtime._root.parent, program, lxc_runtime._cgroups.root)
    await restarted_runtime.recover()
    assert len(set(held()) & set(original)) == 1, "at no time may it take what others were promised"
    assert restarted_runtime.throttler is not None
    restarted_runtime.throttler.cap(wanted, 0, firm=False)
    assert held() == original


async def test_task_that_requests_all_memory_reaches_its_own_limit(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    assert lxc_runtime.throttler is not None
    lxc_runtime.throttler.set_total_limit(64 << 20)
    task = spec(busybox_image, argv=("dd", "if=/dev/zero", "of=/dev/null", "bs=100M"), memory_bytes=64 << 20)
    await lxc_runtime.prepare(task)
    await lxc_runtime.start(task)
    result = await lxc_runtime.wait(task.name)
    assert (result.oom_killed, result.killed_for_others) == (True, False)


async def test_kernel_kills_tasks_above_request_and_spares_larger_task_within_it(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    """No agent monitors the containers here, so only the kernel's limit on their total memory applies."""
    offered = 160 << 20
    squeezer = lxc_runtime.throttler
    assert squeezer is not None
    squeezer.set_total_limit(offered)
    holds = "dd if=/dev/zero bs=105M count=1 2>/dev/null | sleep 600"
    # `head` returns once `dd` has filled its buffer or was killed.
    grows = "dd if=/dev/zero bs=16M count=1 2>/dev/null | { head -c 1 >/dev/null; echo; sleep 600; }"
    bomb = f"for i in 1 2 3 4 5 6 7 8; do ({grows}) & done; wait"
    within_request = spec(
        busybox_image, argv=("sh", "-c", holds), memory_bytes=128 << 20,
        oom_score=kernel_score(128 << 20, offered, within_request=True),
    )  # fmt: skip
    greedy = spec(
        busybox_image, name="2.1.1", argv=("sh", "-c", bomb), memory_bytes=1 << 30,
        oom_score=kernel_score(16 << 20, offered, within_request=False),
    )  # fmt: skip
    await lxc_runtime.prepare(within_request)
    await lxc_runtime.start(within_request)
    await until(lambda: squeezer.needed_bytes("1.1.1") >= 105 << 20)
    await lxc_runtime.prepare(greedy)
    await lxc_runtime.start(greedy)
    await until(lambda: lxc_runtime.output.read_log("2.1.1", "stdout", 0, 1).size == 8)
    assert squeezer.needed_bytes("1.1.1") > 105 << 20, "its process was ended, the largest of all"
    assert squeezer.used_bytes() > 120 << 20, "the others took what there was"
    await lxc_runtime.kill("2.1.1")
    assert (await lxc_runtime.wait("2.1.1")).killed_for_others


def charged_bytes(runtime: LxcRuntime) -> int:
    """Return the kernel's memory counter of the container 1.1.1, which includes the page cache."""
    group = runtime._cgroups.directory("memory", "1.1.1")
    (counter,) = (*group.glob("memory.current"), *group.glob("memory.usage_in_bytes"))
    return int(counter.read_text())


async def test_memory_cap_is_enforced_and_page_cache_is_not_counted_as_needed(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = "dd if=/dev/zero of=/x bs=1M count=60; while ! [ -e /go ]; do cat /x >/dev/null; sleep 0.1; done; "
    wanted = spec(busybox_image, argv=("sh", "-c", f"{line} exec tail /dev/zero"), memory_bytes=1 << 30)
    await lxc_runtime.prepare(wanted)
    await lxc_runtime.start(wanted)
    squeezer = lxc_runtime.throttler
    assert squeezer is not None
    await until(lambda: charged_bytes(lxc_runtime) >= 60 << 20)
    # The kernel updates memory.stat later than the usage.
    await until(lambda: squeezer.needed_bytes("1.1.1") < 10 << 20)
    assert charged_bytes(lxc_runtime) >= 50 << 20
    squeezer.cap(wanted, 32 << 20, firm=True)
    assert charged_bytes(lxc_runtime) <= 33 << 20
    words = [*lxc_runtime.access.attach_command("1.1.1").command, "sh", "-c", ">/go"]
    await trio.run_process(words, stdin=b"")
    with trio.fail_after(30 * TIMEOUT_FACTOR):
        exit_status = await lxc_runtime.wait("1.1.1")
    assert exit_status.oom_killed
    assert exit_status.memory_peak_bytes < 100 << 20, "what it had before"


def remove_join_library(runtime: LxcRuntime) -> None:
    """Change the joiner in place, because all parts of the runtime share it."""
    vars(runtime._joiner).update(vars(CgroupJoiner(None, runtime._cgroups)))


async def test_cgroups_are_identical_whether_supervisor_or_lxc_creates_them(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    """Every setting must match, whether the supervisor creates the groups or the agent and LXC do."""
    groups = lxc_runtime._cgroups
    settings = []
    for name in ("1.1.1", "2.2.2"):
        limits = {"memory_bytes": 32 << 20, "cpu_milli": 300, "cpu_limit_milli": 700, "pids_max": 30}
        wanted = spec(busybox_image, name=name, **limits)
        await lxc_runtime.prepare(wanted)
        await lxc_runtime.start(wanted)
        payloads = filter(
            None, (groups.directory(controller, name) for controller in ("memory", "cpu", "pids", "cpuset", "devices"))
        )
        files = (
            group / file_name for payload in payloads for group in (payload, payload / "lxc") for file_name in SETTINGS
        )
        settings.append({str(file).replace(name, ""): file.read_text() for file in files if file.exists()})
        remove_join_library(lxc_runtime)
    assert settings[0] == settings[1]
    assert len(settings[0]) >= 6


async def test_nothing_runs_without_cgroup_join_library(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    if not lxc_runtime._joiner.applies_to(spec(busybox_image)):
        pytest.skip("LXC makes the groups here")
    lxc_runtime._joiner._library = Path("/nowhere/join")
    wanted = spec(busybox_image, argv=("touch", "/ran"))
    await lxc_runtime.prepare(wanted)
    with pytest.raises(StartError, match="cgroup"):
        await lxc_runtime.start(wanted)
    assert not list(lxc_runtime._root.rglob("ran"))


async def test_cgroups_created_in_advance_have_limits_and_are_removed_on_recovery(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    remove_join_library(lxc_runtime)
    wanted = spec(busybox_image, memory_bytes=32 << 20, pids_max=30)
    await lxc_runtime.reserve(wanted)
    groups = lxc_runtime._cgroups
    payload = groups.directory("pids", "1.1.1")
    assert payload is not None
    assert (payload / "pids.max").read_text().strip() == "30"
    with pytest.raises(StartError, match="no/such"):
        await lxc_runtime.prepare(spec(Path("/no/such/image")))
    await lxc_runtime.remove("1.1.1")
    assert groups.names() == set()
    await lxc_runtime.reserve(wanted)
    await lxc_runtime.recover()
    assert groups.names() == set()


async def test_prestarted_lxc_process_exits_once_container_runs(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    remove_join_library(lxc_runtime)
    wanted = spec(busybox_image)
    await lxc_runtime.reserve(wanted)
    prestarted = set(lxc_runtime._prewarm_pids)
    await lxc_runtime.prepare(wanted)
    await lxc_runtime.start(wanted)

    def have_exited() -> bool:
        lxc_runtime._reap_prewarm_processes()
        return not lxc_runtime._prewarm_pids

    await until(have_exited)
    assert len(prestarted) == (len(lxc_runtime._program) == 1)
    assert not prestarted & set(psutil.pids())


async def test_missing_bridge_is_reported_by_name(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    wanted = spec(busybox_image, network=NetworkSpec("nobridge0", "10.0.0.2/24"))
    await lxc_runtime.prepare(wanted)
    with pytest.raises(StartError, match="nobridge0"):
        await lxc_runtime.start(wanted)


async def test_missing_image_is_reported_by_path(lxc_runtime: LxcRuntime) -> None:
    with pytest.raises(StartError, match="/no/such/image"):
        await lxc_runtime.prepare(spec(Path("/no/such/image")))
    await lxc_runtime.remove("1.1.1")
    assert await lxc_runtime.recover() == []


async def test_missing_command_is_reported_by_name(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    wanted = spec(busybox_image, argv=("frobnicate",))
    await lxc_runtime.prepare(wanted)
    await lxc_runtime.start(wanted)
    exit_status = await lxc_runtime.wait("1.1.1")
    assert exit_status.exit_code == 127
    assert exit_status.error == "command frobnicate was not found in the image"


def test_image_symlinks_do_not_resolve_outside_image(tmp_path: Path) -> None:
    root = tmp_path / "image"
    (root / "usr/bin").mkdir(parents=True)
    (root / "usr/bin/tool").write_text("")
    for name, target in {
        "bin": "usr/bin",
        "absolute": "/usr/bin",
        "out": "../../../../../../../../etc",
        "host": str(tmp_path),
        "loop": "loop",
    }.items():
        (root / name).symlink_to(target)
    (tmp_path / "secret").write_text("")
    for path in ("/usr/bin/tool", "bin/tool", "/absolute/tool", "/bin/../bin/./tool"):
        assert locate((root,), path), path
    for path in ("/out/passwd", "/host/secret", "/loop/x", "/bin/other", "../secret"):
        assert not locate((root,), path), path


async def test_usage_of_running_container_comes_from_kernel_counters(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    wanted = spec(busybox_image, argv=("sh", "-c", "sleep 60 & sleep 60"), memory_bytes=32 << 20)
    await lxc_runtime.prepare(wanted)
    await lxc_runtime.start(wanted)
    usage = lxc_runtime.meter.usage()["1.1.1"]
    assert 0 < usage.memory_bytes <= 32 << 20
    assert usage.cpu_ns > 0
    assert 1 <= usage.pids <= 4


async def test_usage_includes_cpu_wait_time_and_excludes_caches(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    line = "dd if=/dev/zero of=/file bs=1M count=16; for i in 1 2 3 4 5 6; do while :; do :; done & done; wait"
    wanted = spec(busybox_image, argv=("sh", "-c", line), memory_bytes=64 << 20, cpu_limit_milli=1000)
    await lxc_runtime.prepare(wanted)
    await lxc_runtime.start(wanted)
    await until(lambda: charged_bytes(lxc_runtime) >= 16 << 20)
    if Path("/proc/pressure/cpu").exists():
        await until(lambda: lxc_runtime.meter.usage()["1.1.1"].waited_ns > 1e8)
    await until(lambda: lxc_runtime.meter.usage()["1.1.1"].memory_bytes < 12 << 20)  # memory.stat lags behind.
    usage = lxc_runtime.meter.usage()["1.1.1"]
    assert 0 < usage.memory_bytes < 12 << 20
    assert lxc_runtime.meter.total().cpu_ns >= usage.cpu_ns
    assert usage.waited_ns > 1e8 if Path("/proc/pressure/cpu").exists() else usage.waited_ns is None


async def test_frozen_container_can_be_stopped(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    wanted = spec(busybox_image)
    await lxc_runtime.prepare(wanted)
    await lxc_runtime.start(wanted)
    freezer = lxc_runtime._cgroups.layout.hierarchy_for("freezer")
    for directory in lxc_runtime._cgroups.directories("1.1.1"):
        for name, value in (("freezer.state", "FROZEN"), ("cgroup.freeze", "1")):
            file = directory / "payload" / name
            if file.exists() and (name != "cgroup.freeze" or freezer is None):
                file.write_text(value)
    await lxc_runtime.stop("1.1.1", 10)
    assert (await lxc_runtime.wait("1.1.1")).exit_code == 143


async def test_image_is_mounted_once_per_id_range(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    for number in range(3):
        await lxc_runtime.prepare(spec(busybox_image, name=f"1.{number}.1", user_base=300_000 + number // 2 * 65536))
    mounts = [
        line for line in Path("/proc/self/mounts").read_text().splitlines() if str(lxc_runtime._root.parent) in line
    ]
    assert len(mounts) == 2
    assert all(" ro," in line for line in mounts)


async def test_only_recent_and_starting_owners_keep_image_mounts(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    owners = [
        spec(busybox_image, name=f"1.{number}.1", user_base=300_000 + number * 65536, argv=("sleep", "600"))
        for number in range(RECENT_RANGES_MAX + 3)
    ]
    waiting, oldest, *_ = owners
    await lxc_runtime.prepare(waiting)
    for owner in owners[1:]:
        await lxc_runtime.prepare(owner)
        await lxc_runtime.start(owner)
    assert len(list((lxc_runtime._root.parent / "mounts").iterdir())) == RECENT_RANGES_MAX + 1
    await lxc_runtime.start(waiting)
    root = Path(f"/proc/{lxc_runtime.access.first_process(oldest.name)}/root")
    assert (root / "bin" / "busybox").stat().st_uid == oldest.user_base


async def test_thaw_succeeds_if_the_container_exits_at_once(lxc_runtime: LxcRuntime, busybox_image: Path, monkeypatch):
    wanted = spec(busybox_image, argv=("sleep", "600"))
    await lxc_runtime.prepare(wanted)
    await lxc_runtime.start(wanted)
    await lxc_runtime.freezer.freeze("1.1.1")
    cgroups = lxc_runtime._cgroups
    set_frozen = cgroups.freeze

    def thaw_and_exit(name, frozen):
        monkeypatch.undo()
        set_frozen(name, frozen)
        for pid in cgroups.payload_processes(name):
            with suppress(psutil.NoSuchProcess):  # The others die with the first process.
                psutil.Process(pid).kill()
        eventually("its supervisor exits", lambda: not lxc_runtime.freezer._index.existing(name).is_locked())
        cgroups.remove(name)  # The supervisor leaves groups that are still busy.

    monkeypatch.setattr(cgroups, "freeze", thaw_and_exit)
    await lxc_runtime.freezer.thaw("1.1.1")

    assert not lxc_runtime.freezer.is_frozen("1.1.1")
