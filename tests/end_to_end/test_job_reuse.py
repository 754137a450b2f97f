"""Separate batch scripts of one owner share a container, and each behaves as it would in a new one."""

import math
import os
import subprocess
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trio

from node.containers.runtime import launcher, shutdown
from node.containers.runtime.errors import EnterError
from node.containers.runtime.index import WARM_PREFIX
from node.containers.runtime.limits import AdditionalLimits
from node.containers.runtime.lxc import job_reuse, warm_containers
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import DEFAULT_PATH, ContainerSpec, HostFolders, Login, Session
from node.host.cgroups import ExtraLimits
from scheduler.model.spec.limits import Rlimit
from tests.waiting import fail_on_hang, until

pytestmark = [pytest.mark.lxc, pytest.mark.root]

NOBODY = 65534
MIB = 1 << 20
PATH = ("PATH", DEFAULT_PATH)
WAIT = "echo ready; sleep 600"
SURVEY = """
cat $0; env | sort; pwd; id; umask; ulimit -a
ls -A /tmp /dev/shm /run/.mqueue /run/job /run/user/*; stat -c '%s %a' /run/job/steps; ipcs
grep -lx sleep /proc/[0-9]*/comm; ls /proc/self/fd
grep -E '^(Cpus_allowed|Sig(Blk|Ign)|Cap|NoNew)' /proc/self/status; cat /proc/self/oom_score_adj
df --output=size /dev/shm; grep ' /dev/shm ' /proc/mounts
cd /sys/fs/cgroup; cat memory.max cpu.max memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us
"""
LITTER = """
set -e
for directory in /tmp /dev/shm /run/user/*; do mkdir $directory/left; echo left >$directory/left/file; done
touch /run/.mqueue/left; ipcmk -M 4096; ipcmk -Q; ipcmk -S 1
echo left >/run/job/steps; chmod 400 /run/job/steps
setsid sleep 600 &
"""
SLOW_CHILD = "(trap 'sleep 0.3; echo saved; exit' TERM; echo ready; while :; do sleep 0.05; done) 2>/dev/null & wait"


class Finished(NamedTuple):
    exit: Exit
    output: str
    within: str
    """The name of the job's warm container, or ""."""


class Jobs:
    """Runs batch scripts with the login profile."""

    def __init__(self, runtime: LxcRuntime) -> None:
        self.runtime = runtime
        self._ids = count(1)

    async def prepare(self, script: str, first_line: str = "#!/bin/bash", **changes: Any) -> ContainerSpec:
        spec = ContainerSpec(
            name=f"{next(self._ids)}.0.1",
            argv=(launcher.SCRIPT,),
            script=f"{first_line}\n{script}\n",
            env=(PATH,),
            memory_bytes=64 * MIB,
            cpu_milli=1000,
            cpu_limit_milli=1000,
            pids_max=50,
            session=Session(NOBODY, NOBODY),
            login=Login(),
            host_folders=HostFolders(system=True),
            host_network=True,
            reuse_owner="nobody",
        )
        spec = replace(spec, **changes)
        await self.runtime.reserve(spec)
        await self.runtime.prepare(spec)
        return spec

    async def start(self, script: str, **changes: Any) -> ContainerSpec:
        """Start a script, and wait until it has printed `ready`."""
        spec = await self.prepare(script, **changes)
        await self.runtime.start(spec)
        await until(lambda: "ready" in self.output(spec))
        return spec

    async def finish(self, spec: ContainerSpec) -> Finished:
        with fail_on_hang():
            exit_ = await self.runtime.wait(spec.name)
        return Finished(exit_, self.output(spec), self.runtime._index.directory(spec.name).spec().within)

    async def run(self, script: str = "", **changes: Any) -> Finished:
        spec = await self.prepare(script, **changes)
        await self.runtime.start(spec)
        return await self.finish(spec)

    async def warm_up(self) -> str:
        """Return the name of a warm container that has run one job."""
        assert (await self.run()).within == ""
        container = (await self.run()).within
        assert container
        return container

    def output(self, spec: ContainerSpec) -> str:
        logs = (self.runtime.output.read_log(spec.name, stream, 0, 1 << 16) for stream in ("stdout", "stderr"))
        return b"".join(log.data for log in logs).decode()


@pytest.fixture
def jobs(lxc_runtime: LxcRuntime, monkeypatch: pytest.MonkeyPatch) -> Jobs:
    """Disable the timeouts, and hide the changes that concurrent tests make to the host."""
    monkeypatch.setattr(warm_containers, "JOBS_IDLE_S", math.inf)
    monkeypatch.setattr(job_reuse, "JOBS_IDLE_S", math.inf)
    monkeypatch.setattr(job_reuse, "_run_entries", set)
    all_mounts = job_reuse.JobReuse._mounts

    def own_mounts(self: job_reuse.JobReuse, process: str) -> list[list[bytes]]:
        return [mount for mount in all_mounts(self, process) if mount[4].endswith(b"/later-%d" % os.getpid())]

    monkeypatch.setattr(job_reuse.JobReuse, "_mounts", own_mounts)
    return Jobs(lxc_runtime)


