"""Remove a lab completely, even if it crashed, was only partly created or lost its record.

Cleanup does not need lab.json. Processes are found by their command lines or their ancestors, namespaces by their
names, and containers by the lab's cgroups. Every step is idempotent. Other users' labs are never affected, because
root's lab has fixed names and only the current user's processes are considered.
"""

import contextlib
import os
import shutil
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

lazy import psutil

from fofoca_cli.lab import layout, network
from node.containers.runtime.lxc.paths import LXC_LOCKS
from node.host import cgroups
from node.host.cgroups.files import write

KILL_TIMEOUT_S = 10.0
POLL_S = 0.02
SUPERVISOR_PROGRAM = "supervise-"
ETCD_OPTION = "--data-dir="


def remove_all() -> list[str]:
    """Remove the lab. Return one line for each item that could not be removed."""
    survivors = stop_processes(_lab_pids())
    kill_containers(layout.cgroup_root())
    namespaces = network.namespaces() if layout.is_root() else []
    _kill_until_gone(lambda: set(_in_namespaces(namespaces)), KILL_TIMEOUT_S)
    for name in namespaces:
        with contextlib.suppress(network.NetworkFailure):
            network.remove_namespace(name)
    remove_cgroups(layout.cgroup_root())
    for directory in _directories():
        shutil.rmtree(directory, ignore_errors=True)
    with contextlib.suppress(OSError):
        os.removedirs(_lxc_locks().parent)
    return list(leftovers(survivors))


def _directories() -> tuple[Path, ...]:
    common = layout.data_directory(), layout.state_directory()
    if not layout.is_root():
        return common
    return (*common, layout.public_sockets_directory(), _lxc_locks())


def _lxc_locks() -> Path:
    """Return the directory of LXC's locks for the lab's containers. Its path mirrors the containers' directory."""
    return LXC_LOCKS / str(layout.data_directory()).lstrip("/")


def leftovers(known_pids: Iterable[int] = ()) -> Iterator[str]:
    """Yield one line for each of the lab's processes, namespaces, cgroups and directories that still exists.

    `known_pids` are processes of the lab that can no longer be found, because their ancestors have been killed.
    """
    yield from (f"process {pid}" for pid in sorted(descendants_of({*_lab_pids(), *known_pids})))
    if layout.is_root():
        yield from (f"network namespace {name}" for name in network.namespaces())
        yield from (f"cgroup {path}" for path in _cgroup_directories(layout.cgroup_root()))
    yield from (f"directory {path}" for path in _directories() if path.exists())


HOST_PROCESSES = {
    package + name
    for package in (b"fofoca_cli.lab.", b"node.lab.")  # A lab of release 0.10 may still be running.
    for name in (b"host_process", b"relay", b"dns_relay", b"power_switch")
}


def _lab_pids() -> list[int]:
    return [*node_pids(), *uplink_pids()]


def host_process_pids() -> list[int]:
    """Return the PIDs of the lab's host processes and relays."""
    return [pid for pid in node_pids() if HOST_PROCESSES.intersection(command_line(pid))]


def node_pids(node: str = "") -> list[int]:
    """Return the PIDs of Fofoca's long-running programs on one node, or by default in the whole lab.

    Without namespaces, each of them survives the others. Tasks are descendants of their supervisors.
    """
    directory = layout.data_directory() / node
    pids = []
    for pid in _own_pids():
        paths = _data_paths(command_line(pid))
        if any(path.is_relative_to(directory) for path in paths):
            pids.append(pid)
    return pids


def _data_paths(words: list[bytes]) -> list[Path]:
    """Return the paths that identify the node of a host process, relay, supervisor, agent or etcd member.

    Other programs have none, so that a user's editor is not killed for having one of the lab's files as its argument.
    """
    arguments = [os.fsdecode(word) for word in words]
    paths = [Path(argument) for argument in arguments]
    if paths and paths[0].name.startswith(SUPERVISOR_PROGRAM):
        return paths[1:3]  # The directory may follow an option such as --range.
    if HOST_PROCESSES.intersection(words):
        return paths
    if {"agent", "--config"}.issubset(arguments):
        return [layout.data_directory() / path.stem for path in paths if path.parent == layout.state_directory()]
    return [Path(argument.removeprefix(ETCD_OPTION)) for argument in arguments if argument.startswith(ETCD_OPTION)]


def uplink_pids() -> list[int]:
    """Return the PID of an online lab's slirp4netns, which runs outside the lab's namespaces."""
    words = {os.fsencode(layout.UPLINK_PROGRAM), os.fsencode(layout.NETNS_DIRECTORY / layout.fabric())}
    return [pid for pid in _own_pids() if words <= set(command_line(pid))]


