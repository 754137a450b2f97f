"""Tasks that follow each other in one container: each finds it as if it were its own."""

from __future__ import annotations

import math
import os
import shutil
import signal
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from node.containers.runtime.lxc import layer_usage, warm_containers
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec, FileMounts

TRACES = Path(__file__).with_name("traces.c")

pytestmark = [pytest.mark.lxc, pytest.mark.root]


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


async def begin(runtime: LxcRuntime, wanted: ContainerSpec) -> None:
    await runtime.reserve(wanted)
    await runtime.prepare(wanted)
    await runtime.start(wanted)


async def run(runtime: LxcRuntime, wanted: ContainerSpec) -> tuple[Exit, str]:
    """Return how it ended and all that it wrote."""
    await begin(runtime, wanted)
    with trio.fail_after(60):
        ending = await runtime.wait(wanted.name)
    said = b"".join(runtime.read_log(wanted.name, stream, 0, 1 << 16).data for stream in ("stdout", "stderr"))
    await runtime.remove(wanted.name)
    return ending, said.decode()


def containers(runtime: LxcRuntime) -> list[str]:
    return [path.name for path in runtime._root.iterdir() if path.name.startswith(warm_containers.PREFIX)]


async def test_each_finds_no_process_and_no_temporary_file_of_the_one_before(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = (
        "ls -A /tmp /dev/shm; ps -o comm >/dev/shm/p; sort /dev/shm/p; "
        "mkdir -p /tmp/a/b; touch /tmp/a/b/c /dev/shm/d /kept; "
    )
    first, said = await run(lxc_runtime, spec(busybox_image, 0, f"{line} sleep 1000 & exit 7"))
    second, again = await run(lxc_runtime, spec(busybox_image, 1, f"ls -d /kept; {line} sleep 1000 & exit 8"))
    assert (first.exit_code, second.exit_code) == (7, 8)
    assert again == f"/kept\n{said}", "the image's own files are as those before left them"
    assert len(containers(lxc_runtime)) == 1


async def test_what_a_task_shared_or_served_is_gone_for_the_next(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    compiler = shutil.which("gcc") or shutil.which("cc")
    if compiler is None:
        pytest.skip("no C compiler")
    program = busybox_image / "bin" / "traces"
    subprocess.run([compiler, "-static", "-o", str(program), str(TRACES), "-lrt"], check=True, capture_output=True)
    kinds = ("port", "shared memory", "semaphores", "queue", "named queue")
    new = "".join(f"{kind}: made\n" for kind in kinds)
    for index, user in enumerate(("0", "0", "1000", "0")):
        ending, said = await run(lxc_runtime, spec(busybox_image, index, f"traces {user}"))
        assert (ending.exit_code, said) == (0, new)
        assert lxc_runtime.runs("kept.1.0.1") == (index < 2), "root there can't remove what is another user's"


async def test_folders_that_may_not_be_written_are_gone_for_the_next(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = "ls -A /tmp; mkdir -p /tmp/a/b; echo there >/tmp/a/b/c; chmod 500 /tmp/a/b /tmp/a"
    for index in range(3):
        ending, said = await run(lxc_runtime, spec(busybox_image, index, line, user=(1000, 1000)))
        assert (ending.exit_code, said) == (0, "")
    assert len(containers(lxc_runtime)) == 1


async def test_each_has_its_own_environment_output_and_confinement(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = (
        "env | sort; id; grep -E 'Cap|Seccomp:|NoNewPrivs' /proc/self/status; ulimit -n; pwd; umask; ls /proc/self/fd"
    )
    env = (("ONE", "a b"), ("TWO", "x\ny"))
    own = await run(lxc_runtime, spec(busybox_image, 0, line, env=env, reuse=""))
    for index in (1, 2):
        assert (await run(lxc_runtime, spec(busybox_image, index, line, env=env)))[1] == own[1]


async def test_limits_signals_and_time_hold_for_one_and_not_for_the_next(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    late, _ = await run(lxc_runtime, spec(busybox_image, 0, "sleep 60", time_limit_s=0.3, stop_grace_s=1.0))
    assert (late.timed_out, late.signal) == (True, 15)
    full, _ = await run(lxc_runtime, spec(busybox_image, 1, "x=a; while :; do x=$x$x; done"))
    assert (full.oom_killed, full.exit_code) == (True, 137)
    stubborn = spec(busybox_image, 2, "trap '' TERM; while :; do sleep 0.1; done")
    await begin(lxc_runtime, stubborn)
    usage = lxc_runtime.usage()[stubborn.name]
    of_all_ns = lxc_runtime._cgroups.usage(lxc_runtime._kept.container_of(stubborn.name))[1]
    assert usage.pids > 0
    assert usage.cpu_ns <= of_all_ns - full.cpu_ns - late.cpu_ns
    await lxc_runtime.kill(stubborn.name)
    assert (await lxc_runtime.wait(stubborn.name)).exit_code == 137
    ending, _ = await run(lxc_runtime, spec(busybox_image, 3, "true"))
    assert (ending.exit_code, ending.oom_killed) == (0, False)
    assert ending.memory_peak_bytes < 32 << 20
    assert ending.cpu_ns < 2e9


async def test_a_task_that_kills_all_it_sees_ends_itself_and_not_the_next(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    for index in range(2):
        ending, _ = await run(lxc_runtime, spec(busybox_image, index, "kill -9 -1; sleep 60"))
        assert (ending.exit_code, ending.signal, ending.error) == (137, 9, None)
    assert (await run(lxc_runtime, spec(busybox_image, 2, "echo here")))[1] == "here\n"


async def test_what_tasks_write_over_the_image_takes_no_room_from_others(
    lxc_runtime: LxcRuntime, busybox_image: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = FileMounts(root_bytes=16 << 20)
    for index in range(3):
        line = f"dd if=/dev/zero of=/left{index} bs=1M count=10 2>/dev/null && echo written"
        _, said = await run(lxc_runtime, spec(busybox_image, index, line, files=files))
        assert said == "written\n"
    monkeypatch.setattr(layer_usage, "LEFT_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(warm_containers, "IDLE_S", math.inf)
    await run(lxc_runtime, spec(busybox_image, 3, "true"))
    await run(lxc_runtime, spec(busybox_image, 4, "dd if=/dev/zero of=/left bs=1M count=2", reuse="2"))
    with trio.fail_after(30):
        while "kept.1.4.1" in containers(lxc_runtime):
            await trio.sleep(0.1)
    assert "kept.1.3.1" in containers(lxc_runtime)


async def test_no_task_follows_in_a_container_whose_supervisor_was_killed(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    frozen = spec(busybox_image, 0, "sleep 60")
    await begin(lxc_runtime, frozen)
    await lxc_runtime.freeze(frozen.name)
    os.kill(lxc_runtime._children[frozen.name].pid, signal.SIGKILL)
    assert (await lxc_runtime.wait(frozen.name)).exit_code is None
    assert (await run(lxc_runtime, spec(busybox_image, 1, "echo here")))[1] == "here\n"


async def test_a_working_directory_that_was_made_anew_is_the_next_ones(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = "mkdir /srv/here/made && busybox rm -r /srv/here && mkdir /srv/here"
    for index in range(2):
        ending, said = await run(lxc_runtime, spec(busybox_image, index, f"ls -A; {line}", workdir="/srv/here"))
        assert (ending.exit_code, said) == (0, "")
    ending, said = await run(
        lxc_runtime, spec(busybox_image, 2, "echo there >file; cat /srv/here/file", workdir="/srv/here")
    )
    assert (ending.exit_code, said) == (0, "there\n")


async def test_what_keeps_a_container_counts_for_none_of_a_tasks_processes(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    ending, said = await run(lxc_runtime, spec(busybox_image, 0, "echo here", pids_max=2))
    assert (ending.exit_code, said) == (0, "here\n"), "its own and the container's first"


async def test_only_equal_tasks_share_a_kept_container_and_idle_ones_are_removed(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    sleeping = spec(busybox_image, 0, "sleep 60")
    await begin(lxc_runtime, sleeping)
    await run(lxc_runtime, spec(busybox_image, 1, "true"))
    await run(lxc_runtime, spec(busybox_image, 2, "true", memory_bytes=32 << 20))
    await run(lxc_runtime, spec(busybox_image, 3, "true", reuse="2"))
    await run(lxc_runtime, spec(busybox_image, 4, "true"))
    assert len(containers(lxc_runtime)) == 4, "one in use, one for each kind"
    with trio.fail_after(30):
        while len(containers(lxc_runtime)) > 1:
            await trio.sleep(0.1)
    await lxc_runtime.kill(sleeping.name)


async def test_a_command_that_is_not_there_is_told_as_ever(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    ending, _ = await run(lxc_runtime, replace(spec(busybox_image, 0, ""), argv=("nothing",)))
    assert (ending.exit_code, ending.error) == (127, "the image has no command nothing")


async def test_what_runs_in_one_outlives_its_agent(
    lxc_runtime: LxcRuntime, busybox_image: Path, program: tuple[str, ...]
) -> None:
    running = spec(busybox_image, 0, "trap 'echo done; exit 3' TERM; while :; do sleep 0.1; done")
    await begin(lxc_runtime, running)
    await run(lxc_runtime, spec(busybox_image, 1, "true"))
    next_life = LxcRuntime(lxc_runtime._root.parent, program, lxc_runtime._cgroups.root)
    (container,) = await next_life.recover()
    assert (container.name, container.running) == (running.name, True)
    assert len(containers(next_life)) == 1, "the idle one is of no use any more"
    await next_life.stop(running.name, 30)
    assert (await next_life.wait(running.name)).exit_code == 3
    assert next_life.read_log(running.name, "stdout", 0, 100).data == b"done\n"
