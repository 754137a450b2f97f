"""Detects the host's cgroup hierarchies, and where in them our groups begin."""

from __future__ import annotations

from pathlib import Path

import msgspec

from node.base.host.durable_file import read_text_or_empty

CONTROLLERS_V1 = frozenset(
    ("cpu", "cpuacct", "cpuset", "memory", "pids", "devices", "freezer", "blkio", "hugetlb", "net_cls", "net_prio")
)


class Hierarchy(msgspec.Struct, frozen=True):
    mount: Path
    """Where LXC starts to count: the mount point, or below it the first process's own group."""
    controllers: frozenset[str]
    unified: bool


class Layout(msgspec.Struct, frozen=True):
    """The host's hierarchies. A v1 controller is in at most one of them, the unified one has what v1 left over."""

    hierarchies: tuple[Hierarchy, ...]

    def hierarchy_for(self, controller: str) -> Hierarchy | None:
        return next((h for h in self.hierarchies if controller in h.controllers), None)

    @property
    def has_v1(self) -> bool:
        """Whether any controller is v1's."""
        return any(not hierarchy.unified for hierarchy in self.hierarchies)

    @property
    def unified(self) -> Hierarchy | None:
        return next((h for h in self.hierarchies if h.unified), None)


def detect(mounts: str | None = None, init_cgroups: str | None = None) -> Layout:
    """The layout, from /proc/self/mounts and /proc/1/cgroup (given as texts in tests)."""
    mounts = Path("/proc/self/mounts").read_text(errors="surrogateescape") if mounts is None else mounts
    init_cgroups = Path("/proc/1/cgroup").read_text(errors="surrogateescape") if init_cgroups is None else init_cgroups
    bases = groups_by_controller(init_cgroups)
    hierarchies: dict[frozenset[str], Hierarchy] = {}
    for line in filter(None, mounts.split("\n")):
        _, mount, kind, options, *_ = line.split(" ")
        if kind not in ("cgroup", "cgroup2") or not mount.startswith("/sys/fs/cgroup"):
            continue
        unified = kind == "cgroup2"
        keys = {"unified"} if unified else {w for w in options.split(",") if w in CONTROLLERS_V1 or _is_name(w)}
        base = next((bases[key] for key in keys if key in bases), "")
        root = Path(mount + base)
        controllers = _controllers_v2(root) if unified else keys
        hierarchies.setdefault(frozenset(keys), Hierarchy(root, frozenset(controllers), unified))
    return Layout(tuple(hierarchies.values()))


def groups_by_controller(text: str) -> dict[str, str]:
    """Controller (or "unified") to a process's group, without systemd's own scope; `text` is its /proc/PID/cgroup."""
    groups: dict[str, str] = {}
    for line in text.splitlines():
        _, names, path = line.split(":", 2)
        path = path.removesuffix("/init.scope").rstrip("/")
        groups |= {name or "unified": path for name in names.split(",")}
    return groups


def _is_name(key: str) -> bool:
    return key.startswith("name=")


def _controllers_v2(root: Path) -> set[str]:
    return set(read_text_or_empty(root / "cgroup.controllers").split())
