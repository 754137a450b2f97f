"""Mount the host's file system for a container, read-only except for the directories that users may write to.

/proc, /sys, /dev, /run and /tmp are excluded, because each container has its own. The kernel checks permissions as
usual, so a user can access the same files as on the host.

A remote mount is copied together with its submounts, which does not contact its server. If the server hangs, only the
processes that use the mount wait. The exception is a directory that the runtime mounts itself, because LXC calls
statfs(2) on it. Such a directory is checked first (see remote_mounts.py).
"""

import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from node.base import logs
from node.host.durable_file import closing_fd
from node.host.mounts import mount_calls, remote_mounts
from node.host.mounts.mount_calls import MountError

PRIVATE_DIRECTORIES = ("/proc", "/sys", "/dev", "/run", "/tmp")  # noqa: S108 (only compared, never written)
SAFE_NAME = re.compile(r"[A-Za-z0-9_.@+-]{1,128}")
"""Matches names that are safe in a mount entry. Runtimes split mount entries at spaces."""
WRITABLE = mount_calls.NOSUID | mount_calls.NODEV
READ_ONLY = WRITABLE | mount_calls.RDONLY
LXCFS = "fuse.lxcfs"
Attach = Callable[[int, str, Path, int], None]

log = logs.get("mounts")


class HostMounts:
    """The host's mounts at the start of one container. Methods block for at most `remote_mounts.TIMEOUT_S` per path.

    `writable` lists the directories that users may write to. If `system` is true, the container gets the whole file
    system, and otherwise only those directories.
    """

    def __init__(self, writable: Iterable[str], *, system: bool) -> None:
        self._types = mount_calls.mount_types()
        normalized = (directory.rstrip("/") or "/" for directory in writable)
        wanted = [path for path in normalized if path not in PRIVATE_DIRECTORIES]
        top_level = [path for path in self._types if system and path.count("/") == 1]
        self.unavailable = remote_mounts.unavailable({*wanted, *top_level}, self._types)
        """The reason for each directory that the container does not get."""
        usable = (path for path in wanted if path not in self.unavailable and os.path.isdir(path))
        self.writable = {path: os.path.realpath(path) for path in usable}
        """The real path of each writable directory that is available."""

    def require(self, paths: Iterable[str]) -> None:
        """Raise MountUnavailable if one of the paths is in an unavailable directory."""
        for path in paths:
            for directory, reason in self.unavailable.items():
                if _is_in(path, (directory,)):
                    raise remote_mounts.MountUnavailable(f"cannot use the node's directory {directory}: {reason}")

    def attach(self, target: Path, agent: Path, attach_local: Attach, *, remote_writable: bool) -> None:
        """Mount the host's file systems at `target`, except for mounts below the agent's directory `agent`.

        `attach_local` mounts a single local file system. Raises MountError or OSError if the root cannot be mounted.
        """
        hidden = (*PRIVATE_DIRECTORIES, str(agent), *self.writable.values())
        with closing_fd(os.open("/", os.O_PATH | os.O_CLOEXEC)) as root:
            attach_local(root, "/", target, READ_ONLY)
        for path, kind in _outermost(self._types, hidden):
            if not remote_mounts.is_remote(kind):
                self._attach_one(path, target, attach_local, READ_ONLY)
                continue
            if path not in self.unavailable and not mount_calls.is_cached(path):  # an automount may be in progress
                self.unavailable |= remote_mounts.unavailable((path,), self._types)
            attributes = WRITABLE if remote_writable and kind != LXCFS else READ_ONLY
            self._attach_one(path, target, attach_tree, attributes)
        for path in sorted(set(self.writable.values())):
            self._attach_one(path, target, attach_tree, WRITABLE)

    def _attach_one(self, path: str, tree: Path, attach: Attach, attributes: int) -> None:
        """Mount one path in the tree. If that fails, deny access to it, so that no job sees the files below a mount."""
        target = tree / path[1:]
        if path not in self.unavailable:
            try:
                with closing_fd(os.open(path, os.O_PATH | os.O_CLOEXEC)) as source:
                    return attach(source, path, target, attributes)
            except (
                FileNotFoundError,
                NotADirectoryError,
            ):  # a later mount covers it on the host too
                return None
            except (OSError, MountError) as error:
                self.unavailable[path] = str(error)
        log.warning("a job starts without a mount of the host", path=path, why=self.unavailable[path])
        _cover(target)
        return None


def _cover(target: Path) -> None:
    """Mount something inaccessible on a directory or a file. Raises MountError on failure."""
    try:
        mount_calls.mount("tmpfs", target, "mode=0,size=4k")
    except MountError:
        try:
            mode = os.lstat(target).st_mode
        except OSError:  # Jobs cannot access it either.
            return
        if stat.S_ISDIR(mode):
            raise
        with closing_fd(os.open(os.devnull, os.O_PATH | os.O_CLOEXEC)) as null:
            mount_calls.attach(null, os.devnull, target, READ_ONLY)  # NODEV denies opening it.


def attach_tree(source: int, label: str, target: Path, attributes: int) -> None:
    """Mount a directory with its submounts. Raises MountError on failure."""
    mount_calls.attach(source, label, target, attributes, recursive=True)


def remote_mounts_with(paths: Iterable[str]) -> set[str]:
    """Return the network file systems and autofs directories that contain one of the paths."""
    mounts = _outermost(mount_calls.mount_types(), PRIVATE_DIRECTORIES)
    remote_paths = [path for path, kind in mounts if remote_mounts.is_remote(kind) and kind != LXCFS]
    safe_paths = [path for path in remote_paths if all(map(SAFE_NAME.fullmatch, path[1:].split("/")))]
    return {mount for path in paths for mount in safe_paths if _is_in(path, (mount,))}


def top_level_entries() -> tuple[list[str], dict[str, str]]:
    """Return the top-level directories that containers see, and the top-level symlinks with their targets."""
    directories = []
    links = {}
    for entry in os.scandir("/"):
        if not SAFE_NAME.fullmatch(entry.name) or f"/{entry.name}" in PRIVATE_DIRECTORIES:
            continue
        if entry.is_symlink():
            links[f"/{entry.name}"] = os.readlink(entry.path)
        elif entry.is_dir(follow_symlinks=False):
            directories.append(f"/{entry.name}")
    return sorted(directories), links


def _outermost(types: Mapping[str, str], hidden: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield the (path, type) of the mounts below / that are neither hidden nor below a remote mount, parents first."""
    for path in sorted(types, key=lambda path: (path.count("/"), path)):
        if path != "/" and not _is_in(path, hidden):
            yield path, types[path]
            if remote_mounts.is_remote(types[path]):
                hidden += (path,)


def _is_in(path: str, directories: Iterable[str]) -> bool:
    return any(path == directory or path.startswith(f"{directory}/") for directory in directories)
