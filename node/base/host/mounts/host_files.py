"""Mount the host's file system for a container, read-only except for the directories that the operator lists.

/proc, /sys, /dev, /run and /tmp are excluded, because each container has its own. The kernel checks permissions as
usual, so a user can access the same files as on the host.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from node.base.host.mounts import mount_calls
from node.base.host.mounts.mount_calls import MountError, list_mount_points

PRIVATE_DIRECTORIES = ("/proc", "/sys", "/dev", "/run", "/tmp")  # noqa: S108 (only compared, never written)
SAFE_NAME = re.compile(r"[A-Za-z0-9_.+-]{1,128}")
"""Matches names that are safe in a mount entry. Runtimes split mount entries at spaces."""
Attach = Callable[[int, str, Path, int], None]


def attach(target: Path, agent: Path, writable: Iterable[str], attach_one: Attach = mount_calls.attach) -> None:
    """Mount the host's file systems at `target`, except for mounts below the agent's directory `agent`.

    `attach_one` mounts a single read-only file system. Raises MountError on failure.
    """
    writable_paths = [directory.rstrip("/") or "/" for directory in writable]
    hidden = (*PRIVATE_DIRECTORIES, str(agent), *writable_paths)
    read_only = mount_calls.RDONLY | mount_calls.NOSUID | mount_calls.NODEV
    for path in _mounts(hidden):
        with _open_path(path) as descriptor:
            attach_one(descriptor, path, target / path.lstrip("/"), read_only)
    for directory in writable_paths:
        if directory not in PRIVATE_DIRECTORIES and os.path.isdir(directory):
            with _open_path(directory) as descriptor:
                attributes = mount_calls.NOSUID | mount_calls.NODEV
                mount_calls.attach(descriptor, directory, target / directory.lstrip("/"), attributes, recursive=True)


def top_level_entries() -> tuple[list[str], dict[str, str]]:
    """Return the top-level directories that containers see, and the top-level symlinks with their targets."""
    directories, links = [], {}
    for entry in os.scandir("/"):
        if not SAFE_NAME.fullmatch(entry.name) or f"/{entry.name}" in PRIVATE_DIRECTORIES:
            continue
        if entry.is_symlink():
            links[f"/{entry.name}"] = os.readlink(entry.path)
        elif entry.is_dir(follow_symlinks=False):
            directories.append(f"/{entry.name}")
    return sorted(directories), links


@contextmanager
def _open_path(path: str) -> Iterator[int]:
    try:
        descriptor = os.open(path, os.O_PATH | os.O_CLOEXEC)
    except OSError as error:
        raise MountError(f"cannot open {path} to mount it in containers: {error.strerror}") from None
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _mounts(hidden: tuple[str, ...]) -> Iterator[str]:
    """Yield each of the host's mount points that is not hidden, parents before children."""
    seen = set()
    for path in list_mount_points():
        if path not in seen and not any(path == each or path.startswith(f"{each}/") for each in hidden):
            seen.add(path)
    yield from sorted(seen, key=lambda path: (path.count("/"), path))
