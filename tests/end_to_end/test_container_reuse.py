"""Tasks that run one after another in a reused container each see it as if it were new."""

import math
import os
import shutil
import signal
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from node.containers.runtime.index import WARM_PREFIX
from node.containers.runtime.lxc import filesystems, warm_containers
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec, FileMounts
from tests.waiting import until

TRACES = Path(__file__).with_name("traces.c")

pytestmark = [pytest.mark.lxc, pytest.mark.root]


@pytest.fixture(autouse=True)
def idle_timeout_s(monkeypatch: pytest.MonkeyPatch) -> float:
    """Disable the removal of idle containers, which a slow step would trigger. Return the default timeout."""
    default_s = warm_containers.IDLE_S
    monkeypatch.setattr(warm_containers, "IDLE_S", math.inf)
    return default_s


def spec(image: Path, index: int, line: str, **changes: object) -> ContainerSpec:
    fields: dict[str, object] = {
        "name": f"1.{index}.1",
        "argv": ("sh", "-c", line),
        "rootfs": image,
        "user_base": 300_000,
        "memory_bytes": 64 << 20,
        "pids_max": 30,
        "tmpfs_bytes": 8 << 20,
        "reuse": "1",
    }
    return ContainerSpec(**{**fields, **changes})  # type: ignore[arg-type]


async def start_task(runtime: LxcRuntime, wanted: ContainerSpec) -> None:
    await runtime.reserve(wanted)
    await runtime.prepare(wanted)
    await runtime.start(wanted)


async def run(runtime: LxcRuntime, wanted: ContainerSpec) -> tuple[Exit, str]:
    """Run a task and return its exit status and combined output."""
    await start_task(runtime, wanted)
    with trio.fail_after(60):
        exit_status = await runtime.wait(wanted.name)
    output = b"".join(runtime.output.read_log(wanted.name, stream, 0, 1 << 16).data for stream in ("stdout", "stderr"))
    await runtime.remove(wanted.name)
    return exit_status, output.decode()


def containers(runtime: LxcRuntime) -> list[str]:
    return [path.name for path in runtime._root.iterdir() if path.name.startswith(WARM_PREFIX)]


