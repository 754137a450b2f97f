"""The contract of `node.containers.runtime.protocol`, tested against every container runtime."""

import io
import os
import shutil
import signal
import subprocess
import tarfile
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, get_args

import psutil
import pytest
import trio

from node.containers.runtime import compiler, launcher, steps, supervisor
from node.containers.runtime.errors import (
    FEATURE_DESCRIPTIONS,
    ContainerError,
    SpecError,
    StartError,
    UnknownContainerError,
    UnsupportedError,
    UpdateError,
)
from node.containers.runtime.factory import lxc_problems
from node.containers.runtime.limits import AdditionalLimits
from node.containers.runtime.logs import read_log
from node.containers.runtime.lxc import cgroup_joiner
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.process import ProcessRuntime
from node.containers.runtime.protocol import Exit, SignalTarget
from node.containers.runtime.runtime import Runtime
from node.containers.runtime.spec import (
    ContainerSpec,
    Feature,
    FileMounts,
    Privileges,
    VolumeMount,
    missing_features,
    without_unsupported,
)
from node.host.cgroups import ExtraLimits
from node.host.devices.cdi import Device, HostFile
from node.host.mounts.volumes import VolumeRoot
from node.network.bridges import ensure_bridge, remove_interface
from node.network.interface import NetworkSpec
from scheduler.model.spec.files import Scratch, Tmpfs
from scheduler.model.spec.limits import Rlimit
from scheduler.model.write_lease import HeldLease
from tests.conftest import shared_directory
from tests.node.containers.runtime.fake_runtime import FakeHost, FakeRuntime
from tests.sanitizers import SanitizedProgram, with_traps
from tests.waiting import fail_on_hang, until

BUSYBOX = shutil.which("busybox")
LXC_MISSING = [*lxc_problems(), *([] if BUSYBOX else ["no busybox"])]
needs_lxc = pytest.mark.skipif(bool(LXC_MISSING), reason="; ".join(LXC_MISSING))
TRAPPING_LAUNCHER = with_traps(launcher.LAUNCHER, "-static")
TRAPPING_LIBRARY = with_traps(cgroup_joiner.LIBRARY, "-shared", "-fPIC")
BACKENDS = [
    "fake",
    "process",
    pytest.param("lxc", marks=[pytest.mark.lxc, pytest.mark.root, needs_lxc]),
    pytest.param("process sanitized", marks=pytest.mark.long),
    pytest.param("lxc sanitized", marks=[pytest.mark.lxc, pytest.mark.root, pytest.mark.long, needs_lxc]),
]


@dataclass
class Backend:
    """A runtime under test, with test commands in the form that it understands.

    Each call of `open` returns a new handle on the same containers, as a restarted agent would have.
    """

    kind: str
    open: Callable[[], Runtime]
    base: dict[str, Any]

    def spec(self, name: str, argv: tuple[str, ...], **changes: Any) -> ContainerSpec:
        return ContainerSpec(name=name, argv=argv, **{**self.base, **changes})

    def _command(self, fake: tuple[str, ...], shell: str) -> tuple[str, ...]:
        return fake if self.kind == "fake" else ("/bin/sh", "-c", shell)

    def exits(self, code: int) -> tuple[str, ...]:
        return self._command(("exit", str(code)), f"exit {code}")

    def sleeps(self, seconds: float, code: int = 0) -> tuple[str, ...]:
        return self._command(("sleep", str(seconds), str(code)), f"sleep {seconds}; exit {code}")

    def ignores_sigterm(self) -> tuple[str, ...]:
        return self._command(("stubborn",), "trap '' TERM; echo deaf; while :; do sleep 1; done")

    def traps(self, name: str, code: int) -> tuple[str, ...]:
        line = f"trap 'exit {code}' {name}; trap '' TERM; echo deaf; while :; do sleep 0.05; done"
        return self._command(("traps", name, str(code)), line)

    def prints_umask(self) -> tuple[str, ...]:
        return self._command(("write", "0022"), "umask")

    def writes(self, text: str) -> tuple[str, ...]:
        return self._command(("write", text), f"echo {text}")


@pytest.fixture(scope="module")
def sanitized_supervisor() -> Iterator[SanitizedProgram]:
    """Yield the supervisor with ASan and UBSan, and prebuild the launcher and LXC's library with UBSan beside it."""
    with shared_directory("sanitized") as directory:
        sanitized = SanitizedProgram(supervisor.SUPERVISOR, directory)
        compiler.ensure_compiled(TRAPPING_LAUNCHER, directory).chmod(0o755)
        compiler.ensure_compiled(TRAPPING_LIBRARY, directory, Path.exists).chmod(0o755)
        yield sanitized


@pytest.fixture(params=BACKENDS)
def kind_and_program(
    request: pytest.FixtureRequest, program: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[str, tuple[str, ...]]]:
    kind, _, is_sanitized = request.param.partition(" ")
    if not is_sanitized:
        yield kind, program
        return
    sanitized = request.getfixturevalue("sanitized_supervisor")
    monkeypatch.setattr(compiler, "PREBUILT_DIRECTORY", sanitized.path.parent)
    monkeypatch.setattr(launcher, "LAUNCHER", TRAPPING_LAUNCHER)
    monkeypatch.setattr(cgroup_joiner, "LIBRARY", TRAPPING_LIBRARY)
    yield kind, (str(sanitized.path),)
    sanitized.assert_no_reports()


