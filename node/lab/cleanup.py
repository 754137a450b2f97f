"""Remove a lab completely, even if it crashed, was only partly created or lost its record.

Cleanup does not need lab.json. Host processes are found by their command line, namespaces by their names, and
containers by the lab's cgroups. Every step is idempotent. Other users' labs are never affected, because root's lab has
fixed names and only the current user's processes are considered.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from node.base.host import cgroups
from node.base.host.cgroups.files import write
from node.base.lazy_module import lazy_module
from node.containers.runtime.lxc.paths import LXC_LOCKS
from node.lab import layout, network

if TYPE_CHECKING:
    import psutil
else:
    psutil = lazy_module("psutil")  # commands that only import this module should start quickly

KILL_TIMEOUT_S = 10.0
POLL_S = 0.02


def remove_all() -> list[str]:
    """Remove the lab. Return one line for each item that could not be removed."""
    stop_processes([*host_process_pids(), *etcd_pids(), *uplink_pids()])
    kill_containers(layout.cgroup_root())
    names = network.namespaces() if layout.is_root() else []
    _kill_until_gone(lambda: set(_in_namespaces(names)), KILL_TIMEOUT_S)
    for name in names:
        with contextlib.suppress(network.NetworkFailure):
            network.remove_namespace(name)
    remove_cgroups(layout.cgroup_root())
    for directory in _directories():
        shutil.rmtree(directory, ignore_errors=True)
    with contextlib.suppress(OSError):
        os.removedirs(_lxc_locks().parent)
    return list(leftovers())


def _directories() -> tuple[Path, ...]:
    common = layout.data_directory(), layout.state_directory()
    return (*common, layout.public_sockets_directory(), _lxc_locks()) if layout.is_root() else common


def _lxc_locks() -> Path:
    """Return the directory of LXC's locks for the lab's containers. Its path mirrors the containers' directory."""
    return LXC_LOCKS / str(layout.data_directory()).lstrip("/")


def leftovers() -> Iterator[str]:
    """Yield one line for each of the lab's processes, namespaces, cgroups and directories that still exists."""
    yield from (f"process {pid}" for pid in (*host_process_pids(), *etcd_pids(), *uplink_pids()))
    if layout.is_root():
        yield from (f"network namespace {name}" for name in network.namespaces())
        yield from (f"cgroup {path}" for path in _cgroup_directories(layout.cgroup_root()))
    yield from (f"directory {path}" for path in _directories() if path.exists())


# The last name is the host process's module in the released version, whose labs may still be running.
HOST_PROCESSES = {b"node.lab.host_process", b"node.lab.relay", b"node.lab.dns_relay", b"node.lab.keeper"}


def host_process_pids(directory: str = "") -> list[int]:
    """Return the PIDs of the lab's host processes and relay, or only the host process of the node in `directory`."""
    # The slash prevents `fofoca-lab` from matching `fofoca-lab-tests`.
    prefix = os.fsencode(f"{layout.data_directory()}/")
    pids = []
    for pid in _own_pids():
        words = command_line(pid)
        if HOST_PROCESSES & set(words) and any(
            word == os.fsencode(directory) if directory else word.startswith(prefix) for word in words
        ):
            pids.append(pid)
    return pids


def etcd_pids() -> list[int]:
    """Return the PIDs of the lab's etcd members. Without namespaces they outlive their host processes."""
    start = os.fsencode(f"--data-dir={layout.data_directory()}/")
    return [pid for pid in _own_pids() if any(word.startswith(start) for word in command_line(pid))]


def uplink_pids() -> list[int]:
    """Return the PID of an online lab's slirp4netns, which runs outside the lab's namespaces."""
    words = {os.fsencode(layout.UPLINK_PROGRAM), os.fsencode(layout.NETNS_DIRECTORY / layout.fabric())}
    return [pid for pid in _own_pids() if words <= set(command_line(pid))]


def stop_processes(roots: Iterable[int], node: str = "") -> None:
    """Kill processes and all their descendants, as in a power failure.

    All of them are stopped first, so that none can react to another's death. `node` is the node that they belong to,
    or "" for the whole lab.
    """
    thaw(f"{layout.cgroup_root()}/{node}".rstrip("/"))  # a frozen process cannot die until it is thawed
    roots = set(roots)
    stopped: set[int] = set()
    while running := descendants_of(roots) - stopped:
        _signal_all(running, signal.SIGSTOP)
        stopped |= running
    _kill_until_gone(lambda: {pid for pid in stopped if _is_alive(pid)}, KILL_TIMEOUT_S)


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
    """Return the roots that are still running, and all their descendants."""
    alive = {pid for pid in roots if _is_alive(pid)}
    return alive.union(*(children(pid, recursive=True) for pid in alive))


def _in_namespaces(names: Iterable[str]) -> Iterator[int]:
    wanted = set()
    for name in names:
        with contextlib.suppress(OSError):
            wanted.add((layout.NETNS_DIRECTORY / name).stat().st_ino)
    if not wanted:
        return
    for pid in psutil.pids():
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/ns/net").stat().st_ino in wanted and pid != os.getpid():
                yield pid


def _members(root: str) -> Iterator[int]:
    for directory in _cgroup_directories(root):
        with contextlib.suppress(OSError):
            yield from (int(word) for word in (directory / "cgroup.procs").read_text().split() if word != "0")


def _cgroup_directories(root: str) -> list[Path]:
    """Return the directories of a cgroup and its descendants in all hierarchies, deepest first. Empty without root."""
    directories: list[Path] = []
    for hierarchy in cgroups.detect().hierarchies if layout.is_root() else ():
        for directory, _, _ in os.walk(hierarchy.mount / root, topdown=False):
            directories.append(Path(directory))
    return directories


def descendants(pid: int) -> set[int]:
    return descendants_of({pid}) - {pid}


def children(pid: int, recursive: bool = False) -> list[int]:
    """Return the PIDs of a process's children, or an empty list if it has exited."""
    try:
        return [child.pid for child in psutil.Process(pid).children(recursive)]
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
        return psutil.Process(pid).status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
    except psutil.NoSuchProcess:
        return False
