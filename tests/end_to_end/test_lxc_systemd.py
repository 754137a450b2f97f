"""This machine's systemd as process 1 of a container, and what its control group does not let it do."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio

from node.containers.images.archive.entries import Bounds
from node.containers.images.sources import from_archive
from node.containers.runtime.lxc import apparmor, systemd
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import SYSTEMD_HALT, ContainerSpec, FileMounts
from tests.conftest import shared_folder
from tests.end_to_end.docker.images import SYSTEMD, archives
from tests.end_to_end.inside import Inside

pytestmark = [pytest.mark.lxc, pytest.mark.root]
NAME = "1.1.1"
MEMORY_BYTES = 96 << 20


@pytest.fixture(scope="module")
def system() -> Iterator[Path]:
    if not (SYSTEMD / "systemd").exists():
        pytest.skip("systemd is not installed")
    with shared_folder("system") as top:
        ((_, archive),) = archives(top, "systemd")
        from_archive(archive, Bounds())(top / "rootfs", lambda: None)
        yield top / "rootfs"


@pytest.fixture
def runtime(lxc_runtime: LxcRuntime) -> LxcRuntime:
    if "systemd" not in lxc_runtime.features:
        pytest.skip("no control groups of version 2")
    return lxc_runtime


async def booted(runtime: LxcRuntime, system: Path, **changes: Any) -> ContainerSpec:
    spec = ContainerSpec(
        name=NAME, argv=("/sbin/init",), rootfs=system, user_base=300_000, memory_bytes=MEMORY_BYTES, pids_max=60,
        tmpfs_bytes=8 << 20, first=True, systemd=True, stop_signal=SYSTEMD_HALT, **changes,
    )  # fmt: skip
    await runtime.prepare(spec)
    await runtime.start(spec)
    with trio.fail_after(120):
        while (state := await entered(runtime, "systemctl is-system-running --wait")) not in ("running", "degraded"):
            await trio.sleep(0.1)
    assert state == "running", await entered(runtime, "systemctl --failed; journalctl")
    return spec


async def entered(runtime: LxcRuntime, line: str) -> str:
    words = [*runtime.entrance(NAME).command, "sh", "-c", line]
    done = await trio.run_process(words, capture_stdout=True, capture_stderr=True, check=False, stdin=b"")
    return (done.stdout + done.stderr).decode().strip()


async def assert_nothing_is_left(runtime: LxcRuntime) -> None:
    await runtime.remove(NAME)
    assert runtime._cgroups.names() == set()
    assert f"{runtime._root.parent}/staging" not in Path("/proc/self/mounts").read_text()


@pytest.mark.parametrize("changes", [{}, {"files": FileMounts(read_only_root=True)}], ids=["plain", "read-only"])
async def test_units_run_and_are_stopped_in_order(runtime: LxcRuntime, system: Path, changes: dict[str, Any]) -> None:
    await booted(runtime, system, terminal=True, **changes)
    with trio.fail_after(120):
        while b"ready" not in runtime.read_log(NAME, "stdout", 0, 1 << 16).data:
            await trio.sleep(0.05)
        assert await entered(runtime, "systemctl daemon-reload && systemctl is-active app") == "active"
        await runtime.stop(NAME, 100.0)
        ending = await runtime.wait(NAME)
    said = runtime.read_log(NAME, "stdout", 0, 1 << 16).data.decode().splitlines()
    assert ending.exit_code == 0, (ending, said)
    assert {"running", "in a group of its own", "755 /run", "to the journal", "stopped in order"} <= set(said), said
    await assert_nothing_is_left(runtime)


async def test_new_limits_leave_those_of_units_alone_and_a_kill_leaves_nothing(
    runtime: LxcRuntime, system: Path
) -> None:
    spec = await booted(runtime, system)
    units = "cat /sys/fs/cgroup/system.slice/*/pids.max"
    before = await entered(runtime, units)
    await runtime.update(replace(spec, pids_max=50, memory_bytes=2 * MEMORY_BYTES, cpu_limit_milli=900))
    assert await entered(runtime, units) == before
    await runtime.freeze(NAME)
    await runtime.stop(NAME, 0.0)
    with trio.fail_after(60):
        assert (await runtime.wait(NAME)).exit_code == 137
    await assert_nothing_is_left(runtime)


async def test_it_raises_no_limit_and_sees_no_other_group(runtime: LxcRuntime, busybox_image: Path) -> None:
    inside = Inside(runtime, busybox_image)
    other = inside.spec("sleep 100")
    await runtime.prepare(other)
    await runtime.start(other)
    line = """cd /sys/fs/cgroup; echo groups: $(ls -d */ ../cgroup/../*/cgroup.procs 2>/dev/null)
        for each in *.*; do (: >>$each) 2>/dev/null && echo may write $each; done
        echo controllers: $(cat cgroup.controllers)
        mkdir own; echo $$ >own/cgroup.procs; grep ^0: /proc/self/cgroup
        for each in memory pids; do echo +$each >cgroup.subtree_control; echo max >own/$each.max; done 2>/dev/null
        x=0123456789abcdef; while :; do x=$x$x; done"""
    ending, output = await inside.run(line, first=True, systemd=True, memory_bytes=16 << 20)
    harmless = {"memory.oom.group", "memory.reclaim", "memory.pressure"}  # which LXC hands over, as the kernel advises
    assert set(re.findall(r"may write (\S+)", output)) - harmless == set(systemd.DELEGATED), output
    assert {"groups: ../cgroup/../cgroup/cgroup.procs", "0::/own"} <= set(output.splitlines()), output
    assert not re.search(r"controllers:.* io\b", output)
    assert (ending.exit_code, ending.oom_killed) == (137, True)


@pytest.mark.skipif(not apparmor.LOADED.exists(), reason="the kernel has no AppArmor")
async def test_apparmor_confines_it_by_a_profile_of_its_own(runtime: LxcRuntime, busybox_image: Path) -> None:
    inside, line = Inside(runtime, busybox_image), "cat /proc/self/attr/current"
    assert (await inside.run(line))[1] == f"{apparmor.NAME} (enforce)\n"
    assert (await inside.run(line, first=True, systemd=True))[1] == f"{apparmor.FOR_SYSTEMD} (enforce)\n"


async def test_its_groups_are_bounded_and_removed_whatever_their_names(
    runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = """cd /sys/fs/cgroup; long=$(printf %01000d 0)
        (n=0; while [ $n -lt 20 ] && mkdir $long && cd -P $long; do n=$((n + 1)); done; echo $n) 2>/dev/null
        mkdir $(seq 300) 2>/dev/null; ls -d */ | wc -l"""
    ending, output = await Inside(runtime, busybox_image).run(line, first=True, systemd=True)
    assert output.split() == [f"{systemd.DEPTH_MAX}", f"{systemd.GROUPS_MAX - systemd.DEPTH_MAX + 1}"], ending
    await assert_nothing_is_left(runtime)