@pytest.fixture
async def backend(kind_and_program: tuple[str, tuple[str, ...]], busybox_image: Path) -> AsyncIterator[Backend]:
    kind, program = kind_and_program
    root = Path(tempfile.mkdtemp(prefix="fofoca-runtime."))
    root.chmod(0o711)
    host = FakeHost()
    cgroup_root = f"fofoca-test-{os.getpid()}/{root.name[-8:]}"
    match kind:
        case "fake":
            backend = Backend(kind, lambda: FakeRuntime(host), {})
        case "process":
            backend = Backend(kind, lambda: ProcessRuntime(root, program), {})
        case _:
            base = {
                "rootfs": busybox_image,
                "user_base": 300_000,
                "memory_bytes": 64 << 20,
                "cpu_milli": 100,
                "pids_max": 50,
            }
            backend = Backend(kind, lambda: LxcRuntime(root, program, cgroup_root), base)
    try:
        yield backend
    finally:
        with trio.CancelScope(shield=True):
            await backend.open().purge()
        shutil.rmtree(root)


def namespace_pids(pid: int) -> list[str]:
    """Return a process's ID in each of its PID namespaces, outermost first."""
    status = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(line.split()[1:] for line in status if line.startswith("NSpid:"))


async def start_container(runtime: Runtime, spec: ContainerSpec) -> None:
    await runtime.prepare(spec)
    await runtime.start(spec)


async def start_and_await_output(runtime: Runtime, spec: ContainerSpec) -> None:
    """Start a container and wait for its first output, which shows that its signal handlers are installed."""
    await start_container(runtime, spec)
    await until(lambda: runtime.output.read_log(spec.name, "stdout", 0, 10).data)


async def run(runtime: Runtime, spec: ContainerSpec) -> Exit:
    await start_container(runtime, spec)
    with fail_on_hang():
        return await runtime.wait(spec.name)


async def run_with_time_limit_after_output(backend: Backend, spec: ContainerSpec) -> Exit:
    """Run a container, and apply its time limit only after its signal handlers are installed."""
    runtime = backend.open()
    if backend.kind == "fake":
        return await run(runtime, spec)
    await start_and_await_output(runtime, replace(spec, time_limit_s=3600.0))
    await runtime.limits.update(spec)
    with fail_on_hang():
        return await runtime.wait(spec.name)


@pytest.mark.parametrize("code", [0, 1, 137, 255])
async def test_exit_code_is_passed_through(backend: Backend, code: int) -> None:
    exit_status = await run(backend.open(), backend.spec("1.1.1", backend.exits(code)))
    assert (exit_status.exit_code, exit_status.signal, exit_status.error) == (code, None, None)
    assert exit_status.started_unix_s is not None
    assert exit_status.started_unix_s <= exit_status.ended_unix_s


async def test_container_umask_is_independent_of_agent_umask(
    backend: Backend,
) -> None:
    runtime = backend.open()
    spec = backend.spec("1.1.1", backend.prints_umask())
    await runtime.prepare(spec)
    before = os.umask(0o077)
    try:
        await runtime.start(spec)
    finally:
        os.umask(before)
    await runtime.wait(spec.name)
    assert runtime.output.read_log("1.1.1", "stdout", 0, 10).data.strip() == b"0022"


async def test_missing_command_is_named_in_error(backend: Backend) -> None:
    runtime = backend.open()
    spec = backend.spec("1.1.1", ("missing",))
    await runtime.prepare(spec)
    try:
        await runtime.start(spec)
        reason = (await runtime.wait(spec.name)).error
    except StartError as error:
        reason = error.reason
    assert reason is not None
    assert "missing" in reason
    assert (await runtime.wait(spec.name)).error is not None


async def test_host_shutdown_marks_containers_lost(
    backend: Backend,
) -> None:
    """Imitate systemd-shutdown, which sends SIGSTOP, SIGTERM and SIGCONT to all processes in turn."""
    if backend.kind == "fake":
        pytest.skip("it has no processes")
    runtime = backend.open()
    spec = backend.spec("1.1.1", backend.sleeps(3600))
    await runtime.prepare(spec)
    top = psutil.Process(await runtime.start(spec))
    await until(lambda: len(top.children(recursive=True)) >= (3 if backend.kind == "lxc" else 1))
    processes = [top, *top.children(recursive=True)]
    for number in (signal.SIGSTOP, signal.SIGTERM, signal.SIGCONT):
        for process in processes:
            with suppress(psutil.NoSuchProcess):  # a resumed process may have killed others
                process.send_signal(number)
    with fail_on_hang():
        exit_status = await runtime.wait("1.1.1")
    assert (exit_status.exit_code, exit_status.error) == (None, "its host was shut down")
    assert exit_status.started_unix_s is not None


async def test_all_waiters_get_same_exit_status(backend: Backend) -> None:
    runtime = backend.open()
    await start_container(runtime, backend.spec("1.1.1", backend.sleeps(0.2, 3)))
    exit_statuses: list[Exit] = []

    async def waiter() -> None:
        exit_statuses.append(await runtime.wait("1.1.1"))

    with fail_on_hang():
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(waiter)
    assert len(set(exit_statuses)) == 1
    assert exit_statuses[0].exit_code == 3


@pytest.mark.parametrize("after_s", [0, 1.5])
async def test_background_processes_are_killed_when_command_exits(backend: Backend, after_s: float) -> None:
    if backend.kind == "fake":
        pytest.skip("its commands start nothing")
    line = f"(trap '' TERM HUP; while :; do sleep 1; done) & sleep {after_s}; exit 3"
    exit_status = await run(backend.open(), backend.spec("1.1.1", ("/bin/sh", "-c", line)))
    assert (exit_status.exit_code, exit_status.error) == (3, None)


async def test_command_exit_stops_container_after_agent_restart(backend: Backend) -> None:
    if backend.kind == "fake":
        pytest.skip("its commands start nothing")
    await start_container(backend.open(), backend.spec("1.1.1", ("/bin/sh", "-c", "sleep 600 & sleep 0.5; exit 4")))
    runtime = backend.open()
    await runtime.recover()
    with fail_on_hang():
        assert (await runtime.wait("1.1.1")).exit_code == 4


