"""Writes cgroup values that concern several groups, in the order that the kernel takes: core lists, limits, pids."""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import islice
from pathlib import Path

from node.base.host.cgroups.control_files import MEMORY_V2
from node.base.host.cgroups.files import CgroupError, read, write

PIDS_KEPT = 8
"""1/PIDS_KEPT of the host's processes and threads are kept from containers: with none left, nobody could even log in.
"""
PIDS = (Path("/proc/sys/kernel/pid_max"), Path("/proc/sys/kernel/threads-max"))


def leave_pids(group: Path) -> None:
    """Bound the processes of all containers together, whatever each of them may have."""
    most = min(map(number, PIDS))
    write(group / "pids.max", str(most - most // PIDS_KEPT))


def groups_below(group: Path) -> list[Path]:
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


def write_down(file: Path, text: str, inside: str, frees: str) -> None:
    """Write it to a group, then to those below; what `frees` names is free there meanwhile."""
    groups = groups_below(file.parent)
    held = [(group / frees, read(group / frees)) for group in groups if frees]
    try:
        for each, _ in held:
            write(each, "-1")
        write(file, text)
        for group in groups:
            write(group / file.name, inside)
        held = [(each, value) for each, value in held if each.name != file.name]
    finally:
        for each, value in held:
            write(each, value)


def make_room(group: Path, size_bytes: int) -> None:
    """v2 kills what does not fit a new limit, where v1 refuses: so what can't be reclaimed is refused here."""
    excess = number(group / "memory.current") - size_bytes
    if excess <= 0:
        return
    with suppress(OSError):  # it takes what it can get, and says whether that was all
        write(group / "memory.reclaim", str(excess))
    used = number(group / "memory.current")
    if used > size_bytes:
        raise CgroupError(f"cannot set {MEMORY_V2}={size_bytes}: {used} bytes are in use")


def in_use(group: Path) -> str:
    used = number(group / "memory.usage_in_bytes")
    return f" ({used} bytes are in use)" if used else ""


def number(file: Path) -> int:
    try:
        return int(read(file))
    except (OSError, ValueError):
        return 0
