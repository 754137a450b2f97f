"""The properties of local processes that affect jobs, and the directories that jobs cannot share with them."""

from __future__ import annotations

import os
import stat
from contextlib import suppress

PRIVATE_DIRECTORIES = ("/tmp", "/run", "/dev/shm")  # noqa: S108 (names only, never written to)
"""The directories of which each job has its own empty copy."""


def is_in_private_directory(path: str) -> bool:
    return path.startswith(tuple(f"{directory}/" for directory in PRIVATE_DIRECTORIES))


def open_files() -> dict[str, bool]:
    """Return the paths that this user's processes have open, and whether each is open for writing. It needs /proc."""
    import glob

    paths: dict[str, bool] = {}
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with suppress(OSError):  # The process has closed the file or exited.
            path = os.readlink(link)
            paths[path] = paths.get(path, False) or bool(os.lstat(link).st_mode & stat.S_IWUSR)
    return paths


def current_umask() -> int:
    """Return the umask. Without /proc, reading it requires setting it temporarily, which affects other threads."""
    with suppress(OSError), open("/proc/self/status", "rb") as file:
        for line in file:
            if line.startswith(b"Umask:"):
                return int(line.split()[1], 8)
    mask = os.umask(0o077)
    os.umask(mask)
    return mask