async def test_slow_container_teardown_keeps_exit_code(backend: Backend) -> None:
    """When many containers exit at once, LXC's init can be starved of CPU for seconds."""
    if backend.kind != "lxc":
        pytest.skip("only LXC has an init of its own")
    runtime = backend.open()
    assert isinstance(runtime, LxcRuntime)
    await start_and_await_output(runtime, backend.spec("1.1.1", backend.traps("USR1", 0)))
    lists = [file for path in runtime._cgroups.directories("1.1.1") for file in path.rglob("cgroup.procs")]
    inside = {int(word) for path in lists for word in path.read_text().split()}
    init = next(pid for pid in inside if namespace_pids(pid)[1:] == ["1"])
    os.kill(init, signal.SIGSTOP)
    try:
        await runtime.signal("1.1.1", "USR1", "command")
        await trio.sleep(4.5)
    finally:
        os.kill(init, signal.SIGCONT)
    with fail_on_hang():
        assert (await runtime.wait("1.1.1")).exit_code == 0


async def test_output_is_counted_and_can_outlive_container(backend: Backend, tmp_path: Path) -> None:
    runtime = backend.open()
    exit_status = await run(runtime, backend.spec("1.1.1", backend.writes("hello")))
    assert exit_status.written == (6, 0)
    assert runtime.output.link_logs("1.1.1", tmp_path) == 6
    await runtime.remove("1.1.1")
    assert read_log(tmp_path, "stdout", 0, 100).data == b"hello\n"
    with pytest.raises(UnknownContainerError):
        runtime.output.await_reader("1.1.1", "stdout", 0, 1.0)


async def test_stop_terminates_gracefully(backend: Backend) -> None:
    runtime = backend.open()
    await start_container(runtime, backend.spec("1.1.1", backend.sleeps(3600)))
    with fail_on_hang():
        await runtime.stop("1.1.1", grace_s=3600)
        exit_status = await runtime.wait("1.1.1")
    assert (exit_status.exit_code, exit_status.signal, exit_status.timed_out) == (143, 15, False)


async def test_stop_reaches_processes_forked_meanwhile(backend: Backend) -> None:
    """If processes are signalled one by one, a process can fork before it receives the signal."""
    if backend.kind != "lxc":
        pytest.skip("a process group is told as one")
    fork_loop = "i=0; while [ $i -lt 300 ]; do sleep 600 & i=$((i+1)); [ $i = 20 ] && echo there; sleep 0; done"
    line = f"({fork_loop}; wait) & wait"
    runtime = backend.open()
    for name in ("1.1.1", "1.2.1", "1.3.1"):
        await start_and_await_output(runtime, backend.spec(name, ("/bin/sh", "-c", line), pids_max=400))
        await runtime.stop(name, grace_s=3600)
        with fail_on_hang():
            assert (await runtime.wait(name)).exit_code == 143


IGNORED = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGPIPE)


async def test_command_inherits_no_ignored_or_blocked_signals(backend: Backend) -> None:
    if backend.kind == "fake":
        pytest.skip("its commands get no signals")
    runtime = backend.open()
    before = {number: signal.signal(number, signal.SIG_IGN) for number in IGNORED}
    signal.pthread_sigmask(signal.SIG_BLOCK, IGNORED)
    try:
        await run(runtime, backend.spec("1.1.1", ("/bin/sh", "-c", "exec grep -E 'SigBlk|SigIgn' /proc/self/status")))
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, IGNORED)
        for number, handler in before.items():
            signal.signal(number, handler)
    words = runtime.output.read_log("1.1.1", "stdout", 0, 200).data.split()
    usual = sum(1 << number - 1 for number in signal.valid_signals())  # the C library reserves two signals
    assert [int(word, 16) & usual for word in words[1::2]] == [0, 0]


async def test_killed_lxc_execute_is_an_error_without_exit_code(backend: Backend) -> None:
    if backend.kind != "lxc":
        pytest.skip("only LXC has one")
    runtime = backend.open()
    assert isinstance(runtime, LxcRuntime)
    await start_container(runtime, backend.spec("1.1.1", backend.sleeps(3600)))
    running = (runtime.output.log_path("1.1.1", "stdout").parent / "running").read_text().split()
    os.kill(int(running[running.index("child") + 1]), signal.SIGKILL)
    with fail_on_hang():
        exit_status = await runtime.wait("1.1.1")
    assert (exit_status.exit_code, exit_status.signal) == (None, None)
    assert exit_status.started_unix_s
    assert "lxc-execute was killed by signal 9" in (exit_status.error or "")


async def test_stop_kills_after_grace_period(backend: Backend) -> None:
    runtime = backend.open()
    await start_and_await_output(runtime, backend.spec("1.1.1", backend.ignores_sigterm()))
    with fail_on_hang():
        began_s = trio.current_time()
        await runtime.stop("1.1.1", grace_s=0.3)
        exit_status = await runtime.wait("1.1.1")
    assert trio.current_time() - began_s > 0.29
    assert (exit_status.exit_code, exit_status.signal) == (137, 9)


@pytest.mark.parametrize("name", ["USR1", "QUIT", "WINCH"])
async def test_stop_uses_configured_signal(backend: Backend, name: str) -> None:
    runtime = backend.open()
    spec = backend.spec("1.1.1", backend.traps(name, 7), stop_signal=name, stop_grace_s=3600.0)
    await (start_container if backend.kind == "fake" else start_and_await_output)(runtime, spec)
    await runtime.stop("1.1.1", 3600)
    with fail_on_hang():
        assert (await runtime.wait("1.1.1")).exit_code == 7


async def test_time_limit_uses_configured_stop_signal(backend: Backend) -> None:
    spec = backend.spec("1.1.1", backend.traps("INT", 9), stop_signal="INT", stop_grace_s=3600.0, time_limit_s=1.0)
    exit_status = await run_with_time_limit_after_output(backend, spec)
    assert (exit_status.exit_code, exit_status.timed_out) == (9, True)


