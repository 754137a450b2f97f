"""The first process of a lab node. It starts the agent and rotates its log. Killing it powers off the whole node.

With root, it runs as PID 1 of a new PID namespace, so the kernel kills every process on the node when it dies. It also
runs in the node's network namespace and in its own mount namespace. There, /sys shows the node's network, where LXC
looks for bridges, and the machine's cgroups. The node has its own host name and can resolve the other nodes' names.
As under systemd, the node's mounts are shared, and the agent has the resource limits of its unit.

Without namespaces, it is a subreaper. Processes that the agent leaves behind remain its descendants, where `lab down`
finds them.

- SIGUSR1 starts the agent if it is not running, or as soon as a killed agent has exited.
- SIGUSR2 kills the agent with SIGKILL.
- SIGTERM stops the agent gracefully and then exits.

This module imports little, because one instance runs per node and must stay small. The command prints the PID of
the host process and returns:

    python -m fofoca_cli.lab.host_process NETNS|- DIRECTORY LOG COMMAND...
"""

import contextlib
import ctypes
import os
import select
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

from fofoca_cli.lab import unit_limits

CLONE_NEWNS = 0x00020000
CLONE_NEWUTS = 0x04000000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000
MS_BIND = 0x1000
MS_REC = 0x4000
MS_PRIVATE = 0x40000
MS_SLAVE = 0x80000
MS_SHARED = 0x100000
MNT_DETACH = 2
PR_SET_CHILD_SUBREAPER = 36

HOSTS = "hosts"
"""The name of the nodes' shared /etc/hosts, which is stored next to their directories."""
SECURITY = "/sys/kernel/security"
LOG_BYTES_MAX = 4 * 1024 * 1024  # for each of the two log files
STOP_GRACE_S = 10.0

Exec = Callable[[list[str]], object]
"""A function that turns the current process into the given command."""

_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int, failure: str) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{failure}: {os.strerror(number)}")


def enter_network(name: str) -> None:
    """Move this thread into a named network namespace."""
    descriptor = os.open(f"/run/netns/{name}", os.O_RDONLY | os.O_CLOEXEC)
    try:
        set_network(descriptor)
    finally:
        os.close(descriptor)


def set_network(descriptor: int) -> None:
    """Move this thread into the network namespace of an open file descriptor."""
    _check(_libc.setns(descriptor, CLONE_NEWNET), "setns")


def _mount(source: str, target: str, kind: str | None, flags: int) -> None:
    file_system = kind.encode() if kind else None
    result = _libc.mount(source.encode(), target.encode(), file_system, ctypes.c_ulong(flags), None)
    _check(result, f"mount {target}")


def set_node_identity(directory: Path, propagation: int = MS_SLAVE) -> None:
    """Give this process the host name of the node in `directory`, and the lab's hosts file and resolv.conf."""
    _check(_libc.unshare(CLONE_NEWNS | CLONE_NEWUTS), "unshare")
    _mount("none", "/", None, MS_REC | propagation)
    name = directory.name.encode()
    _check(_libc.sethostname(name, len(name)), "sethostname")
    for file_name in (HOSTS, "resolv.conf"):
        source = directory.with_name(file_name)
        if source.exists() and os.path.exists(f"/etc/{file_name}"):
            _mount(str(source), f"/etc/{file_name}", None, MS_BIND)


def _set_up_mounts(directory: Path) -> None:
    """Mount /proc for this PID namespace, and /sys for this network namespace with the machine's cgroups in it.

    The mounts first become private, which separates them from the machine's mounts. Making them shared afterwards
    creates new peer groups, so mount events propagate within the node and never to or from the machine.
    """
    set_node_identity(directory, MS_PRIVATE)
    saved_cgroups = directory / "cgroup"
    saved_cgroups.mkdir(exist_ok=True)
    _mount("/sys/fs/cgroup", str(saved_cgroups), None, MS_BIND | MS_REC)
    # The JVM would read the covered mounts. They are locked in an unprivileged container, so this may fail.
    _libc.umount2(b"/sys/fs/cgroup", MNT_DETACH)
    has_apparmor = os.path.isdir(f"{SECURITY}/apparmor")
    _mount("sysfs", "/sys", "sysfs", 0)
    if has_apparmor:  # The agent loads its containers' profiles through this file system.
        _mount_securityfs()
    _mount(str(saved_cgroups), "/sys/fs/cgroup", None, MS_BIND | MS_REC)
    _check(_libc.umount2(str(saved_cgroups).encode(), MNT_DETACH), "umount")
    saved_cgroups.rmdir()
    _mount("proc", "/proc", "proc", 0)
    _mount("none", "/", None, MS_REC | MS_SHARED)


def _mount_securityfs() -> None:
    try:
        _mount("securityfs", SECURITY, "securityfs", 0)
    except PermissionError as error:  # The lab itself runs in an unprivileged container.
        print(f"Containers get no AppArmor profile, because {SECURITY} cannot be mounted: {error}", file=sys.stderr)


