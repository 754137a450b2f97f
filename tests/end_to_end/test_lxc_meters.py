"""Tests that the meters of real containers count peaks, short tasks and hidden files, but not the page cache."""

from pathlib import Path

import pytest

from node.containers.runtime.lxc.runtime import LxcRuntime
from tests.end_to_end.lxc_containers import spec
from tests.waiting import until

pytestmark = [pytest.mark.lxc, pytest.mark.root]
MIB = 1 << 20
SPIKE = "dd if=/dev/zero of=/dev/null bs=40M count=1"
STREAM = "dd if=/dev/zero of=/file bs=1M count=100"


async def start(runtime: LxcRuntime, image: Path, script: str, memory_mib: int = 256) -> None:
    wanted = spec(image, argv=("sh", "-c", script), memory_bytes=memory_mib * MIB)
    await runtime.prepare(wanted)
    await runtime.start(wanted)


@pytest.mark.parametrize(
    ("script", "limit_mib", "peak_mib"),
    [
        (STREAM, 256, 0),
        (STREAM, 64, 0),
        (f"{SPIKE}; {STREAM}", 256, 40),
        (f"{STREAM}; sync /file; {SPIKE}", 64, 40),
        ("dd if=/dev/zero of=/dev/shm/file bs=1M count=40", 256, 40),
    ],
)
async def test_peak_includes_spikes_and_shared_memory_but_no_page_cache(
    lxc_runtime: LxcRuntime, busybox_image: Path, script: str, limit_mib: int, peak_mib: int
) -> None:
    await start(lxc_runtime, busybox_image, script, limit_mib)
    ending = await lxc_runtime.wait("1.1.1")
    assert ending.exit_code == 0
    assert max(0, peak_mib - 3) < ending.memory_peak_bytes / MIB < peak_mib + 20


async def test_running_task_reports_an_earlier_spike(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    await start(lxc_runtime, busybox_image, f"{SPIKE}; sleep 600")
    await until(lambda: lxc_runtime.meter.usage_of("1.1.1").peak_bytes > 37 * MIB)
    await until(lambda: lxc_runtime.meter.usage_of("1.1.1").memory_bytes < 10 * MIB)
    assert lxc_runtime.meter.usage_of("1.1.1").peak_bytes > 37 * MIB


async def test_kill_of_a_child_is_counted_while_the_task_runs(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    await start(lxc_runtime, busybox_image, f"{SPIKE}; sleep 600", 24)
    await until(lambda: lxc_runtime.meter.usage_of("1.1.1").oom_kills)
    assert lxc_runtime.meter.usage_of("1.1.1").oom_kills == lxc_runtime.throttler.oom_kills("1.1.1") == 1
    assert b"out of memory" in lxc_runtime.output.read_log("1.1.1", "stderr", 0, 1000).data


async def test_total_includes_a_task_that_was_never_sampled(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    before_ns = lxc_runtime.meter.total().cpu_ns
    await start(lxc_runtime, busybox_image, SPIKE)
    ending = await lxc_runtime.wait("1.1.1")
    await lxc_runtime.remove("1.1.1")
    assert lxc_runtime.meter.total().cpu_ns - before_ns >= ending.cpu_ns > 0


async def test_deleted_file_counts_once_and_only_on_the_disk(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    fill = "dd if=/dev/zero bs=1M count=8"
    script = f"exec 3>/spill 4>/dev/shm/spill; rm /spill /dev/shm/spill; {fill} >&3; {fill} >&4; sleep 600 & echo; wait"
    await start(lxc_runtime, busybox_image, script)
    await until(lambda: lxc_runtime.output.read_log("1.1.1", "stdout", 0, 1).data)
    assert (await lxc_runtime.meter.disk_usage())["1.1.1"] // MIB == 8
    assert (await lxc_runtime.meter.written_bytes())["1.1.1"] >= 8 * MIB


async def test_deleted_file_that_is_only_mapped_counts(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    program = "cp /bin/busybox /sh; dd if=/dev/zero bs=1M count=8 >>/sh"
    await start(lxc_runtime, busybox_image, f"{program}; /sh -c 'rm /sh; echo; sleep 600; true'")
    await until(lambda: lxc_runtime.output.read_log("1.1.1", "stdout", 0, 1).data)
    assert 8 * MIB < (await lxc_runtime.meter.disk_usage())["1.1.1"] < 16 * MIB
