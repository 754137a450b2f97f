"""Builds the supervisor, starts one for a container, and watches it.

Owns: the compiled supervise.c, the spawn, and waiting for a supervisor's end.
May not know: what the supervised command is. A supervisor is no child to rely on: after a restart of the agent it is
a stranger known by its lock, so everything here works with both.

A supervisor costs some 100 KiB and a millisecond.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import platform
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import trio

from node.base.host import pidfds
from node.base.host.durable_file import closing_fd
from node.base.host.process_tree import reap
from node.base.host.public_programs import is_public
from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.errors import UnavailableError

SOURCE = Path(__file__).with_name("supervise.c")
COMPILERS = ("musl-gcc", "cc", "gcc", "clang", "tcc")
FLAGS: tuple[tuple[str, ...], ...] = (("-Os", "-static", "-s"), ("-O1",), ())
COMPILE_TIMEOUT_S = 60
INCLUDED = re.compile(rb'^#include "(.+)"$', re.MULTILINE)
STATUS_FD, LOCK_FD = 3, 4
HIGH_FD = 10
ALL_SIGNALS = frozenset(signal.valid_signals())
USAGE_ERROR = 2
POLL_INTERVAL_S = 0.002


def build(cache: Path, compilers: Sequence[str] = COMPILERS) -> tuple[str, ...]:
    """The command that runs a supervisor, compiled once for each version of the source. Blocks for about a second the
    first time. Raises UnavailableError."""
    binary = ensure_compiled(SOURCE, cache, compilers)
    if binary is None:
        raise UnavailableError(
            "Cannot run tasks: this host has neither a working C compiler nor Fofoca's prebuilt helper programs. "
            "Install gcc and libc6-dev."
        )
    return (str(binary),)


def denied_calls(program: Sequence[str]) -> frozenset[str]:
    """The system calls that a supervisor closes for all that is native in its container."""
    result = subprocess.run([*program, "--closed"], capture_output=True, text=True, timeout=10, check=False)
    return frozenset(result.stdout.split()) if result.returncode == 0 else frozenset()


def ensure_compiled(
    source: Path,
    cache: Path,
    compilers: Sequence[str] = COMPILERS,
    flag_sets: Sequence[Sequence[str]] = FLAGS,
    works: Callable[[Path], bool] | None = None,
) -> Path | None:
    """One of our programs, compiled once for each version of its source; None where no compiler works.

    A package brings it beside its source. `works`: where it is tried otherwise than by executing it.
    """
    works = works or _works
    key = hashlib.sha256(_source_with_includes(source) + platform.machine().encode()).hexdigest()[:16]
    binary = cache / f"{source.stem}-{key}"
    packaged = source.with_name(binary.name)
    if packaged.exists() and works(packaged):
        return packaged if packaged == binary or is_public(packaged) else _copy_to_cache(packaged, binary)
    tries = ((compiler, flags) for compiler in compilers for flags in flag_sets)
    return binary if works(binary) or any(_compile(source, *each, binary, works) for each in tries) else None


def _copy_to_cache(packaged: Path, binary: Path) -> Path:
    """The users of containers execute it too, and can't pass a folder such as /root."""
    if not binary.exists():
        binary.parent.mkdir(parents=True, exist_ok=True)
        temporary = binary.with_name(f".{binary.name}.{os.getpid()}")
        shutil.copy(packaged, temporary)
        temporary.replace(binary)
    return binary


def _source_with_includes(source: Path) -> bytes:
    """With the parts that it includes."""
    text = source.read_bytes()
    return text + b"".join(source.with_name(name.decode()).read_bytes() for name in INCLUDED.findall(text))


def _compile(source: Path, compiler: str, flags: Sequence[str], binary: Path, works: Callable[[Path], bool]) -> bool:
    if shutil.which(compiler) is None:
        return False
    binary.parent.mkdir(parents=True, exist_ok=True)
    temporary = binary.with_name(f".{binary.name}.{os.getpid()}")
    command = [compiler, *flags, "-o", str(temporary), str(source)]
    try:
        result = subprocess.run(command, capture_output=True, timeout=COMPILE_TIMEOUT_S, check=False)
        if result.returncode == 0 and works(temporary):
            temporary.replace(binary)
            return True
    except (OSError, subprocess.TimeoutExpired):
        return False
    finally:
        temporary.unlink(missing_ok=True)
    return False


def _works(binary: Path) -> bool:
    """It runs here and complains about missing arguments."""
    try:
        return subprocess.run([str(binary)], capture_output=True, timeout=10, check=False).returncode == USAGE_ERROR
    except (OSError, subprocess.TimeoutExpired):
        return False


class SpawnedSupervisor:
    """A supervisor that this process has just started."""

    def __init__(self, pid: int, status: int) -> None:
        self.pid = pid
        self._status = status

    async def started(self) -> bool:
        """True once its command is being executed; False if it ended before, or before that was told."""
        try:
            await trio.lowlevel.wait_readable(self._status)
            return os.read(self._status, 16) != b""
        finally:
            self.close()

    async def wait_exited(self) -> None:
        await wait_child(self.pid)

    def try_reap(self) -> bool:
        return reap(self.pid)

    def close(self) -> None:
        if self._status >= 0:
            os.close(self._status)
            self._status = -1


