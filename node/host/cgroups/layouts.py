"""Detect the host's cgroup hierarchies and the base directory for Fofoca's groups in each."""

from pathlib import Path

import msgspec

from node.host.durable_file import read_text_or_empty

CONTROLLERS_V1 = frozenset(
    ("cpu", "cpuacct", "cpuset", "memory", "pids", "devices", "freezer", "blkio", "hugetlb", "net_cls", "net_prio")
)


class Hierarchy(msgspec.Struct, frozen=True):
    mount: Path
    """The directory that LXC's paths are relative to: the mount point, or PID 1's group below it."""
    controllers: frozenset[str]
    unified: bool


class Layout(msgspec.Struct, frozen=True):
    """The host's cgroup hierarchies.

    A controller is in at most one hierarchy. The unified (v2) hierarchy has the controllers that v1 does not use.
    """

    hierarchies: tuple[Hierarchy, ...]

    def hierarchy_for(self, controller: str) -> Hierarchy | None:
        for hierarchy in self.hierarchies:
            if controller in hierarchy.controllers:
                return hierarchy
        return None

    @property
    def has_v1(self) -> bool:
        """Whether the host has any v1 hierarchy."""
        return any(not hierarchy.unified for hierarchy in self.hierarchies)

    @property
    def unified(self) -> Hierarchy | None:
        for hierarchy in self.hierarchies:
            if hierarchy.unified:
                return hierarchy
        return None


def detect(mounts: str | None = None, init_cgroups: str | None = None) -> Layout:
    """Detect the layout from /proc/self/mounts and /proc/1/cgroup. Tests pass the contents as arguments."""
    if mounts is None:
        mounts = Path("/proc/self/mounts").read_text(errors="surrogateescape")
    if init_cgroups is None:
        init_cgroups = Path("/proc/1/cgroup").read_text(errors="surrogateescape")
    bases = groups_by_controller(init_cgroups)
    hierarchies: dict[frozenset[str], Hierarchy] = {}
    for line in filter(None, mounts.split("\n")):
        _, mount, kind, options, *_ = line.split(" ")
        if kind not in ("cgroup", "cgroup2") or not mount.startswith("/sys/fs/cgroup"):
            continue
        unified = kind == "cgroup2"
        if unified:
            keys = {"unified"}
        else:
            keys = {option for option in options.split(",") if option in CONTROLLERS_V1 or _is_name(option)}
        base = next((bases[key] for key in keys if key in bases), "")
        root = Path(mount + base)
        controllers = _controllers_v2(root) if unified else keys
        hierarchies.setdefault(frozenset(keys), Hierarchy(root, frozenset(controllers), unified))
    return Layout(tuple(hierarchies.values()))


def groups_by_controller(text: str) -> dict[str, str]:
    """Parse /proc/PID/cgroup into the process's group for each controller (or "unified"), without systemd's
    init.scope.
    """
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
