"""Read the limits of the agent process, for agents that run in a container or another limited cgroup.

The limits come from /proc/self and the cgroup v1 and v2 files, and include those of ancestor groups. A missing file
means no limit, because the kernel or the hierarchy lacks that controller.
"""

from collections.abc import Iterator
from pathlib import Path

import msgspec

from node.host.durable_file import read_text_or_empty

# v1 represents "unlimited" as the largest page-aligned number.
_V1_UNLIMITED_BYTES = 2**62


class AgentLimits(msgspec.Struct, frozen=True):
    """The limits of the agent process. None means unlimited. `layout` is v1, v2, hybrid (both) or none."""

    memory_bytes: int | None
    cpu_milli: int | None
    layout: str


class _Mount(msgspec.Struct, frozen=True):
    """A mounted cgroup hierarchy. The group `root` is visible at the mount point `point`."""

    root: str
    point: Path
    controllers: frozenset[str]
    unified: bool


def read_agent_limits(proc: Path = Path("/proc"), prefix: Path = Path("/")) -> AgentLimits:
    """Return the limits of this process. Tests override `proc` and `prefix`, which is prepended to mount points."""
    mounts = list(_mounts(proc, prefix))
    groups = _groups(proc)
    memory_limits: list[int] = []
    cpu_limits: list[int] = []
    for mount in mounts:
        for directory in _group_and_ancestors(mount, groups):
            memory_limits += _memory_limits(directory, mount)
            cpu_limits += _cpu_limits(directory, mount)
    return AgentLimits(min(memory_limits, default=None), min(cpu_limits, default=None), _layout(mounts))


def _mounts(proc: Path, prefix: Path) -> Iterator[_Mount]:
    for line in filter(None, read_text_or_empty(proc / "self/mountinfo").split("\n")):
        fields, _, source = line.partition(" - ")
        kind, _, options = source.split(" ")[:3]
        if kind in ("cgroup", "cgroup2"):
            _id, _parent_id, _device, root, point, *_ = fields.split(" ")
            unified = kind == "cgroup2"
            controllers = frozenset() if unified else frozenset(options.split(","))
            yield _Mount(root, prefix / point.lstrip("/"), controllers, unified)


def _groups(proc: Path) -> dict[str, str]:
    """Return this process's group for each controller. The key "" stands for the unified hierarchy."""
    groups: dict[str, str] = {}
    for line in read_text_or_empty(proc / "self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        groups |= dict.fromkeys(controllers.split(","), path)
    return groups


def _group_and_ancestors(mount: _Mount, groups: dict[str, str]) -> Iterator[Path]:
    """Yield the directories of this process's group and of its ancestors that are visible in this mount."""
    names = [""] if mount.unified else [name for name in groups if name in mount.controllers]
    if not names:
        return
    path = groups.get(names[0], "/")
    # In a container without a cgroup namespace, the path is the host's, but only a subtree is mounted.
    relative = path.removeprefix(mount.root) if mount.root != "/" else path
    directory = mount.point / relative.lstrip("/")
    while directory.is_relative_to(mount.point):
        yield directory
        directory = directory.parent


def _memory_limits(directory: Path, mount: _Mount) -> list[int]:
    name = "memory.max" if mount.unified else "memory.limit_in_bytes"
    text = read_text_or_empty(directory / name).strip()
    if text.isdigit() and int(text) < _V1_UNLIMITED_BYTES:
        return [int(text)]
    return []


def _cpu_limits(directory: Path, mount: _Mount) -> list[int]:
    if mount.unified:
        fields = read_text_or_empty(directory / "cpu.max").split()
    else:
        fields = [
            read_text_or_empty(directory / "cpu.cfs_quota_us").strip(),
            read_text_or_empty(directory / "cpu.cfs_period_us").strip(),
        ]
    if len(fields) != 2 or not (fields[0].isdigit() and fields[1].isdigit()):
        return []  # "max", -1, or no such controller
    quota_us = int(fields[0])
    period_us = int(fields[1])
    return [max(1, quota_us * 1000 // period_us)] if period_us else []


def _layout(mounts: list[_Mount]) -> str:
    has_v1 = any(mount.controllers - {"rw", "name=systemd"} for mount in mounts if not mount.unified)
    has_v2 = any(mount.unified for mount in mounts)
    if has_v1:
        return "hybrid" if has_v2 else "v1"
    return "v2" if has_v2 else "none"
