"""Checks whether the tasks that shared a container left enough disk space in it for the next one.

Owns the limits. May not know which task comes next, nor what becomes of a full container.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

USED_MAX = 1 / 8
"""Of a layer's own file system: the next task has nearly all of its space."""
LEFTOVER_BYTES_MAX = 256 << 20
LEFTOVER_FILES_MAX = 10_000
"""On the host's file system, where leftovers would add up for as long as an array runs."""


def is_used_up(layer: Path) -> bool:
    """Whether a layer is nearly full. It has a file system of its own, whose size is the most that a task may write."""
    stats = os.statvfs(layer)
    return min(stats.f_bfree / stats.f_blocks, stats.f_ffree / stats.f_files) < 1 - USED_MAX


def is_littered(layer: Path) -> bool:
    """Whether a layer on the host's file system has too many files or bytes. Blocks while it counts them."""
    files = size_bytes = 0
    # Uses descriptors, because a process inside may replace a folder by a link.
    for _, directories, names, directory_fd in os.fwalk(layer):
        files += len(directories) + len(names)
        for name in names:
            with suppress(FileNotFoundError):
                size_bytes += os.stat(name, dir_fd=directory_fd, follow_symlinks=False).st_blocks * 512
            if files > LEFTOVER_FILES_MAX or size_bytes > LEFTOVER_BYTES_MAX:
                return True
    return files > LEFTOVER_FILES_MAX
