"""Run this machine's systemd as PID 1 of a container, and test the restrictions of its control group."""

import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio

from node.containers.runtime.lxc import apparmor, systemd
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import SYSTEMD_HALT, ContainerSpec, FileMounts
from node.images.archive.entries import ArchiveLimits
from node.images.sources import from_archive
from tests.conftest import shared_directory
from tests.end_to_end.docker.images import SYSTEMD, archives
from tests.end_to_end.inside import ContainerShell
from tests.waiting import until

pytestmark = [pytest.mark.lxc, pytest.mark.root]
NAME = "1.1.1"
MEMORY_BYTES = 96 << 20


@pytest.fixture(scope="module")
def system() -> Iterator[Path]:
    if not (SYSTEMD / "systemd").exists():
        pytest.skip("systemd is not installed")
    with shared_directory("system") as top:
        ((_, archive),) = archives(top, "systemd")
        from_archive(archive, ArchiveLimits())(top / "rootfs", lambda: None)
        yield top / "rootfs"


@pytest.fixture
def runtime(lxc_runtime: LxcRuntime) -> LxcRuntime:
    if "systemd" not in lxc_runtime.features:
        pytest.skip("no control groups of version 2")
    return lxc_runtime


async def boot(runtime: LxcRuntime, system: Path, **changes: Any) -> ContainerSpec:
    spec = ContainerSpec(
        name=NAME, argv=("/sbin/init",), rootfs=system, user_base=300_000, memory_bytes=MEMORY_BYTES, pids_max=60,
        tmpfs_bytes=8 << 20, first=True, systemd=True, stop_signal=SYSTEMD_HALT, **changes,
    )  # fmt: skip
    await runtime.prepare(spec)
    await runtime.start(spec)

    async def final_state() -> str | None:
        state = await run_inside(runtime, "systemctl is-system-running --wait")
        return state if state in ("running", "degraded") else None

    assert await until(final_state) == "running", await run_inside(runtime, "systemctl --failed; journalctl")
    return spec


async def run_inside(runtime: LxcRuntime, line: str) -> str:
    words = [*runtime.access.attach_command(NAME).command, "sh", "-c", line]
    done = await trio.run_process(words, capture_stdout=True, capture_stderr=True, check=False, stdin=b"")
    return (done.stdout + done.stderr).decode().strip()


async def assert_nothing_is_left(runtime: LxcRuntime) -> None:
    await runtime.remove(NAME)
    assert runtime._cgroups.names() == set()
    assert f"{runtime._root.parent}/staging" not in Path("/proc/self/mounts").read_text()


@pytest.mark.parametrize("changes", [{}, {"files": FileMounts(read_only_root=True)}], ids=["plain", "read-only"])
async def test_units_run_and_shut_down_cleanly(runtime: LxcRuntime, system: Path, changes: dict[str, Any]) -> None:
    await boot(runtime, system, terminal=True, **changes)
    with trio.fail_after(120):
        await until(lambda: b"ready" in runtime.output.read_log(NAME, "stdout", 0, 1 << 16).data)
        assert await run_inside(runtime, "systemctl daemon-reload && systemctl is-active app") == "active"
        await runtime.stop(NAME, 100.0)
        exit_status = await runtime.wait(NAME)
    output = runtime.output.read_log(NAME, "stdout", 0, 1 << 16).data.decode().splitlines()
    assert exit_status.exit_code == 0, (exit_status, output)
    assert {"running", "in a group of its own", "755 /run", "to the journal", "stopped in order"} <= set(output), output
    await assert_nothing_is_left(runtime)


async def test_limit_update_leaves_unit_limits_unchanged_and_kill_cleans_up(runtime: LxcRuntime, system: Path) -> None:
    spec = await boot(runtime, system)
    units = "cat /sys/fs/cgroup/system.slice/*/pids.max"
    before = await run_inside(runtime, units)
    await runtime.limits.update(replace(spec, pids_max=50, memory_bytes=2 * MEMORY_BYTES, cpu_limit_milli=900))
    assert await run_inside(runtime, units) == before
    await runtime.freezer.freeze(NAME)
    await runtime.stop(NAME, 0.0)
    with trio.fail_after(60):
        assert (await runtime.wait(NAME)).exit_code == 137
    await assert_nothing_is_left(runtime)


async def test_container_cannot_raise_limits_or_see_other_cgroups(runtime: LxcRuntime, busybox_image: Path) -> None:
    inside = ContainerShell(runtime, busybox_image)
    other = inside.spec("sleep 100")
    await runtime.prepare(other)
    await runtime.start(other)
    line = """cd /sys/fs/cgroup; echo groups: $(ls -d */ ../cgroup/../*/cgroup.procs 2>/dev/null)
        for each in *.*; do (: >>$each) 2>/dev/null && echo may write $each; done
        echo controllers: $(cat cgroup.controllers)
        mkdir own; echo $$ >own/cgroup.procs; grep ^0: /proc/self/cgroup
        for each in memory pids; do echo +$each >cgroup.subtree_control; echo max >own/$each.max; done 2>/dev/null
        x=0123456789abcdef; while :; do x=$x$x; done"""
    exit_status, output = await inside.run(line, first=True, systemd=True, memory_bytes=16 << 20)
    harmless = {"memory.oom.group", "memory.reclaim", "memory.pressure"}  # LXC delegates these, as the kernel advises
    assert set(re.findall(r"may write (\S+)", output)) - harmless == set(systemd.DELEGATED), output
    assert {"groups: ../cgroup/../cgroup/cgroup.procs", "0::/own"} <= set(output.splitlines()), output
    assert not re.search(r"controllers:.* io\b", output)
    assert (exit_status.exit_code, exit_status.oom_killed) == (137, True)


@pytest.mark.skipif(not apparmor.LOADED.exists(), reason="the kernel has no AppArmor")
async def test_systemd_container_has_separate_apparmor_profile(runtime: LxcRuntime, busybox_image: Path) -> None:
    inside = ContainerShell(runtime, busybox_image)
    line = "cat /proc/self/attr/current"
    assert (await inside.run(line))[1] == f"{apparmor.NAME} (enforce)\n"
    assert (await inside.run(line, first=True, systemd=True))[1] == f"{apparmor.SYSTEMD_PROFILE} (enforce)\n"


async def test_child_cgroups_are_limited_in_number_and_depth_and_always_removed(
    runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = """cd /sys/fs/cgroup; long=$(printf %01000d 0)
        (n=0; while [ $n -lt 20 ] && mkdir $long && cd -P $long; do n=$((n + 1)); done; echo $n) 2>/dev/null
        mkdir $(seq 300) 2>/dev/null; ls -d */ | wc -l"""
    exit_status, output = await ContainerShell(runtime, busybox_image).run(line, first=True, systemd=True)
    assert output.split() == [f"{systemd.DEPTH_MAX}", f"{systemd.GROUPS_MAX - systemd.DEPTH_MAX + 1}"], exit_status
    await assert_nothing_is_left(runtime)