async def test_task_sees_no_processes_or_temporary_files_of_previous_task(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = (
        "ls -A /tmp /dev/shm; ps -o comm >/dev/shm/p; sort /dev/shm/p; "
        "mkdir -p /tmp/a/b; touch /tmp/a/b/c /dev/shm/d /kept; "
    )
    first, output = await run(lxc_runtime, spec(busybox_image, 0, f"{line} sleep 1000 & exit 7"))
    second, again = await run(lxc_runtime, spec(busybox_image, 1, f"ls -d /kept; {line} sleep 1000 & exit 8"))
    assert (first.exit_code, second.exit_code) == (7, 8)
    assert again == f"/kept\n{output}", "the image's own files are as those before left them"
    assert len(containers(lxc_runtime)) == 1


async def test_ports_and_ipc_objects_are_gone_for_next_task(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    compiler = shutil.which("gcc") or shutil.which("cc")
    if compiler is None:
        pytest.skip("no C compiler")
    program = busybox_image / "bin" / "traces"
    subprocess.run([compiler, "-static", "-o", str(program), str(TRACES), "-lrt"], check=True, capture_output=True)
    kinds = ("port", "shared memory", "semaphores", "queue", "named queue")
    new = "".join(f"{kind}: made\n" for kind in kinds)
    for index, user in enumerate(("0", "0", "1000", "0")):
        exit_status, output = await run(lxc_runtime, spec(busybox_image, index, f"traces {user}"))
        assert (exit_status.exit_code, output) == (0, new)
        assert lxc_runtime.is_reusable("kept.1.0.1") == (index < 2), "root there can't remove what is another user's"


async def test_read_only_directories_are_gone_for_next_task(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    line = "ls -A /tmp; mkdir -p /tmp/a/b; echo there >/tmp/a/b/c; chmod 500 /tmp/a/b /tmp/a"
    for index in range(3):
        exit_status, output = await run(lxc_runtime, spec(busybox_image, index, line, user=(1000, 1000)))
        assert (exit_status.exit_code, output) == (0, "")
    assert len(containers(lxc_runtime)) == 1


async def test_each_task_has_own_environment_output_and_confinement(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = (
        "env | sort; id; grep -E 'Cap|Seccomp:|NoNewPrivs' /proc/self/status; ulimit -n; pwd; umask; ls /proc/self/fd"
    )
    env = (("ONE", "a b"), ("TWO", "x\ny"))
    dedicated = await run(lxc_runtime, spec(busybox_image, 0, line, env=env, reuse=""))
    for index in (1, 2):
        assert (await run(lxc_runtime, spec(busybox_image, index, line, env=env)))[1] == dedicated[1]


async def test_limits_signals_and_timeouts_do_not_affect_next_task(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    late, _ = await run(lxc_runtime, spec(busybox_image, 0, "sleep 600", time_limit_s=0.3, stop_grace_s=1.0))
    assert (late.timed_out, late.signal) == (True, 15)
    full, _ = await run(lxc_runtime, spec(busybox_image, 1, "x=a; while :; do x=$x$x; done"))
    assert (full.oom_killed, full.exit_code) == (True, 137)
    stubborn = spec(busybox_image, 2, "trap '' TERM; while :; do sleep 0.1; done")
    await start_task(lxc_runtime, stubborn)
    usage = lxc_runtime.meter.usage()[stubborn.name]
    of_all_ns = lxc_runtime._cgroups.counters.cpu_ns(f"{lxc_runtime._warm.container_of(stubborn.name)}/payload")
    assert usage.pids > 0
    assert usage.cpu_ns <= of_all_ns - full.cpu_ns - late.cpu_ns
    await lxc_runtime.kill(stubborn.name)
    assert (await lxc_runtime.wait(stubborn.name)).exit_code == 137
    exit_status, _ = await run(lxc_runtime, spec(busybox_image, 3, "true"))
    assert (exit_status.exit_code, exit_status.oom_killed) == (0, False)
    assert exit_status.memory_peak_bytes < 32 << 20
    assert exit_status.cpu_ns < 2e9


async def test_task_that_kills_all_processes_does_not_affect_next_task(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    for index in range(2):
        exit_status, _ = await run(lxc_runtime, spec(busybox_image, index, "kill -9 -1; sleep 60"))
        assert (exit_status.exit_code, exit_status.signal, exit_status.error) == (137, 9, None)
    assert (await run(lxc_runtime, spec(busybox_image, 2, "echo here")))[1] == "here\n"


async def test_writes_to_root_do_not_use_up_later_tasks_quota(
    lxc_runtime: LxcRuntime, busybox_image: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = FileMounts(root_bytes=16 << 20)
    for index in range(3):
        line = f"dd if=/dev/zero of=/left{index} bs=1M count=10 2>/dev/null && echo written"
        _, output = await run(lxc_runtime, spec(busybox_image, index, line, files=files))
        assert output == "written\n"
    monkeypatch.setattr(filesystems, "LEFTOVER_BYTES_MAX", 1 << 20)
    await run(lxc_runtime, spec(busybox_image, 3, "true"))
    await run(lxc_runtime, spec(busybox_image, 4, "dd if=/dev/zero of=/left bs=1M count=2", reuse="2"))
    await until(lambda: "kept.1.4.1" not in containers(lxc_runtime))
    assert "kept.1.3.1" in containers(lxc_runtime)


async def test_container_with_killed_supervisor_is_not_reused(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    frozen = spec(busybox_image, 0, "sleep 600")
    await start_task(lxc_runtime, frozen)
    await lxc_runtime.freezer.freeze(frozen.name)
    os.kill(lxc_runtime._children[frozen.name].pid, signal.SIGKILL)
    assert (await lxc_runtime.wait(frozen.name)).exit_code is None
    assert (await run(lxc_runtime, spec(busybox_image, 1, "echo here")))[1] == "here\n"


async def test_next_task_uses_recreated_working_directory(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    line = "mkdir /srv/here/made && busybox rm -r /srv/here && mkdir /srv/here"
    for index in range(2):
        exit_status, output = await run(lxc_runtime, spec(busybox_image, index, f"ls -A; {line}", workdir="/srv/here"))
        assert (exit_status.exit_code, output) == (0, "")
    exit_status, output = await run(
        lxc_runtime, spec(busybox_image, 2, "echo there >file; cat /srv/here/file", workdir="/srv/here")
    )
    assert (exit_status.exit_code, output) == (0, "there\n")


async def test_container_helper_does_not_count_against_task_pid_limit(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    exit_status, output = await run(lxc_runtime, spec(busybox_image, 0, "echo here", pids_max=2))
    assert (exit_status.exit_code, output) == (0, "here\n"), "its own and the container's first"


async def test_only_identical_tasks_share_container_and_idle_ones_are_removed(
    lxc_runtime: LxcRuntime, busybox_image: Path, idle_timeout_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    sleeping = spec(busybox_image, 0, "sleep 600")
    await start_task(lxc_runtime, sleeping)
    await run(lxc_runtime, spec(busybox_image, 1, "true"))
    await run(lxc_runtime, spec(busybox_image, 2, "true", memory_bytes=32 << 20))
    await run(lxc_runtime, spec(busybox_image, 3, "true", reuse="2"))
    await run(lxc_runtime, spec(busybox_image, 4, "true"))
    assert len(containers(lxc_runtime)) == 4, "one in use, one for each kind"
    monkeypatch.setattr(warm_containers, "IDLE_S", idle_timeout_s)
    await until(lambda: len(containers(lxc_runtime)) <= 1)
    await lxc_runtime.kill(sleeping.name)


async def test_missing_command_is_reported_in_reused_container(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    exit_status, _ = await run(lxc_runtime, replace(spec(busybox_image, 0, ""), argv=("nothing",)))
    assert (exit_status.exit_code, exit_status.error) == (127, "command nothing was not found in the image")


async def test_task_in_reused_container_survives_agent_restart(
    lxc_runtime: LxcRuntime, busybox_image: Path, program: tuple[str, ...]
) -> None:
    running = spec(busybox_image, 0, "trap 'echo done; exit 3' TERM; while :; do sleep 0.1; done")
    await start_task(lxc_runtime, running)
    await run(lxc_runtime, spec(busybox_image, 1, "true"))
    restarted_runtime = LxcRuntime(lxc_runtime._root.parent, program, lxc_runtime._cgroups.root)
    (container,) = await restarted_runtime.recover()
    assert (container.name, container.running) == (running.name, True)
    assert len(containers(restarted_runtime)) == 1, "the idle one is of no use any more"
    assert set(restarted_runtime.meter.usage()) == {running.name}, "the agent reads each name as a task's ID"
    await restarted_runtime.stop(running.name, 30)
    assert (await restarted_runtime.wait(running.name)).exit_code == 3
    assert restarted_runtime.output.read_log(running.name, "stdout", 0, 100).data == b"done\n"


@pytest.mark.parametrize(("grace_s", "exit_code"), [(0, 137), (30, 143)])
async def test_task_that_is_stopped_as_it_starts_does_not_succeed(
    lxc_runtime: LxcRuntime, busybox_image: Path, grace_s: float, exit_code: int
) -> None:
    wanted = spec(busybox_image, 0, "exec sleep 60")
    await lxc_runtime.reserve(wanted)
    await lxc_runtime.prepare(wanted)
    # The supervisor finds the request as soon as it has sent the command to the container.
    lxc_runtime._index.existing(wanted.name).write("stop", str(grace_s * 1000).encode())
    await lxc_runtime.start(wanted)
    assert (await lxc_runtime.wait(wanted.name)).exit_code == exit_code
