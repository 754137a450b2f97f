"""List the paths in /proc and /sys that are masked, so that they appear empty in containers."""

import os
import stat
import time
from collections.abc import Iterable
from math import inf
from pathlib import Path

from node.host.errors import HostError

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
"""The paths that `proc:mixed` leaves exposed.

Most kernels protect most of them from a mapped root user, but not every version does. None protects /proc/keys, which
lists other users' kernel keys. The directories contain firmware tables, devices, and energy counters that have been
used in side-channel attacks.
"""


CACHE_TTL_S = 1.0


class MaskError(HostError):
    """A path cannot be masked."""


class MaskedPaths:
    """A cache of the paths to mask, refreshed at most once per second.

    A path that appears between refreshes is visible, as it is to containers that are already running.
    """

    def __init__(self) -> None:
        self._refreshed_s = -inf
        self._masked: dict[tuple[str, ...], tuple[tuple[str, ...], tuple[str, ...]]] = {}

    def files_and_directories(self, extra: tuple[str, ...]) -> tuple[tuple[str, ...], tuple[str, ...]]:
        if time.monotonic() - self._refreshed_s > CACHE_TTL_S:
            self._refreshed_s = time.monotonic()
            self._masked = {}
        masked = self._masked.get(extra)
        if masked is None:
            masked = self._masked[extra] = files_and_directories(extra)
        return masked


def files_and_directories(extra: Iterable[str], root: Path = Path("/")) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the files and the directories to mask.

    Missing paths are omitted, because LXC would report them in the job's output. Raises MaskError for a symlink.
    """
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
        if any(path.startswith(f"{directory}/") for directory in directories):
            continue  # A parent is already masked.
        if stat.S_ISDIR(mode):
            directories.append(path)
        else:
            files.append(path)
    return tuple(files), tuple(directories)
