"""Mounts this host's own files into a container, read-only except for the folders that the operator names.

Decides which of the host's mounts are shown, and how. Not shown are /proc, /sys, /dev, /run and /tmp: containers have
their own. The kernel checks permissions, so a user sees the same files as on the host itself.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from node.base.host.mounts import mount_calls
from node.base.host.mounts.mount_calls import MountError, list_mount_points

PRIVATE_DIRECTORIES = ("/proc", "/sys", "/dev", "/run", "/tmp")  # noqa: S108 (names, not places to write to)
SAFE_NAME = re.compile(r"[A-Za-z0-9_.+-]{1,128}")
"""Runtimes part mount lines at blanks."""
Attach = Callable[[int, str, Path, int], None]


def attach(target: Path, agent: Path, writable: Iterable[str], attach_one: Attach = mount_calls.attach) -> None:
    """Mount all of it at `place`, without what is below `agent` (the agent's own directory). Raises MountError.

    `attach_one`: mounts a single file system that is only read.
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
    """Return the folders right below the root that are shown, and the links there with what they lead to."""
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
    """Yield where the host has something mounted, each place once, what is above first."""
    seen = set()
    for path in list_mount_points():
        if path not in seen and not any(path == each or path.startswith(f"{each}/") for each in hidden):
            seen.add(path)
    yield from sorted(seen, key=lambda path: (path.count("/"), path))
