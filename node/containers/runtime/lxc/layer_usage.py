"""Check whether earlier tasks have left enough disk space in a warm container for the next task."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

USED_MAX = 1 / 8
"""The maximum used fraction of a layer with its own file system, so that the next task gets nearly all of it."""
LEFTOVER_BYTES_MAX = 256 << 20
LEFTOVER_FILES_MAX = 10_000
"""Limits the leftovers on the host's file system, where they would otherwise accumulate while an array runs."""


def is_used_up(layer: Path) -> bool:
    """Return whether too much of a layer's own file system is used. Its size is the limit on what a task may write."""
    stats = os.statvfs(layer)
    free_block_fraction = stats.f_bfree / stats.f_blocks
    free_inode_fraction = stats.f_ffree / stats.f_files
    return min(free_block_fraction, free_inode_fraction) < 1 - USED_MAX


def is_littered(layer: Path) -> bool:
    """Return whether a layer on the host's file system has too many files or bytes.

    This call blocks while it counts.
    """
    file_count = size_bytes = 0
    # Walk by descriptor, because a process in the container may replace a directory with a symlink.
    for _, directories, names, directory_fd in os.fwalk(layer):
        file_count += len(directories) + len(names)
        for name in names:
            with suppress(FileNotFoundError):
                size_bytes += os.stat(name, dir_fd=directory_fd, follow_symlinks=False).st_blocks * 512
            if file_count > LEFTOVER_FILES_MAX or size_bytes > LEFTOVER_BYTES_MAX:
                return True
    return file_count > LEFTOVER_FILES_MAX
