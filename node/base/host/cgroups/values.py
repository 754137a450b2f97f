"""Writes cgroup values that concern several groups, in the order that the kernel takes: core lists, limits, pids."""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import islice
from pathlib import Path

from node.base.host.cgroups.control_files import MEMORY_V2
from node.base.host.cgroups.files import CgroupError, read, write

PIDS_RESERVE_DIVISOR = 8
"""1/PIDS_KEPT of the host's processes and threads are kept from containers: with none left, nobody could even log in.
"""
PID_LIMIT_FILES = (Path("/proc/sys/kernel/pid_max"), Path("/proc/sys/kernel/threads-max"))


def limit_total_pids(group: Path) -> None:
    """Bound the processes of all containers together, whatever each of them may have."""
    maximum = min(map(read_number, PID_LIMIT_FILES))
    write(group / "pids.max", str(maximum - maximum // PIDS_RESERVE_DIVISOR))


def child_groups(group: Path) -> list[Path]:
    """Return those right below it. Deeper ones are a container's own, with the limits that it gave them."""
    return [group / name for _, names, _ in islice(os.walk(group), 1) for name in names]


def write_list(file: Path, value: str) -> None:
    """v1 keeps every group's list within its parent's: first all grow, from above, then all shrink, from below."""
    wanted = value or read(file.parent.parent / file.name).strip()
    groups = [Path(path) for path, _, _ in os.walk(file.parent)]
    for group in groups:
        write(group / file.name, ",".join(filter(None, (read(group / file.name).strip(), wanted))))
    for group in reversed(groups):
        write(group / file.name, wanted)


def write_with_children(file: Path, text: str, child_text: str, lifted_file: str) -> None:
    """Write it to a group, then to those below; what `frees` names is free there meanwhile."""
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
    """v2 kills what does not fit a new limit, where v1 refuses: so what can't be reclaimed is refused here."""
    excess = read_number(group / "memory.current") - size_bytes
    if excess <= 0:
        return
    with suppress(OSError):  # it takes what it can get, and says whether that was all
        write(group / "memory.reclaim", str(excess))
    used = read_number(group / "memory.current")
    if used > size_bytes:
        raise CgroupError(f"cannot set {MEMORY_V2}={size_bytes}: {used} bytes are in use")


def usage_suffix(group: Path) -> str:
    used = read_number(group / "memory.usage_in_bytes")
    return f" ({used} bytes are in use)" if used else ""


def read_number(file: Path) -> int:
    try:
        return int(read(file))
    except (OSError, ValueError):
        return 0