def spawn(command: Sequence[str], directory: ContainerDirectory, env: Mapping[str, str]) -> SpawnedSupervisor:
    """Starts a container's supervisor. Raises BlockingIOError if it has one, OSError if none can be started."""
    with closing_fd(directory.lock()) as lock:
        return spawn_with(command, env, lock)


def spawn_with(command: Sequence[str], env: Mapping[str, str], lock: int, stdin: int = -1) -> SpawnedSupervisor:
    """Starts a supervisor, which begins a session of its own, with all signals blocked until it listens, and with
    no descriptor of ours but its lock, its status and what it `reads`. Raises OSError."""
    status, status_end = os.pipe2(os.O_CLOEXEC)
    opened = [status_end]
    try:
        inherited = {STATUS_FD: status_end, LOCK_FD: lock, **({0: stdin} if stdin >= 0 else {})}
        pid = os.posix_spawn(
            command[0],
            list(command),
            env,
            file_actions=[
                (os.POSIX_SPAWN_OPEN, 0, "/dev/null", os.O_RDONLY, 0),
                (os.POSIX_SPAWN_OPEN, 1, "/dev/null", os.O_WRONLY, 0),
                (os.POSIX_SPAWN_OPEN, 2, "/dev/null", os.O_WRONLY, 0),
                *((os.POSIX_SPAWN_DUP2, _dup_high(opened, ours), number) for number, ours in inherited.items()),
            ],
            setsigmask=ALL_SIGNALS,
            setsigdef=[signal.SIGPIPE],
        )
    except BaseException:
        os.close(status)
        raise
    finally:
        for descriptor in opened:
            os.close(descriptor)
    return SpawnedSupervisor(pid, status)


def _dup_high(opened: list[int], descriptor: int) -> int:
    """A copy beyond the numbers that the spawn assigns, so that no assignment overwrites a source."""
    copy = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, HIGH_FD)
    opened.append(copy)
    return copy


def prewarm_cgroup_move(program: Sequence[str], group: Path) -> int:
    """Has the kernel begin now what whoever changes its control group first after a pause has to wait for: a grace
    period of RCU, 5 to 15 ms, and none for those who follow within some 30 ms (cgroup_threadgroup_rwsem in the
    kernel's kernel/cgroup/cgroup.c, kernel/rcu/sync.c; measured on Linux 6.18). Meanwhile no group can be made.
    The mount option `favordynmods` does the same for the whole host, at a cost for every fork.

    Returns the process to reap, which joins `group` and ends."""
    null = [(os.POSIX_SPAWN_OPEN, number, "/dev/null", os.O_RDWR, 0) for number in (0, 1, 2)]
    return os.posix_spawn(program[0], [*program, "--join", str(group)], {}, file_actions=null)


async def wait_gone(directory: ContainerDirectory) -> None:
    """Returns when the container has no supervisor (any more). Any number may wait, each with its own pidfd."""
    while directory.is_locked():
        pidfd = _open_pidfd(directory)
        if pidfd is None:
            await trio.sleep(POLL_INTERVAL_S)  # it has its lock and will write its pid in a moment
            continue
        with closing_fd(pidfd):
            await trio.lowlevel.wait_readable(pidfd)


async def wait_child(pid: int) -> None:
    """Returns when a supervisor that this process started, and has not reaped, has ended: its pid is still its own."""
    with closing_fd(pidfds.open_pidfd(pid)) as pidfd:
        await trio.lowlevel.wait_readable(pidfd)


def send_signal(directory: ContainerDirectory, number: signal.Signals) -> bool:
    """False if there is no supervisor to send it to."""
    pidfd = _open_pidfd(directory)
    if pidfd is None:
        return False
    try:
        pidfds.send_signal(pidfd, number)
    except ProcessLookupError:
        return False
    finally:
        os.close(pidfd)
    return True


def _open_pidfd(directory: ContainerDirectory) -> int | None:
    """The lock is asked after the pidfd is open: while it is held its holder lives, and so the pid is still his."""
    pid = directory.supervisor_pid()
    if pid is None:
        return None
    try:
        pidfd = pidfds.open_pidfd(pid)
    except ProcessLookupError:
        return None
    if directory.is_locked() and holds_lock(directory, pid):
        return pidfd
    os.close(pidfd)
    return None


def holds_lock(directory: ContainerDirectory, pid: int) -> bool:
    """Whether this process is the container's supervisor. Its number is another process's where somebody looks from
    another process namespace, and that one must get no signal."""
    try:
        actual, expected = os.stat(f"/proc/{pid}/fd/{LOCK_FD}"), os.stat(f"{directory.path}/spec")
    except OSError:
        return False
    return os.path.samestat(actual, expected)
