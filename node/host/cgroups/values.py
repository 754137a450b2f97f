"""Write cgroup values that affect several groups, in the order that the kernel requires."""

import os
from contextlib import suppress
from itertools import islice
from pathlib import Path

from node.host.cgroups.control_files import MEMORY_V2
from node.host.cgroups.files import CgroupError, read, write

PIDS_RESERVE_DIVISOR = 8
"""Containers cannot use 1/PIDS_RESERVE_DIVISOR of the host's pids.

Without this reserve, they could even prevent logins.
"""
PID_LIMIT_FILES = (Path("/proc/sys/kernel/pid_max"), Path("/proc/sys/kernel/threads-max"))


def limit_total_pids(group: Path) -> None:
    """Limit the total number of processes of all containers, regardless of their individual limits."""
    maximum = min(map(read_number, PID_LIMIT_FILES))
    write(group / "pids.max", str(maximum - maximum // PIDS_RESERVE_DIVISOR))


def child_groups(group: Path) -> list[Path]:
    """Return a group's direct children. Deeper groups belong to the container, which sets their limits itself."""
    return [group / name for _, names, _ in islice(os.walk(group), 1) for name in names]


def write_list(file: Path, value: str) -> None:
    """Write a v1 cpuset list to a group and all its descendants.

    v1 requires each group's list to be a subset of its parent's. The lists are therefore first extended from the top
    down, and then reduced from the bottom up.
    """
    new_list = value or read(file.parent.parent / file.name).strip()
    groups = [Path(path) for path, _, _ in os.walk(file.parent)]
    for group in groups:
        old_list = read(group / file.name).strip()
        write(group / file.name, ",".join(filter(None, (old_list, new_list))))
    for group in reversed(groups):
        write(group / file.name, new_list)


def write_with_children(file: Path, text: str, child_text: str, lifted_file: str) -> None:
    """Write `text` to a group's file, and then `child_text` to the same file in its children.

    If `lifted_file` is given, that file is set to unlimited in the children during the change.
    """
    groups = child_groups(file.parent)
    saved = [(group / lifted_file, read(group / lifted_file)) for group in groups if lifted_file]
    try:
        for path, _ in saved:
            write(path, "-1")
        write(file, text)
        for group in groups:
            write(group / file.name, child_text)
        saved = [(path, value) for path, value in saved if path.name != file.name]
    finally:
        for path, value in saved:
            write(path, value)


def reclaim_to_fit(group: Path, size_bytes: int) -> None:
    """Reclaim memory until the group fits in `size_bytes`, and raise CgroupError if that is not possible.

    v1 rejects a limit below the current usage, but v2 would kill processes. This check makes v2 behave like v1.
    """
    excess = read_number(group / "memory.current") - size_bytes
    if excess <= 0:
        return
    if (group / "memory.reclaim").exists():
        with suppress(OSError):  # fails if only a part was reclaimed
            write(group / "memory.reclaim", str(excess))
    else:
        _reclaim_by_throttling(group, size_bytes)
    used = read_number(group / "memory.current")
    if used > size_bytes:
        raise CgroupError(f"cannot set {MEMORY_V2}={size_bytes}: {used} bytes are in use")


def _reclaim_by_throttling(group: Path, size_bytes: int) -> None:
    """Reclaim memory before Linux 5.19. A write to memory.high reclaims the excess, and never kills a process."""
    file = group / "memory.high"
    previous = read(file)
    try:
        write(file, str(size_bytes))
    finally:
        write(file, previous)


def usage_suffix(group: Path) -> str:
    used = read_number(group / "memory.usage_in_bytes")
    return f" ({used} bytes are in use)" if used else ""


def read_number(file: Path) -> int:
    try:
        return int(read(file))
    except OSError, ValueError:
        return 0