async def test_warning_signal_precedes_time_limit(backend: Backend) -> None:
    spec = backend.spec("1.1.1", backend.traps("USR2", 5), time_limit_s=600.0, warn_signal="USR2", warn_s=599.0)
    exit_status = await run_with_time_limit_after_output(backend, spec)
    assert (exit_status.exit_code, exit_status.timed_out) == (5, False)


async def test_warning_lead_longer_than_time_limit_fires_immediately(backend: Backend) -> None:
    spec = backend.spec("1.1.1", backend.traps("USR1", 5), time_limit_s=3600.0, warn_signal="USR1", warn_s=7200.0)
    if backend.kind != "fake":  # the signal may precede the shell's trap and kill it
        spec = replace(spec, argv=("/bin/sh", "-c", "while :; do sleep 0.05; done"))
    exit_status = await run(backend.open(), spec)
    assert exit_status.timed_out is False
    assert exit_status.exit_code in (5, 128 + signal.SIGUSR1)


@pytest.mark.parametrize(("alone", "output"), [(False, b"child\nparent\n"), (True, b"parent\n")])
async def test_warning_can_target_only_main_process(backend: Backend, alone: bool, output: bytes) -> None:
    if backend.kind == "fake":
        pytest.skip("its commands start nothing")
    child = "trap 'echo child; exit' USR1; echo ready; while :; do sleep 0.05; done"
    await_child = "sleep 0.3" if alone else "wait"
    line = f"trap '{await_child}; echo parent; exit 3' USR1; sh -c \"{child}\" & while :; do sleep 0.05; done"
    warning = {"time_limit_s": 100.0, "warn_signal": "USR1", "warn_s": 99.0, "warn_alone": alone}
    spec = backend.spec("1.1.1", ("/bin/sh", "-c", line), **warning)
    exit_status = await run_with_time_limit_after_output(backend, spec)
    assert (exit_status.exit_code, exit_status.timed_out) == (3, False)
    assert backend.open().output.read_log("1.1.1", "stdout", 0, 100).data == b"ready\n" + output


STEP = ": >/tmp/steps; export FOFOCA_JOB_ID=1 SLURM_JOB_ID=1"


@pytest.fixture(scope="module")
def step_launcher() -> Iterator[HostFile]:
    """Yield srun under another name, because the supervisor must not depend on it."""
    with shared_directory("srun") as directory:
        path = compiler.ensure_compiled(
            replace(steps.SRUN, flag_sets=(("-static", '-DSTEPS="/tmp/steps"'),)), directory
        )
        path.chmod(0o755)
        yield HostFile(path, "/opt/renamed")


@pytest.mark.parametrize("step_target", ["steps", "steps_only"])
async def test_signal_reaches_selected_processes(
    backend: Backend, step_target: SignalTarget, step_launcher: HostFile
) -> None:
    """The steps are the tasks of an `srun`.

    If there are none, they are all processes that the command started.
    """
    if not backend.kind.startswith("lxc"):
        pytest.skip("whose processes can't be told apart")
    runtime = backend.open()
    loop = "while :; do sleep 0.05; echo {} >&2; done"
    child = f"sh -c \"trap 'echo child' USR1; echo deaf; {loop.format('child')}\" &"
    step = f"/opt/renamed sh -c \"trap 'echo step; exit' USR1; echo deaf; {loop.format('step')}\" &"
    line = f"{STEP}; trap 'echo main' USR1; {child} {step} {loop.format('main')}"
    await start_container(runtime, backend.spec("1.1.1", ("/bin/sh", "-c", line), host_files=(step_launcher,)))

    def output() -> list[bytes]:
        return sorted(runtime.output.read_log("1.1.1", "stdout", 0, 1000).data.split())

    async def assert_reaches(target: SignalTarget, *names: bytes) -> None:
        expected = sorted([*output(), *names])
        await runtime.signal("1.1.1", "USR1", target)
        await until(lambda: len(output()) >= len(expected))
        # A shell runs its pending traps before it starts its next iteration.
        start = runtime.output.read_log("1.1.1", "stderr", 0, 1).size
        await until(lambda: have_iterated_since(start))
        assert output() == expected

    def have_iterated_since(offset: int) -> bool:
        ticks = runtime.output.read_log("1.1.1", "stderr", offset, 1 << 20).data
        return ticks.count(b"main") >= 2 and ticks.count(b"child") >= 2

    await until(lambda: output() == [b"deaf", b"deaf"])
    await assert_reaches(step_target, b"step")
    await assert_reaches("steps_only")
    await assert_reaches("steps", b"child")
    await assert_reaches("command", b"main")
    await assert_reaches("all", b"child", b"main")
    await runtime.kill("1.1.1")
    await runtime.wait("1.1.1")
    with pytest.raises(ContainerError, match="is not running"):
        await runtime.signal("1.1.1", "USR1", "all")


async def test_frozen_container_gets_warning_after_thaw(backend: Backend) -> None:
    runtime = backend.open()
    if "freeze" not in runtime.features:
        pytest.skip("nothing to freeze")
    spec = backend.spec("1.1.1", backend.traps("USR1", 5), time_limit_s=600.0, warn_signal="USR1", warn_s=599.8)
    await start_and_await_output(runtime, replace(spec, time_limit_s=3600.0))
    await runtime.freezer.freeze("1.1.1")
    await runtime.limits.update(spec)
    await trio.sleep(0.5)  # The supervisor's timer for the warning expires.
    assert runtime.freezer.is_frozen("1.1.1")
    await runtime.freezer.thaw("1.1.1")
    with fail_on_hang():
        assert (await runtime.wait("1.1.1")).exit_code == 5


async def test_kill_is_immediate(backend: Backend) -> None:
    runtime = backend.open()
    await start_and_await_output(runtime, backend.spec("1.1.1", backend.ignores_sigterm()))
    with fail_on_hang():
        await runtime.kill("1.1.1")
        assert (await runtime.wait("1.1.1")).exit_code == 137