def terminate(pids: set[int], timeout_s: float) -> None:
    """Send SIGTERM to processes, and wait until they have exited or the timeout expires."""
    _signal_all(pids, signal.SIGTERM)
    deadline = time.monotonic() + timeout_s
    while any(map(_is_alive, pids)) and time.monotonic() < deadline:
        time.sleep(POLL_S)


def stop_processes(roots: Iterable[int], node: str = "") -> set[int]:
    """Kill processes and all their descendants, as in a power failure. Return the PIDs of those that survive.

    All of them are stopped first, so that none can react to another's death. `node` is the node that they belong to,
    or "" for the whole lab.
    """
    thaw(f"{layout.cgroup_root()}/{node}".rstrip("/"))  # a frozen process cannot die until it is thawed
    roots = set(roots)
    stopped: set[int] = set()
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while running := descendants_of(roots) - stopped - {os.getpid()}:
        _signal_all(running, signal.SIGSTOP)
        stopped |= running
        if time.monotonic() > deadline:  # Another user's process, as under sudo, cannot be stopped from forking.
            break
    _kill_until_gone(lambda: {pid for pid in stopped if _is_alive(pid)}, KILL_TIMEOUT_S)
    return set(filter(_is_alive, stopped))


def kill_containers(root: str) -> None:
    """Kill all processes in the cgroups under `root`."""
    thaw(root)
    _kill_until_gone(lambda: set(_members(root)), KILL_TIMEOUT_S)


def thaw(root: str) -> None:
    for directory in _cgroup_directories(root):
        for name, value in (("freezer.state", "THAWED"), ("cgroup.freeze", "0")):
            with contextlib.suppress(OSError):
                write(directory / name, value)


def remove_cgroups(root: str) -> None:
    """Remove the cgroups under `root`, deepest first. Retry while their last processes are exiting."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while directories := _cgroup_directories(root):
        for directory in directories:
            with contextlib.suppress(OSError):
                directory.rmdir()
        if time.monotonic() > deadline:
            return
        time.sleep(POLL_S)


def _kill_until_gone(find: Callable[[], set[int]], timeout_s: float) -> None:
    """Kill the processes that `find` returns until it returns none, since new children may appear in the meantime."""
    deadline = time.monotonic() + timeout_s
    while pids := find():
        _signal_all(pids, signal.SIGKILL)
        if time.monotonic() > deadline:
            return
        time.sleep(POLL_S)


def _signal_all(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def descendants_of(roots: set[int]) -> set[int]:
    """Return the roots and all their descendants, except for those that have exited."""
    children_by_parent: dict[int, list[int]] = {}
    for pid in psutil.pids():
        with contextlib.suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            children_by_parent.setdefault(psutil.Process(pid).ppid(), []).append(pid)
    family = list(filter(_is_alive, roots))
    for pid in family:  # The loop also visits the children that it appends.
        family += children_by_parent.pop(pid, [])
    return set(filter(_is_alive, family))


def _in_namespaces(names: Iterable[str]) -> Iterator[int]:
    namespace_inodes = set()
    for name in names:
        with contextlib.suppress(OSError):
            namespace_inodes.add((layout.NETNS_DIRECTORY / name).stat().st_ino)
    if not namespace_inodes:
        return
    for pid in psutil.pids():
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/ns/net").stat().st_ino in namespace_inodes and pid != os.getpid():
                yield pid


def _members(root: str) -> Iterator[int]:
    for directory in _cgroup_directories(root):
        with contextlib.suppress(OSError):
            # A process outside this PID namespace is listed as 0.
            yield from (int(word) for word in (directory / "cgroup.procs").read_text().split() if word != "0")


def _cgroup_directories(root: str) -> list[Path]:
    """Return the directories of a cgroup and its descendants in all hierarchies, deepest first. Empty without root."""
    directories: list[Path] = []
    if layout.is_root():
        for hierarchy in cgroups.detect().hierarchies:
            for directory, _, _ in os.walk(hierarchy.mount / root, topdown=False):
                directories.append(Path(directory))
    return directories


def descendants(pid: int) -> set[int]:
    return descendants_of({pid}) - {pid}


def children(pid: int) -> list[int]:
    """Return the PIDs of a process's children, or an empty list if it has exited."""
    try:
        return [child.pid for child in psutil.Process(pid).children()]
    except psutil.NoSuchProcess:
        return []


def _own_pids() -> Iterator[int]:
    uid = os.geteuid()
    for pid in psutil.pids():
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}").stat().st_uid == uid:
                yield pid


def command_line(pid: int) -> list[bytes]:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return []


def _is_alive(pid: int) -> bool:
    try:
        process = psutil.Process(pid)
        # A process appears as a zombie once its main thread has exited, even if other threads still run.
        return process.status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD) or process.num_threads() > 1
    except psutil.NoSuchProcess:
        return False
