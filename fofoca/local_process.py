"""The properties of a submitting process that its jobs inherit, and the directories that they cannot share with it."""

from __future__ import annotations

import os
from contextlib import suppress

PRIVATE_DIRECTORIES = ("/tmp", "/run", "/dev/shm")  # noqa: S108 (names only, never written to)
"""The directories of which each job has its own empty copy."""


def is_in_private_directory(path: str) -> bool:
    return path.startswith(tuple(f"{directory}/" for directory in PRIVATE_DIRECTORIES))


def current_umask() -> int:
    """Return the umask. Without /proc, reading it requires setting it temporarily, which affects other threads."""
    with suppress(OSError), open("/proc/self/status", "rb") as file:
        for line in file:
            if line.startswith(b"Umask:"):
                return int(line.split()[1], 8)
    mask = os.umask(0o077)
    os.umask(mask)
    return mask
