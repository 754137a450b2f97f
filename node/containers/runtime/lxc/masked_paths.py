"""Lists the paths of /proc and /sys that containers see as empty, as far as this host's kernel has them."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable
from math import inf
from pathlib import Path

from node.base.host.errors import HostError

MASKED = (
    "/proc/kcore",
    "/proc/key-users",
    "/proc/keys",
    "/proc/kpagecgroup",
    "/proc/kpagecount",
    "/proc/kpageflags",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/slabinfo",
    "/proc/timer_list",
    "/proc/vmallocinfo",
    "/proc/acpi",
    "/proc/asound",
    "/proc/scsi",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
    "/sys/fs/selinux",
    "/sys/kernel/debug",
    "/sys/kernel/security",
    "/sys/kernel/tracing",
)
"""Paths that proc:mixed leaves open. Most kernels protect most of them from mapped roots, but not all versions do, and
none protects /proc/keys, which lists what others keep in the kernel. The folders have firmware tables, devices, and
energy counters, from which secrets of neighbours have been measured."""


CACHE_TTL_S = 1.0


class MaskError(HostError):
    """A path that can't be masked."""


class MaskedPaths:
    """The paths to mask, looked up at most once a second.

    A path that appears in between is visible, as it is to containers that already run.
    """

    def __init__(self) -> None:
        self._refreshed_s = -inf
        self._masked: dict[tuple[str, ...], tuple[tuple[str, ...], tuple[str, ...]]] = {}

    def files_and_directories(self, extra: tuple[str, ...]) -> tuple[tuple[str, ...], tuple[str, ...]]:
        if time.monotonic() - self._refreshed_s > CACHE_TTL_S:
            self._refreshed_s, self._masked = time.monotonic(), {}
        masked = self._masked.get(extra)
        if masked is None:
            masked = self._masked[extra] = files_and_directories(extra)
        return masked


def files_and_directories(extra: Iterable[str], root: Path = Path("/")) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return what to mask, files and folders: LXC tells a job's output what is not there. Raises MaskError."""
    top = str(root).rstrip("/")
    files: list[str] = []
    directories: list[str] = []
    for path in sorted({*MASKED, *extra}):
        try:
            mode = os.lstat(f"{top}{path}").st_mode
        except FileNotFoundError:
            continue
        if stat.S_ISLNK(mode):
            raise MaskError(f"cannot mask {path} because it is a symlink (mask its target instead)")
        if not any(path.startswith(f"{directory}/") for directory in directories):
            (directories if stat.S_ISDIR(mode) else files).append(path)
    return tuple(files), tuple(directories)