async def test_kill_cuts_grace_period_short(backend: Backend) -> None:
    runtime = backend.open()
    await start_and_await_output(runtime, backend.spec("1.1.1", backend.ignores_sigterm()))
    with fail_on_hang():
        await runtime.stop("1.1.1", grace_s=3600)
        await runtime.kill("1.1.1")
        assert (await runtime.wait("1.1.1")).exit_code == 137


async def test_stopping_exited_container_is_a_no_op(backend: Backend) -> None:
    runtime = backend.open()
    exit_status = await run(runtime, backend.spec("1.1.1", backend.exits(4)))
    await runtime.stop("1.1.1", 1)
    await runtime.kill("1.1.1")
    assert await runtime.wait("1.1.1") == exit_status


async def test_time_limit_stops_container_and_sets_timed_out(backend: Backend) -> None:
    runtime = backend.open()
    exit_status = await run(runtime, backend.spec("1.1.1", backend.sleeps(3600), time_limit_s=0.3))
    assert exit_status.timed_out
    assert exit_status.exit_code == 143


async def test_time_limit_kills_after_grace_period(backend: Backend) -> None:
    spec = backend.spec("1.1.1", backend.ignores_sigterm(), time_limit_s=0.5, stop_grace_s=0.2)
    exit_status = await run_with_time_limit_after_output(backend, spec)
    assert exit_status.timed_out
    assert exit_status.exit_code == 137


async def test_expired_lease_stops_container(backend: Backend) -> None:
    runtime = backend.open()
    await start_container(runtime, backend.spec("1.1.1", backend.sleeps(3600)))
    await runtime.set_lease("1.1.1", 0.3)
    with fail_on_hang():
        exit_status = await runtime.wait("1.1.1")
    assert exit_status.lease_expired
    assert not exit_status.timed_out


async def test_renewed_lease_keeps_container_running(backend: Backend) -> None:
    runtime = backend.open()
    await start_container(runtime, backend.spec("1.1.1", backend.sleeps(2.5, 5)))
    for _ in range(2):
        await runtime.set_lease("1.1.1", 2.0)
    await runtime.set_lease("1.1.1", 3600)
    with fail_on_hang():
        exit_status = await runtime.wait("1.1.1")
    assert (exit_status.exit_code, exit_status.lease_expired) == (5, False)


def lease_for(runtime: Runtime, seconds: float) -> str:
    """Set the write lease of the home node n1, and return its path."""
    runtime.write_leases.recover()
    runtime.write_leases.write(HeldLease("n1", trio.current_time() + seconds))
    return runtime.write_leases.path("n1")