class BoundedLog:
    """An append-only log with one rotated file. Together they never exceed twice `LOG_BYTES_MAX`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = path.open("ab", buffering=0)

    def write(self, data: bytes) -> None:
        if self._file.tell() + len(data) > LOG_BYTES_MAX:
            self._file.close()
            self._path.replace(self._path.with_suffix(".log.1"))
            self._file = self._path.open("ab", buffering=0)
        self._file.write(data)


def _exec(command: list[str]) -> None:
    os.execvp(command[0], command)  # noqa: S606 - a list, no shell


class HostProcess:
    def __init__(self, command: list[str], log: Path) -> None:
        self._command = command
        self._log = BoundedLog(log)
        self._output, self._agent_output = os.pipe()
        self._wake, wake_writer = os.pipe()
        for descriptor in (self._wake, wake_writer):
            os.set_blocking(descriptor, False)
        self._agent_pid = 0
        self._is_killed = False
        self._must_start = False
        self._stop_by: float | None = None
        signal.set_wakeup_fd(wake_writer)
        for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGCHLD):
            signal.signal(number, lambda *_: None)  # `run` reads the signal's number from the wakeup pipe.

    def run(self, first_exec: Exec) -> None:
        self._start_agent(first_exec)
        while self._stop_by is None or (self._agent_pid and time.monotonic() < self._stop_by):
            ready, _, _ = select.select([self._output, self._wake], [], [], 1.0)
            if self._output in ready:
                self._log.write(os.read(self._output, 65536))
            if self._wake in ready:
                for number in os.read(self._wake, 64):
                    self._on_signal(number)
            self._reap()
            if self._must_start and not self._agent_pid and self._stop_by is None:
                self._start_agent(_exec)
        if self._agent_pid:
            self._signal_agent(signal.SIGKILL)

    def _on_signal(self, number: int) -> None:
        if number == signal.SIGUSR1:
            # A killed agent loses its command line, by which `lab kill` finds it, well before it can be reaped.
            self._must_start = self._is_killed or not self._agent_pid
        elif number == signal.SIGUSR2:
            self._is_killed = True
            self._must_start = False
            self._signal_agent(signal.SIGKILL)
        elif number == signal.SIGTERM and self._stop_by is None:
            self._stop_by = time.monotonic() + STOP_GRACE_S
            self._signal_agent(signal.SIGTERM)

    def _signal_agent(self, number: signal.Signals) -> None:
        if self._agent_pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._agent_pid, number)

    def _start_agent(self, execute: Exec) -> None:
        pid = os.fork()
        if pid == 0:
            _exec_agent(self._command, self._agent_output, execute)
        self._agent_pid = pid
        self._is_killed = False
        self._must_start = False

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if pid == 0:
                    return
                if pid == self._agent_pid:
                    self._agent_pid = 0
                    self._note(f"the agent exited: {_describe_exit(status)}")

    def _note(self, text: str) -> None:
        self._log.write(f"host process: {text}\n".encode())


def _describe_exit(status: int) -> str:
    code = os.waitstatus_to_exitcode(status)
    return f"signal {-code}" if code < 0 else f"exit code {code}"


def _exec_agent(command: list[str], output: int, execute: Exec) -> None:
    """In the child, start a new session, redirect output, reset signals and execute the agent. Never returns."""
    try:
        os.setsid()
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGCHLD):
            signal.signal(number, signal.SIG_DFL)
        os.dup2(output, 1)
        os.dup2(output, 2)
        execute(command)
    except OSError as error:
        os.write(2, f"Cannot start {command[0]}: {error}\n".encode())
    finally:
        os._exit(127)


def detach() -> None:
    """Detach from the caller's terminal, working directory and standard streams."""
    os.setsid()
    os.chdir("/")
    null_fd = os.open("/dev/null", os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(null_fd, descriptor)
    os.close(null_fd)


def main(arguments: list[str], first_exec: Exec = _exec) -> int:
    """Start a host process. `first_exec` runs the agent for the first time."""
    netns = arguments[0]
    directory = Path(arguments[1])
    log = Path(arguments[2])
    command = arguments[3:]
    isolated = netns != "-"
    if isolated:
        enter_network(netns)
        _check(_libc.unshare(CLONE_NEWPID), "unshare")
    # The child reports through this pipe if it cannot set up the namespaces.
    error_read_fd, error_write_fd = os.pipe()
    pid = os.fork()
    if pid:
        os.close(error_write_fd)
        error_output = b"".join(iter(lambda: os.read(error_read_fd, 4096), b""))
        if error_output:
            sys.stderr.write(error_output.decode(errors="replace") + "\n")
            return 1
        print(pid)
        return 0
    try:
        if isolated:
            _set_up_mounts(directory)
            Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        else:
            _check(_libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0), "prctl")
        unit_limits.apply()
        os.umask(0o022)
        host_process = HostProcess(command, log)
    except OSError as error:
        os.write(error_write_fd, str(error).encode())
        os._exit(1)
    os.close(error_read_fd)
    os.close(error_write_fd)
    detach()
    host_process.run(first_exec)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
