"""Build the supervisor (supervise.c), start one for a container, and wait for it to exit.

A supervisor is not always a child of this process. After an agent restart, it can be identified only by its lock, so
the functions here handle both cases. A supervisor uses about 100 KiB of memory and takes about a millisecond to start.
"""

import fcntl
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

import trio

from node.base.affinity import unpinned
from node.containers.runtime import compiler
from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.errors import UnavailableError
from node.host import pidfds
from node.host.durable_file import closing_fd
from node.host.process_tree import reap

SUPERVISOR = compiler.Program("supervise", shared=("launch_report.c", "result_file.c", "sockets.c", "writer.c"))
STATUS_FD = 3
LOCK_FD = 4
HIGH_FD = 10
ALL_SIGNALS = frozenset(signal.valid_signals())
POLL_INTERVAL_S = 0.002


def build(cache: Path) -> tuple[str, ...]:
    """Return the command that runs a supervisor, compiling it once for each version of the source.

    The first call blocks for about a second. Raises UnavailableError if it cannot be built.
    """
    binary = compiler.ensure_compiled(SUPERVISOR, cache)
    if binary is None:
        raise UnavailableError(
            "Cannot run tasks: this host has neither a working C compiler nor Fofoca's prebuilt helper programs. "
            "Install gcc and libc6-dev."
        )
    return (str(binary),)


def denied_calls(program: Sequence[str]) -> frozenset[str]:
    """Return the system calls that the supervisor itself blocks for native code in its container."""
    result = subprocess.run([*program, "--closed"], capture_output=True, text=True, timeout=10, check=False)
    if result.returncode != 0:
        return frozenset()
    return frozenset(result.stdout.split())


class SpawnedSupervisor:
    """A supervisor that this process has just started."""

    def __init__(self, pid: int, status: int) -> None:
        self.pid = pid
        self._status = status

    async def started(self) -> bool:
        """Return True once the command is executing, or False if the supervisor exited without reporting that."""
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
    """Start a container's supervisor. Raises BlockingIOError if it already has one, and OSError on other failures."""
    with closing_fd(directory.lock()) as lock:
        return spawn_with(command, env, lock)


@unpinned()
def spawn_with(command: Sequence[str], env: Mapping[str, str], lock: int, stdin: int = -1) -> SpawnedSupervisor:
    """Start a supervisor that holds `lock`. Raises OSError on failure.

    The supervisor starts its own session, and all signals are blocked until it is ready for them. It inherits only the
    lock, the status pipe and `stdin`.
    """
    status, status_end = os.pipe2(os.O_CLOEXEC)
    opened = [status_end]
    try:
        inherited = {STATUS_FD: status_end, LOCK_FD: lock}
        if stdin >= 0:
            inherited[0] = stdin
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
    """Duplicate a descriptor above the numbers that the spawn assigns, so that no assignment overwrites a source."""
    copy = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, HIGH_FD)
    opened.append(copy)
    return copy


def prewarm_cgroup_move(program: Sequence[str], group: Path) -> int:
    """Start a process that joins `group` and exits, to speed up the next cgroup move. Return its pid for reaping.

    The first process that changes its cgroup after a pause waits for an RCU grace period of 5 to 15 ms. Moves within
    the next 30 ms or so do not wait. No group can be created during the wait. See cgroup_threadgroup_rwsem in the
    kernel's kernel/cgroup/cgroup.c and kernel/rcu/sync.c. The times were measured on Linux 6.18.

    The mount option `favordynmods` has the same effect for the whole host, but slows down every fork.
    """
    null = [(os.POSIX_SPAWN_OPEN, number, "/dev/null", os.O_RDWR, 0) for number in (0, 1, 2)]
    return os.posix_spawn(program[0], [*program, "--join", str(group)], {}, file_actions=null)


async def wait_gone(directory: ContainerDirectory) -> None:
    """Wait until a container has no supervisor. Any number of tasks can wait, each with its own pidfd."""
    while directory.is_locked():
        pidfd = _open_pidfd(directory)
        if pidfd is None:
            await trio.sleep(POLL_INTERVAL_S)  # it holds the lock but has not written its pid yet
            continue
        with closing_fd(pidfd):
            await trio.lowlevel.wait_readable(pidfd)


async def wait_child(pid: int) -> None:
    """Wait for a child supervisor to exit. It must not have been reaped, so that its pid is still valid."""
    with closing_fd(pidfds.open_pidfd(pid)) as pidfd:
        await trio.lowlevel.wait_readable(pidfd)


def send_signal(directory: ContainerDirectory, number: signal.Signals) -> bool:
    """Send a signal to a container's supervisor. Return False if there is no supervisor."""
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
    """Return a pidfd for a container's supervisor, or None.

    The lock is checked after the pidfd is opened. If it is still held, its holder is alive, so the pid was not reused.
    """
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
    """Return whether `pid` is the container's supervisor.

    In another pid namespace, the same number can belong to an unrelated process, which must not be signalled.
    """
    try:
        actual = os.stat(f"/proc/{pid}/fd/{LOCK_FD}")
        expected = os.stat(f"{directory.path}/spec")
    except OSError:
        return False
    return os.path.samestat(actual, expected)