async def test_command_starts_only_with_a_write_lease(backend: Backend) -> None:
    runtime = backend.open()
    spec = backend.spec("1.1.1", backend.writes("ran"), write_lease=lease_for(runtime, -1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(start_container, runtime, spec)
        await trio.sleep(0.5)
        assert not runtime.output.read_log("1.1.1", "stdout", 0, 100).data
        lease_for(runtime, 60)
    with fail_on_hang():
        assert (await runtime.wait("1.1.1")).exit_code == 0


async def test_expired_write_lease_freezes_the_task_and_its_time_limit(backend: Backend) -> None:
    runtime = backend.open()
    argv = backend._command(("sleep", "1.5"), "for i in 1 2 3 4 5; do sleep 0.3; done")
    await start_container(runtime, backend.spec("1.1.1", argv, write_lease=lease_for(runtime, 1), time_limit_s=3))
    with trio.move_on_after(3.5) as frozen:
        await runtime.wait("1.1.1")
    assert frozen.cancelled_caught

    lease_for(runtime, 60)
    with fail_on_hang():
        exit_status = await runtime.wait("1.1.1")
    assert (exit_status.exit_code, exit_status.timed_out) == (0, False)


async def test_task_without_its_write_lease_gets_no_grace_period(backend: Backend) -> None:
    runtime = backend.open()
    spec = backend.spec("1.1.1", backend.traps("USR1", 7), stop_signal="USR1", write_lease=lease_for(runtime, 1))
    await start_container(runtime, spec)
    await trio.sleep(1.2)
    await runtime.stop("1.1.1", 60)
    with fail_on_hang():
        assert (await runtime.wait("1.1.1")).exit_code == 137


async def test_grace_period_ends_with_the_write_lease(backend: Backend) -> None:
    runtime = backend.open()
    await start_container(runtime, backend.spec("1.1.1", backend.ignores_sigterm(), write_lease=lease_for(runtime, 2)))
    await until(lambda: runtime.output.read_log("1.1.1", "stdout", 0, 100).data)
    await runtime.stop("1.1.1", 3600)
    with fail_on_hang():
        assert (await runtime.wait("1.1.1")).exit_code == 137


async def test_output_is_read_by_offset(backend: Backend) -> None:
    runtime = backend.open()
    await run(runtime, backend.spec("1.1.1", backend.writes("hello")))
    chunk = runtime.output.read_log("1.1.1", "stdout", 0, 100)
    assert (chunk.offset, chunk.data, chunk.size) == (0, b"hello\n", 6)
    assert runtime.output.read_log("1.1.1", "stdout", 2, 2).data == b"ll"
    assert runtime.output.read_log("1.1.1", "stdout", 6, 100).data == b""
    assert runtime.output.read_log("1.1.1", "stderr", 0, 100).data == b""


async def test_new_agent_adopts_running_container(backend: Backend) -> None:
    former = backend.open()
    spec = backend.spec("1.1.1", backend.traps("USR1", 9), stop_signal="USR1", labels=(("owner", "ana"),))
    await (start_container if backend.kind == "fake" else start_and_await_output)(former, spec)
    runtime = backend.open()
    (container,) = await runtime.recover()
    assert (container.name, container.running, container.exit, container.spec) == ("1.1.1", True, None, spec)
    assert "1.1.1" in runtime.meter.usage()
    await runtime.stop("1.1.1", 3600)
    with fail_on_hang():
        assert (await runtime.wait("1.1.1")).exit_code == 9


async def test_new_agent_recovers_exit_of_unwatched_container(backend: Backend) -> None:
    former = backend.open()
    await run(former, backend.spec("1.1.1", backend.exits(6)))
    (container,) = await backend.open().recover()
    assert not container.running
    assert container.exit is not None
    assert container.exit.exit_code == 6


async def test_never_started_container_is_recovered_as_exited_with_error(backend: Backend) -> None:
    await backend.open().prepare(backend.spec("1.1.1", backend.sleeps(3600)))
    runtime = backend.open()
    (container,) = await runtime.recover()
    assert not container.running
    assert container.exit is not None
    assert container.exit.exit_code is None
    assert container.exit.error is not None
    assert await runtime.wait("1.1.1") == container.exit


async def test_remove_kills_and_forgets_container(backend: Backend) -> None:
    runtime = backend.open()
    await start_and_await_output(runtime, backend.spec("1.1.1", backend.ignores_sigterm()))
    with fail_on_hang():
        await runtime.remove("1.1.1")
    await runtime.remove("1.1.1")
    await runtime.remove("never.was")
    assert "1.1.1" not in runtime.meter.usage()
    assert await backend.open().recover() == []
    with pytest.raises(UnknownContainerError):
        await runtime.wait("1.1.1")
    with pytest.raises(UnknownContainerError):
        await runtime.stop("1.1.1", 1)
    with pytest.raises(UnknownContainerError):
        runtime.output.read_log("1.1.1", "stdout", 0, 1)


async def test_reserved_container_runs_normally(backend: Backend) -> None:
    runtime = backend.open()
    spec = backend.spec("1.1.1", backend.exits(5))
    await runtime.reserve(spec)
    assert (await run(runtime, spec)).exit_code == 5
    await runtime.remove(spec.name)
    await runtime.reserve(spec)
    assert (await run(runtime, spec)).exit_code == 5


async def test_removing_container_releases_resources_reserved_in_advance(backend: Backend) -> None:
    runtime = backend.open()
    spec = backend.spec("1.1.1", backend.exits(5))
    await runtime.reserve(spec)
    await runtime.remove(spec.name)
    assert await backend.open().recover() == []
    assert (await run(runtime, spec)).exit_code == 5


async def test_duplicate_name_is_refused_without_harming_existing_container(backend: Backend) -> None:
    runtime = backend.open()
    await start_container(runtime, backend.spec("1.1.1", backend.sleeps(0.3, 2)))
    with pytest.raises(SpecError, match="name"):
        await runtime.prepare(backend.spec("1.1.1", backend.exits(0)))
    with fail_on_hang():
        assert (await runtime.wait("1.1.1")).exit_code == 2


async def test_usage_lists_only_running_containers(backend: Backend) -> None:
    runtime = backend.open()
    await start_container(runtime, backend.spec("1.1.1", backend.sleeps(3600)))
    await run(runtime, backend.spec("1.1.2", backend.exits(0)))
    await runtime.prepare(backend.spec("1.1.3", backend.exits(0)))
    usage = runtime.meter.usage()
    assert set(usage) == {"1.1.1"}
    assert usage["1.1.1"].pids >= 1


async def test_many_containers_run_concurrently(backend: Backend) -> None:
    runtime = backend.open()
    exit_statuses: dict[str, int | None] = {}

    async def run_one(number: int) -> None:
        name = f"1.{number}.1"
        exit_status = await run(runtime, backend.spec(name, backend.exits(number)))
        exit_statuses[name] = exit_status.exit_code
        await runtime.remove(name)

    async with trio.open_nursery() as nursery:
        for number in range(12):
            nursery.start_soon(run_one, number)
    assert exit_statuses == {f"1.{number}.1": number for number in range(12)}


async def test_unsupported_features_are_refused_by_name(backend: Backend) -> None:
    runtime = backend.open()
    spec = backend.spec("1.1.1", backend.exits(0), memory_bytes=1 << 20, hostname="here", user_base=300_000)
    missing = missing_features(spec, runtime.features)
    if not missing:
        return
    with pytest.raises(UnsupportedError) as caught:
        await runtime.prepare(spec)
    assert caught.value.features == missing
    assert all(FEATURE_DESCRIPTIONS[feature] in str(caught.value) for feature in missing)
    assert await runtime.recover() == []


@pytest.mark.parametrize(
    "wish",
    [
        {"files": FileMounts(tmpfs=(Tmpfs(target="/cache", size_bytes=1 << 20),))},
        {"files": FileMounts(scratch=Scratch(size_bytes=8 << 20))},
        {"files": FileMounts(read_only_root=True)},
        {"files": FileMounts(root_bytes=8 << 20)},
        {"files": FileMounts(shm_bytes=1 << 20)},
        {
            "files": FileMounts(
                volumes=(VolumeMount(VolumeRoot("here", Path(tempfile.gettempdir())), "ana", "", "/data", False),)
            )
        },
        {"files": FileMounts(secrets=Path("/dev/shm"))},
        {"privileges": Privileges(("kill",))},
        {"privileges": Privileges(masked_paths=("/proc/version",))},
    ],
    ids=lambda wish: str(next(iter(wish.values())))[:40],
)
async def test_mounts_and_privileges_are_applied_or_refused_but_never_ignored(
    backend: Backend, wish: dict[str, Any]
) -> None:
    runtime = backend.open()
    spec = without_unsupported(backend.spec("1.1.1", backend.exits(7), **wish), runtime.features)
    missing = missing_features(spec, runtime.features)
    if not missing:
        assert (await run(runtime, spec)).exit_code == 7
        return
    with pytest.raises(UnsupportedError) as caught:
        await runtime.prepare(spec)
    assert caught.value.features == missing
    assert await runtime.recover() == []


async def test_updated_limits_survive_agent_restart(backend: Backend) -> None:
    runtime = backend.open()
    before = backend.spec("1.1.1", backend.sleeps(3600), memory_bytes=64 << 20, pids_max=20)
    if missing_features(before, runtime.features):
        before = without_unsupported(before, runtime.features)
    await start_container(runtime, before)
    after = replace(before, memory_bytes=96 << 20, pids_max=30)
    missing = missing_features(after, runtime.features)
    if missing:
        with pytest.raises(UnsupportedError) as caught:
            await runtime.limits.update(after)
        assert caught.value.features == missing
        after = before
    await runtime.limits.update(after)
    (container,) = await backend.open().recover()
    assert (container.running, container.spec) == (True, after)


@pytest.mark.parametrize(("before_s", "after_s", "code"), [(None, 0.5, 143), (2.0, None, 0), (600.0, 60.5, 5)])
async def test_updated_time_limit_applies_without_agent_and_moves_warning(
    backend: Backend, before_s: float | None, after_s: float | None, code: int
) -> None:
    command = backend.traps("USR2", 5) if code == 5 else backend.sleeps(3600 if code else 2.5)
    spec = backend.spec("1.1.1", command, time_limit_s=before_s, warn_signal="USR2" * (code == 5), warn_s=59.5)
    runtime = backend.open()
    await (start_and_await_output if code == 5 else start_container)(runtime, spec)
    await runtime.limits.update(replace(spec, time_limit_s=after_s))
    later = backend.open()
    (container,) = await later.recover()
    exit_status = await later.wait(spec.name)
    assert (container.spec.time_limit_s, exit_status.exit_code, exit_status.timed_out) == (after_s, code, code == 143)


async def test_time_limit_update_is_reverted_if_supervisor_does_not_acknowledge(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A supervisor of an earlier release behaves this way."""
    if backend.kind == "fake":
        pytest.skip("it has no supervisor")
    monkeypatch.setattr("node.containers.runtime.directives.DIRECTIVE_TIMEOUT_S", 0.1)
    runtime = backend.open()
    spec = backend.spec("1.1.1", backend.sleeps(1), time_limit_s=600.0)
    await runtime.prepare(spec)
    supervisor = await runtime.start(spec)
    os.kill(supervisor, signal.SIGSTOP)
    try:
        with pytest.raises(UpdateError, match="new time limit was not accepted"):
            await runtime.limits.update(replace(spec, time_limit_s=0.01))
        assert [container.spec for container in await backend.open().recover()] == [spec]
    finally:
        os.kill(supervisor, signal.SIGCONT)
    exit_status = await runtime.wait(spec.name)
    assert (exit_status.exit_code, exit_status.timed_out) == (0, False)


async def test_process_list_of_container_contains_only_the_command(backend: Backend) -> None:
    runtime = backend.open()
    await start_container(runtime, backend.spec("1.1.1", ("sleep", "3600")))
    await until(lambda: runtime.access.command_processes("1.1.1"))
    assert len(runtime.access.command_processes("1.1.1")) == 1
    await runtime.kill("1.1.1")
    await runtime.wait("1.1.1")
    assert not runtime.access.command_processes("1.1.1")


async def test_updating_exited_or_unknown_container_fails(backend: Backend) -> None:
    runtime = backend.open()
    spec = backend.spec("1.1.1", backend.exits(0))
    await run(runtime, spec)
    with pytest.raises(UpdateError, match="is not running"):
        await runtime.limits.update(spec)
    with pytest.raises(UnknownContainerError):
        await runtime.limits.update(backend.spec("2.1.1", backend.exits(0)))


@pytest.mark.parametrize(
    ("feature", "limits"),
    [
        ("limits", AdditionalLimits(groups=ExtraLimits(cpu_period_us=50_000))),
        ("rlimits", AdditionalLimits(rlimits=(Rlimit(name="core", soft=0),))),
        ("devices", AdditionalLimits(devices=(Device(Path("/dev/null"), "c 1:3 rw"),))),
    ],
)
async def test_additional_limits_are_applied_or_refused_by_name(
    backend: Backend, feature: Feature, limits: AdditionalLimits
) -> None:
    runtime = backend.open()
    spec = backend.spec("1.1.1", backend.exits(0), limits=limits)
    if feature in runtime.features:
        assert (await run(runtime, spec)).exit_code == 0
        return
    with pytest.raises(UnsupportedError, match=FEATURE_DESCRIPTIONS[feature]):
        await runtime.prepare(spec)


async def test_waiting_for_unstarted_container_raises(backend: Backend) -> None:
    runtime = backend.open()
    await runtime.prepare(backend.spec("1.1.1", backend.exits(0)))
    with pytest.raises(UnknownContainerError), fail_on_hang():
        await runtime.wait("1.1.1")


async def test_freeze_and_thaw_are_idempotent_and_survive_agent_restart(backend: Backend) -> None:
    runtime = backend.open()
    await start_container(runtime, backend.spec("1.1.1", backend.sleeps(3600)))
    if "freeze" not in runtime.features:
        with pytest.raises(UnsupportedError, match="does not support freezing"):
            await runtime.freezer.freeze("1.1.1")
        assert not runtime.freezer.is_frozen("1.1.1")
        return
    await runtime.freezer.freeze("1.1.1")
    await runtime.freezer.freeze("1.1.1")
    assert backend.open().freezer.is_frozen("1.1.1"), "for the next agent too"
    await runtime.freezer.thaw("1.1.1")
    await runtime.freezer.thaw("1.1.1")
    assert not runtime.freezer.is_frozen("1.1.1")


async def test_frozen_first_process_runs_its_handler_when_it_is_stopped(backend: Backend) -> None:
    runtime = backend.open()
    if "freeze" not in runtime.features:
        return
    spec = backend.spec("1.1.1", backend.traps("USR1", 7), first=True, stop_signal="USR1")
    await start_and_await_output(runtime, spec)
    await runtime.freezer.freeze("1.1.1")
    await runtime.stop("1.1.1", 3600.0)
    with fail_on_hang():
        assert (await runtime.wait("1.1.1")).exit_code == 7


@pytest.mark.parametrize("grace_s", [3600.0, 0.0])
async def test_frozen_container_can_be_stopped(backend: Backend, grace_s: float) -> None:
    runtime = backend.open()
    if "freeze" not in runtime.features:
        return
    await start_container(runtime, backend.spec("1.1.1", backend.sleeps(3600)))
    await runtime.freezer.freeze("1.1.1")
    await runtime.stop("1.1.1", grace_s)
    with fail_on_hang():
        assert (await runtime.wait("1.1.1")).exit_code == (143 if grace_s else 137)
    assert not runtime.freezer.is_frozen("1.1.1")


async def test_exited_container_refuses_freeze_and_exec(backend: Backend) -> None:
    runtime = backend.open()
    await run(runtime, backend.spec("1.1.1", backend.exits(0)))
    for attempt in (runtime.freezer.freeze, runtime.freezer.thaw):
        with pytest.raises(ContainerError):
            await attempt("1.1.1")
    with pytest.raises(ContainerError):
        runtime.access.attach_command("1.1.1")
    assert not runtime.freezer.is_frozen("never.1.1")


async def test_exec_has_own_exit_code_and_output(backend: Backend) -> None:
    runtime = backend.open()
    await start_container(runtime, backend.spec("1.1.1", backend.sleeps(3600)))
    if "enter" not in runtime.features:
        with pytest.raises(UnsupportedError, match="does not support entering a running task"):
            runtime.access.attach_command("1.1.1")
        return
    entrance = runtime.access.attach_command("1.1.1")
    words = [*entrance.command, "/bin/sh", "-c", "cat; exit 7"]
    done = await trio.run_process(words, stdin=b"hello", capture_stdout=True, check=False)
    assert (done.returncode, done.stdout) == (7, b"hello")


async def test_files_are_copied_in_and_out(backend: Backend, tmp_path: Path) -> None:
    runtime = backend.open()
    await start_container(runtime, backend.spec("1.1.1", backend.sleeps(3600)))
    if "enter" not in runtime.features:
        return
    (tmp_path / "word").write_text("hello")
    destination = str(tmp_path / "placed") if backend.kind == "fake" else "/placed"
    tar = subprocess.run(["tar", "-C", str(tmp_path), "-c", "word"], capture_output=True, check=True).stdout
    files = runtime.access.attach_command("1.1.1").files
    await trio.run_process([*files, "put", destination], stdin=tar)
    done = await trio.run_process([*files, "get", destination], capture_stdout=True)
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        assert archive.getnames() == ["placed"]
        content = archive.extractfile("placed")
        assert content is not None
        assert content.read() == b"hello"
    missing = await trio.run_process([*files, "get", "/no/such"], capture_stderr=True, check=False)
    assert missing.returncode == 1
    assert b"/no/such: No such file" in missing.stderr


async def test_group_shares_network_until_last_container_is_removed(
    backend: Backend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The network survives an agent restart and the removal of the first container.

    It is deleted with the last container.
    """
    (directory := tmp_path / "gone").mkdir()
    monkeypatch.chdir(directory)
    directory.rmdir()  # the agent's working directory is deleted
    bridge = f"ffg{os.getpid()}"
    network = NetworkSpec(bridge=bridge, address="10.93.9.2/24", rate_in=1_000_000, group="1.0.1.net")
    serve = (f"echo heard | nc -l -p 9{number}" for number in (1, 2))
    connect_command = (
        "n=0; until nc -w 5 127.0.0.1 9{} </dev/null 2>/dev/null || [ $((n += 1)) -gt 100 ]; do sleep 0.1; done"
    )
    first, second = (
        backend.spec(
            f"1.{index}.1",
            backend._command(("sleep", "3600"), f"{line} & sleep 3600"),
            network=network,
            user_base=300_000,
        )
        for index, line in enumerate(serve)
    )
    runtime = backend.open()
    if missing := missing_features(first, runtime.features):
        assert "network" in missing
        with pytest.raises(UnsupportedError, match="network"):
            await runtime.prepare(first)
        return
    if backend.kind == "fake":
        pytest.skip("it has no processes")
    ensure_bridge(bridge, "10.93.9.1/24")
    try:
        await start_container(runtime, first)
        runtime = backend.open()
        assert [container.running for container in await runtime.recover()] == [True]
        await start_container(runtime, second)
        assert await inside(runtime, second.name, connect_command.format(1)) == "heard"
        assert len(list(Path(f"/sys/class/net/{bridge}/brif").iterdir())) == 1
        await runtime.remove(first.name)
        assert "10.93.9.2" in await inside(runtime, second.name, "ip -4 -o address show dev eth0")
        third = backend.spec("1.2.1", ("/bin/sh", "-c", connect_command.format(2)), network=network)
        await run(runtime, third)
        assert runtime.output.read_log(third.name, "stdout", 0, 100).data == b"heard\n"
        for member in (second, third):
            await runtime.remove(member.name)
        assert not list(Path(f"/sys/class/net/{bridge}/brif").iterdir())
    finally:
        remove_interface(bridge)


async def inside(runtime: Runtime, name: str, line: str) -> str:
    """Run a shell command inside a running container, and return its stdout and stderr."""
    command = [*runtime.access.attach_command(name).command, "/bin/sh", "-c", line]
    done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    return (done.stdout + done.stderr).decode().strip()


def test_every_runtime_feature_has_a_description_for_error_messages() -> None:
    assert FEATURE_DESCRIPTIONS.keys() == set(get_args(Feature))