async def test_job_sees_the_same_as_in_a_new_container_after_a_different_job(jobs: Jobs) -> None:
    container = await jobs.warm_up()
    other = {
        "env": (PATH, ("SECRET", "x" * 5000)),
        "workdir": "/usr",
        "session": Session(NOBODY, NOBODY, umask=0o077),
        "memory_bytes": 200 * MIB,
        "cpu_limit_milli": 1500,
        "oom_score": 700,
        "limits": AdditionalLimits(ExtraLimits(cores=(max(os.sched_getaffinity(0)),))),
    }
    for earlier, later in ((other, {}), ({}, other)):
        expected = await jobs.run(SURVEY, **later, reuse_owner="")
        littered = await jobs.run(LITTER + "#" * 5000, **earlier)
        assert littered.exit.exit_code == 0, littered
        found = await jobs.run(SURVEY, **later)
        assert (expected.within, littered.within, found.within) == ("", container, container)
        assert found.output == expected.output


@pytest.mark.skipif(os.uname().machine != "x86_64", reason="uses the system call numbers of x86-64")
async def test_each_job_has_its_own_session_keyring(jobs: Jobs) -> None:
    container = await jobs.warm_up()
    keyring_id = "perl -e 'print syscall(250, 0, -3, 0)'"
    first = await jobs.run(keyring_id)
    second = await jobs.run(keyring_id)
    assert first.within == second.within == container
    assert first.output != second.output or first.output == "-1"


async def test_jobs_that_need_another_setup_get_another_container(jobs: Jobs) -> None:
    container = await jobs.warm_up()
    for changes in (
        {"reuse_owner": "other"},
        {"session": Session(NOBODY, NOBODY, groups=(100,))},
        {"login": Login(("c 1:3 rw",))},
        {"limits": AdditionalLimits(rlimits=(Rlimit(name="nofile", soft=100),))},
    ):
        assert (await jobs.run(**changes)).within != container, changes
    assert (await jobs.run()).within == container


async def test_job_sees_the_current_mounts_of_the_host(jobs: Jobs) -> None:
    await jobs.warm_up()
    directory = Path(f"/var/tmp/later-{os.getpid()}")
    await trio.run_process(["mount", "--mkdir", "-t", "tmpfs", "later", directory])
    try:
        await trio.Path(directory / "mounted").touch()
        assert (await jobs.run(f"ls {directory}")).output == "mounted\n"
        await trio.run_process(["umount", directory])
        assert (await jobs.run(f"ls {directory}")).output == ""
    finally:
        await trio.run_process(["umount", "--quiet", directory], check=False)
        await trio.Path(directory).rmdir()


async def test_usage_excludes_earlier_jobs(jobs: Jobs) -> None:
    container = await jobs.warm_up()
    busy = await jobs.run("dd if=/dev/zero of=/dev/null bs=16M count=60")
    idle = await jobs.run()
    assert busy.within == idle.within == container
    assert idle.exit.memory_peak_bytes < 8 * MIB < busy.exit.memory_peak_bytes
    assert idle.exit.cpu_ns < busy.exit.cpu_ns / 2


async def test_cgroup_shows_no_earlier_usage_that_the_kernel_can_reset(jobs: Jobs) -> None:
    container = await jobs.warm_up()
    busy = await jobs.run("dd if=/dev/zero of=/dev/null bs=16M count=60")
    reader = await jobs.run("cd /sys/fs/cgroup; cat memory.peak cpuacct/cpuacct.usage memory/*.max_usage_in_bytes 2>&-")
    assert busy.within == reader.within == container
    counters = [int(word) for word in reader.output.split()]
    if await trio.Path("/sys/fs/cgroup/cgroup.controllers").exists():
        assert all(peak_bytes <= job_reuse.PEAK_BYTES_MAX for peak_bytes in counters)
    else:
        cpu_ns, *peaks_bytes = counters
        assert cpu_ns < busy.exit.cpu_ns
        assert max(peaks_bytes) < 16 * MIB


@pytest.mark.parametrize(("interpreter", "exit_code"), [("/no/such", 127), ("/etc/passwd", 126)])
async def test_bad_interpreter_is_named(jobs: Jobs, interpreter: str, exit_code: int) -> None:
    finished = await jobs.run(first_line=f"#! {interpreter} -e")
    assert finished.exit.exit_code == exit_code
    assert f"bad interpreter({interpreter}): " in finished.output


async def test_temporary_files_are_not_reported_as_memory_and_their_peak_retires_the_container(jobs: Jobs) -> None:
    """The script writes between two of the supervisor's samples."""
    container = await jobs.warm_up()
    writer = await jobs.run("sleep 1.1; dd if=/dev/zero of=/tmp/file bs=1M count=40")
    assert writer.within == container
    assert writer.exit.memory_peak_bytes < 16 * MIB
    assert (await jobs.run()).within != container


async def test_job_runs_out_of_memory_at_its_own_limit(jobs: Jobs) -> None:
    container = await jobs.warm_up()
    allocate = "dd if=/dev/zero of=/dev/null bs=48M count=1"
    killed = await jobs.run(allocate, memory_bytes=32 * MIB)
    assert (killed.within, killed.exit.oom_killed) == (container, True)
    large = await jobs.run(allocate)
    assert large.within != container
    assert (large.exit.exit_code, large.exit.oom_killed) == (0, False)
    assert (await jobs.run()).within == ""


@pytest.mark.parametrize("cause", ["cancel", "time limit", "shutdown"])
async def test_children_of_a_stopped_script_get_the_grace_period(jobs: Jobs, cause: str) -> None:
    container = await jobs.warm_up()
    spec = await jobs.start(SLOW_CHILD, stop_grace_s=600)
    if cause == "cancel":
        await jobs.runtime.stop(spec.name, 600)
    elif cause == "time limit":
        await jobs.runtime.limits.update(replace(spec, time_limit_s=0.001))
    else:
        await shutdown.stop_all(shutdown.running_containers(jobs.runtime._root))
    stopped = await jobs.finish(spec)
    assert (stopped.within, stopped.output) == (container, "ready\nsaved\n")
    assert stopped.exit.timed_out == (cause == "time limit")


async def test_child_that_ignores_the_stop_signal_is_killed_after_the_grace_period(jobs: Jobs) -> None:
    container = await jobs.warm_up()
    spec = await jobs.start(f"(trap '' TERM; {WAIT}) & wait")
    await jobs.runtime.stop(spec.name, 0.2)
    stopped = await jobs.finish(spec)
    assert (stopped.within, stopped.exit.error) == (container, None)
    assert stopped.exit.signal


async def test_job_can_be_suspended_resized_entered_and_signalled(jobs: Jobs) -> None:
    container = await jobs.warm_up()
    runtime = jobs.runtime
    spec = await jobs.start(f"trap 'exit 7' USR1; {WAIT} & wait", env=(PATH, ("MINE", "yes")))
    await runtime.freezer.freeze(spec.name)
    assert runtime.freezer.is_frozen(spec.name)
    await runtime.freezer.thaw(spec.name)
    await runtime.limits.update(replace(spec, memory_bytes=128 * MIB))
    line = "echo $MINE; cd /sys/fs/cgroup; cat memory.max || cat memory/memory.limit_in_bytes"
    command = [*runtime.access.attach_command(spec.name).command, "sh", "-c", line]
    entered = await trio.run_process(command, capture_stdout=True, stderr=subprocess.DEVNULL)
    assert entered.stdout.decode().split() == ["yes", str(128 * MIB)]
    await runtime.signal(spec.name, "USR1", "command")
    signalled = await jobs.finish(spec)
    assert (signalled.within, signalled.exit.exit_code) == (container, 7)
    assert (await jobs.run()).within != container


async def test_finished_job_gives_no_access_to_its_successor(jobs: Jobs) -> None:
    await jobs.warm_up()
    earlier = await jobs.start("echo ready")
    await jobs.finish(earlier)
    await jobs.start(WAIT)
    assert jobs.runtime.meter.usage_of(earlier.name) is None
    with pytest.raises(EnterError):
        jobs.runtime.access.attach_command(earlier.name)


async def test_job_whose_start_is_delayed_gets_its_own_container(jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    container = await jobs.warm_up()
    spec = await jobs.prepare("echo ran")
    monkeypatch.setattr(warm_containers, "READY_S", 0)
    await jobs.runtime.kill(container)
    await jobs.runtime.start(spec)
    delayed = await jobs.finish(spec)
    assert (delayed.within, delayed.output, delayed.exit.exit_code) == ("", "ran\n", 0)


async def test_idle_container_is_removed(jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    container = await jobs.warm_up()
    monkeypatch.setattr(warm_containers, "JOBS_IDLE_S", 0)
    await until(lambda: not any(jobs.runtime._root.glob(f"{WARM_PREFIX}*")))
    assert not jobs.runtime._cgroups.exists(container)
