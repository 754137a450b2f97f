"""Create, limit, measure and remove the cgroups of one agent's containers, below a root such as "fofoca/n1".

The agent sets limits on `<root>/<name>/payload` before any process runs there, and reads them back immediately. LXC
then creates the container's own group below the payload, where it inherits the limits. This design has three benefits:

- A limit is never silently ignored, as LXC does with keys for the other cgroup version.
- The container cannot change its limits.
- The final counters outlive LXC's group.

Weights are relative to sibling groups, so they are set on `<root>/<name>`, whose siblings are the other containers.
"""

import os
import signal
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path

from node.host.cgroups.control_files import (
    CGROUP_SETTINGS,
    MEMORY_V2,
    MEMSW_V1,
    ControlFile,
    ControlWrite,
    diff_writes,
    order_memory_writes,
)
from node.host.cgroups.devices import granted_in_root, restrict, restrict_root
from node.host.cgroups.files import CgroupError, read, remove_tree, write
from node.host.cgroups.layouts import Hierarchy, Layout, detect, groups_by_controller
from node.host.cgroups.limits import Limits
from node.host.cgroups.usage import Counters
from node.host.cgroups.values import (
    child_groups,
    limit_total_pids,
    read_number,
    reclaim_to_fit,
    usage_suffix,
    write_list,
    write_with_children,
)

PAYLOAD = "payload"
PIVOT = "_pivot"
"""The shared group in which LXC's monitor processes wait to exit. No container can have this name."""
SUPERVISORS = "_supervisors"
VISIBLE_CONTROLLERS_V1 = ("memory", "cpu", "cpuacct", "cpuset", "pids")
"""The v1 controllers whose files programs read to find their limits. The JVM ignores all of them if one is missing."""
CONTROLLERS_V2 = ("cpu", "memory", "pids", "cpuset", "io", "hugetlb", "dmem")
REMOVE_TIMEOUT_S = 2.0
GROUP_MODE = 0o755
WRITES_CACHE_SIZE = 64
"""The size of the cache that maps limits to writes.

Many containers have the same limits, and each start needs the writes several times.
"""
PROBE_LIMIT_BYTES = 1 << 60
NAME_PLACEHOLDER = "\0"
"""The placeholder for a container's name in cached paths that many containers share."""


class Cgroups:
    """The cgroup trees below one root. Call `ensure` first, once each time the agent starts.

    `devices` lists the device rules, such as "c 10:229 rwm", that individual containers may be granted.
    """

    def __init__(self, root: str, layout: Layout | None = None, devices: Sequence[str] = ()) -> None:
        self.root = root
        self.layout = layout or detect()
        self._hierarchy_for = cache(self.layout.hierarchy_for)
        self._root_has_file = cache(self._is_in_root)
        self._plan = lru_cache(WRITES_CACHE_SIZE)(self._compute_plan)
        self._roots = tuple(f"{hierarchy.mount}/{root}" for hierarchy in self.layout.hierarchies)
        self._devices = tuple(devices)
        self.counters = Counters(self.layout, root)
        self._sum_lock = threading.Lock()
        self._writes_cache: dict[tuple[Limits, Limits], list[ControlWrite]] = {}

    # --- Paths and queries

    def directories(self, name: str) -> list[Path]:
        """Return the container's directory in every hierarchy. LXC creates the directories that `create` did not."""
        return [Path(f"{root}/{name}") for root in self._roots]

    def directory(self, controller: str, name: str) -> Path | None:
        """Return the container's payload directory for a controller, or None if the host lacks the controller."""
        hierarchy = self._hierarchy_for(controller)
        if hierarchy is None:
            return None
        return Path(f"{hierarchy.mount}/{self.root}/{name}/{PAYLOAD}")

    def supervisor_directives(self, name: str) -> list[tuple[str, str]]:
        """Return the supervisor directives that list a container's groups and the locations of its counters."""
        directives = [("cgroup", f"{root}/{name}") for root in self._roots]
        if self._hierarchy_for("memory"):
            directives.append(("memory", self._payload("memory", name)))
        if self._hierarchy_for("cpuacct"):
            directives.append(("cpu", self._payload("cpuacct", name)))
        elif self._hierarchy_for("cpu"):
            directives.append(("cpu", self._payload("cpu", name)))
        return directives

    def names(self) -> set[str]:
        """Return the names of all containers that have a group in any hierarchy, excluding other agents' roots."""
        groups = [path for root in self._roots for path in Path(root).glob("*/")]
        nested_roots = {path.name for path in groups if (path / PIVOT).exists()}
        return {path.name for path in groups} - {PIVOT, SUPERVISORS} - nested_roots

    def find_missing_controller(self, name: str, limits: Limits, group: str) -> str | None:
        """Return a controller in which the container's own `group` is missing below the payload, or None.

        The container's limits or device rules would not be enforced in that controller.
        """
        controllers = dict.fromkeys(write.file.controller for write in self._writes(Limits(), limits))
        for controller in (*controllers, "devices"):
            if self._hierarchy_for(controller) and not os.path.exists(f"{self._payload(controller, name)}/{group}"):
                return controller
        return None

    def supported_settings(self) -> set[str]:
        """Return the names of the settings that this kernel supports. Call `ensure` first."""
        return {
            setting.name
            for setting in CGROUP_SETTINGS
            if self._has(setting.v1, unified=False) or self._has(setting.v2, unified=True)
        }

    def _is_in_root(self, controller: str, file: str) -> bool:
        hierarchy = self._hierarchy_for(controller)
        return hierarchy is not None and os.path.exists(f"{hierarchy.mount}/{self.root}/{file}")

    def _has(self, files: Sequence[ControlFile], unified: bool) -> bool:
        return bool(files) and all(self._has_file(file, unified) for file in files)

    def _has_file(self, file: ControlFile, unified: bool) -> bool:
        hierarchy = self.layout.hierarchy_for(file.controller)
        if hierarchy is None or hierarchy.unified != unified:
            return False
        paths = [hierarchy.mount / self.root / name for name in file.names]
        return any(path.exists() and (not file.may_be_ignored or _retains_writes(path)) for path in paths)

    # --- Creating groups and setting limits

    def ensure(self) -> None:
        """Create the root group in every hierarchy and prepare it for child groups.

        On v1, this also restricts the root to the default and grantable devices, which no child group can override.
        Raises CgroupError on failure.
        """
        try:
            for hierarchy in self.layout.hierarchies:
                path = hierarchy.mount
                for part in Path(self.root).parts:
                    _enable_controllers(path, hierarchy)
                    path = path / part
                    _make_group(path)
                    _inherit_cpuset(path, hierarchy)
                _enable_controllers(path, hierarchy)
                if "pids" in hierarchy.controllers:
                    limit_total_pids(path)
                if "devices" in hierarchy.controllers and not hierarchy.unified:
                    restrict_root(path, self._devices)
                    self._devices = self._devices or tuple(granted_in_root(path))  # groups would inherit them
                _make_group(path / PIVOT)
        except OSError as error:
            raise CgroupError(f"cannot create cgroup {self.root}: {error}") from error

    def allow_devices(self, rules: Sequence[str]) -> None:
        """Add device rules that containers may be granted, after `ensure`. Raises CgroupError."""
        if set(rules) <= set(self._devices):
            return
        self._devices = tuple(dict.fromkeys((*self._devices, *rules)))
        self._plan.cache_clear()
        hierarchy = self._hierarchy_for("devices")
        if hierarchy is not None and not hierarchy.unified:
            try:
                restrict_root(hierarchy.mount / self.root, rules)
            except OSError as error:
                raise CgroupError(f"cannot allow devices in the control group {self.root}: {error}") from error

    def create(self, name: str, limits: Limits, devices: Sequence[str] = ()) -> None:
        """Create the container's payload group, and set and verify its limits. A stale tree is removed first."""
        self.remove(name)
        changes = self._writes(Limits(), limits)
        controllers = {change.file.controller for change in changes}
        if self._devices and self._filters_devices():
            controllers.add("devices")
        try:
            for hierarchy in {self._hierarchy_for(controller) for controller in controllers}:
                self._create_payload(name, hierarchy)
        except OSError as error:
            raise CgroupError(f"cannot create a cgroup: {error}") from error
        if "devices" in controllers:
            restrict(Path(self._payload("devices", name)), devices)
        for change in changes:
            self._apply(name, change, is_empty=True)

    def plan_writes(self, name: str, limits: Limits, group: str) -> list[tuple[str, str]] | None:
        """Return the (file, value) writes of `create` and `inner_writes` in order, without performing them.

        On v1, a helper program uses this plan to create the groups instead of the agent. `group` is the container's own
        group below the payload. Returns None if a controller is on v2 or the limits need more than plain writes.
        """
        plan = self._plan(limits, group)
        if plan is None:
            return None
        return [(file.replace(NAME_PLACEHOLDER, name), text) for file, text in plan]

    def _compute_plan(self, limits: Limits, group: str) -> list[tuple[str, str]] | None:
        name = NAME_PLACEHOLDER
        changes = self._writes(Limits(), limits)
        plan_writes = []
        if self._devices or any(change.key or change.file.listed or change.file.is_summed for change in changes):
            return None
        for change in changes:
            controller = change.file.controller
            file = change.file.names[0]
            if self._is_unified(controller) or not self._root_has_file(controller, file):
                if change.optional:
                    continue
                return None
            if change.file.weight:
                directory = self._group(controller, name)
            else:
                directory = self._payload(controller, name)
            plan_writes.append((f"{directory}/{file}", change.text))
            if change.child_text is not None:
                plan_writes.append((f"{self._payload(controller, name)}/{group}/{file}", change.child_text))
        return plan_writes

    def applied_writes(self, name: str, limits: Limits) -> list[tuple[str, str]]:
        """Return the (file, value) writes that `create` has performed for the container's limits, in order."""
        files = ((self._file_of(name, change), change.text) for change in self._writes(Limits(), limits))
        return [(file, text) for file, text in files if file is not None]

    def has_summed_limits(self, limits: Limits) -> bool:
        """Return whether a container with these limits also changes the values of its ancestor groups."""
        return any(change.file.is_summed for change in self._writes(Limits(), limits))

    def exists(self, name: str) -> bool:
        # `os.path.exists` would raise and catch an exception for each hierarchy, several times per container.
        return any(os.access(f"{root}/{name}", os.F_OK) for root in self._roots)

    def update(self, name: str, old: Limits, new: Limits) -> None:
        """Change the limits of a running container.

        Only the differences are written and verified. If a write fails, the earlier writes are rolled back. Raises
        CgroupError on failure, which includes a memory limit below the current usage.
        """
        applied_changes: list[ControlWrite] = []
        rollback = {(change.file.names, change.key): change for change in self._writes(new, old)}
        try:
            for change in order_memory_writes(self._writes(old, new), self._memsw_limit_bytes(name)):
                self._apply(name, change)
                applied_changes.append(change)
        except CgroupError:
            for change in reversed(applied_changes):
                self._apply(name, rollback[change.file.names, change.key])
            raise

    def inner_writes(self, name: str, limits: Limits) -> list[tuple[bool, str, str]]:
        """Return the (is v2, file, value) writes for the container's own group below the payload.

        They cover the values that v1 does not inherit and the values that programs read. They must be applied before
        any process runs in that group. Call `create` first.
        """
        inner = []
        for change in self._writes(Limits(), limits):
            controller = change.file.controller
            file = change.file.names[0]
            file_exists = not change.optional or os.path.exists(f"{self._payload(controller, name)}/{file}")
            if change.child_text is not None and file_exists:
                inner.append((self._is_unified(controller), file, change.child_text))
        return inner

    def container_mounts(self, name: str, group: str, *, unified: bool = False) -> list[tuple[str, str]]:
        """Return the cgroup directories to mount in a container, as (host directory, path below /sys/fs/cgroup).

        `group` is the container's own group below the payload. If `unified` is true and the host has a v2 hierarchy,
        only the v2 group is mounted, even if the limits are on v1.
        """
        if self.layout.unified is not None and (unified or self._is_unified("memory")):
            return [(f"{self.layout.unified.mount}/{self.root}/{name}/{PAYLOAD}/{group}", "")]
        available = [
            controller
            for controller in VISIBLE_CONTROLLERS_V1
            if self._hierarchy_for(controller) is not None and not self._is_unified(controller)
        ]
        return [(f"{self._payload(controller, name)}/{group}", controller) for controller in available]

    def find_mismatch(self, name: str, limits: Limits) -> str | None:
        """Describe a value from `inner_writes` that is not in effect below the payload, or return None."""
        for change in self._writes(Limits(), limits):
            if change.file.copy_to_children:
                for group in child_groups(Path(self._payload(change.file.controller, name))):
                    file = group / change.file.names[0]
                    with suppress(FileNotFoundError):
                        if not change.is_applied(read(file)):
                            return f"{file.name} is {read(file).strip()} instead of {change.text}"
        return None

    def _filters_devices(self) -> bool:
        return self._hierarchy_for("devices") is not None and not self._is_unified("devices")

    def _is_unified(self, controller: str) -> bool:
        hierarchy = self._hierarchy_for(controller)
        return hierarchy is not None and hierarchy.unified

    def _create_payload(self, name: str, hierarchy: Hierarchy | None) -> None:
        assert hierarchy is not None, "missing controllers have already been rejected"
        path = f"{hierarchy.mount}/{self.root}/{name}"
        _make_group(path)
        _enable_controllers(Path(path), hierarchy)
        _make_group(f"{path}/{PAYLOAD}")

    def _payload(self, controller: str, name: str) -> str:
        """Return the payload directory as a string, which is faster than a `Path`.

        Each start needs it a dozen times.
        """
        return f"{self._group(controller, name)}/{PAYLOAD}"

    def _group(self, controller: str, name: str) -> str:
        hierarchy = self._hierarchy_for(controller)
        assert hierarchy is not None, "missing controllers have already been rejected"
        return f"{hierarchy.mount}/{self.root}/{name}"

    def _writes(self, old: Limits, new: Limits) -> list[ControlWrite]:
        """Return the writes that change `old` to `new`, each for the cgroup version that has its controller.

        Raises CgroupError if no hierarchy has a required controller.
        """
        cached = self._writes_cache.get((old, new))
        if cached is None:
            if len(self._writes_cache) >= WRITES_CACHE_SIZE:
                self._writes_cache.clear()
            cached = self._writes_cache[old, new] = self._select_writes(old, new)
        return cached

    def _select_writes(self, old: Limits, new: Limits) -> list[ControlWrite]:
        chosen: list[ControlWrite] = []
        for setting in CGROUP_SETTINGS:
            v1 = list(diff_writes(setting.v1, old, new))
            v2 = list(diff_writes(setting.v2, old, new))
            applicable = self._filter_by_version(v1, unified=False) or self._filter_by_version(v2, unified=True)
            if not applicable:
                for unsupported in (*v2, *v1):
                    if not unsupported.optional:
                        file = unsupported.file
                        raise CgroupError(
                            f"cannot set {file.names[0]} to {unsupported.text}: the host has no {file.controller} "
                            "controller with that file"
                        )
            chosen += applicable
        return chosen

    def _filter_by_version(self, changes: list[ControlWrite], unified: bool) -> list[ControlWrite]:
        """Return `changes` if their controller is in a hierarchy of the given version, and otherwise an empty list.

        All files of a setting have the same controller.
        """
        hierarchy = self.layout.hierarchy_for(changes[0].file.controller) if changes else None
        if hierarchy is not None and hierarchy.unified == unified:
            return changes
        return []

    def _memsw_limit_bytes(self, name: str) -> int:
        """Return the current v1 limit on memory plus swap, or the largest possible number if there is no limit."""
        payload = self.directory("memory", name)
        with suppress(OSError, ValueError):
            return int(read(f"{payload}/{MEMSW_V1}"))
        return 1 << 63

    def _file_of(self, name: str, change: ControlWrite) -> str | None:
        """Return the container's file for a write, or None if this kernel does not have it."""
        controller = change.file.controller
        group = self._group(controller, name) if change.file.weight else self._payload(controller, name)
        for file_name in change.file.names:
            path = f"{group}/{file_name}"
            if os.path.exists(path):
                return path
        return None

    def _apply(self, name: str, change: ControlWrite, *, is_empty: bool = False) -> None:
        """Perform one write and verify it. `is_empty` means that the group has no processes or children yet."""
        file = self._file_of(name, change)
        if file is None:
            if change.optional:
                return
            raise CgroupError(
                f"cannot set {change.file.names[0]} to {change.text}: "
                "this kernel does not have that file, or the container has exited"
            )
        group = os.path.dirname(file)
        try:
            if is_empty:
                write(file, change.text)
            else:
                self._write(Path(file), change)
            if change.file.is_summed:
                self._update_ancestor_sums(change.file, Path(group).parent)
            actual = read(file)
        except OSError as error:
            setting = f"{os.path.basename(file)}={change.text.strip()}"
            raise CgroupError(f"cannot set {setting}: {error.strerror}{usage_suffix(Path(group))}") from error
        if not change.is_applied(actual):
            raise CgroupError(f"{os.path.basename(file)} is {actual.strip()} after writing {change.text.strip()}")

    def _write(self, file: Path, change: ControlWrite) -> None:
        if file.name == MEMORY_V2 and change.value != change.file.unlimited:
            reclaim_to_fit(file.parent, int(change.value))
        if change.file.listed and not self._is_unified(change.file.controller):
            write_list(file, change.value)
        elif change.file.listed and not change.value:
            # On v2 an empty list means "inherit", but the kernel rejects it while the group has processes.
            write(file, read(f"{file.parent.parent}/{file.name}.effective").strip())
        elif change.child_text is None:
            write(file, change.text)
        else:
            write_with_children(file, change.text, change.child_text, change.file.lift_in_children)

    def _update_ancestor_sums(self, file: ControlFile, group: Path) -> None:
        """Set the file in `group`, and in each ancestor that Fofoca manages, to the sum of its children's values."""
        hierarchy = self.layout.hierarchy_for(file.controller)
        assert hierarchy is not None, "missing controllers have already been rejected"
        with self._sum_lock:
            while group != hierarchy.mount:
                child_files = [path / file.names[0] for path in group.iterdir() if path.is_dir()]
                write(group / file.names[0], str(sum(map(read_number, child_files))))
                group = group.parent

    # --- Usage and processes

    def processes(self, name: str) -> set[int]:
        """Return the pids of all processes in the container's tree, including LXC's monitor."""
        return {pid for directory in self.directories(name) for pid in _processes(directory)}

    def payload_processes(self, name: str) -> set[int]:
        """Return the pids of the container's own processes, which excludes LXC's monitor.

        Every hierarchy that has a payload group contains all of these processes, so reading the first is enough.
        """
        for root in self._roots:
            payload = f"{root}/{name}/{PAYLOAD}"
            if os.path.exists(payload):
                return set(_processes(payload))
        return set()

    # --- Freezing

    def freeze(self, name: str, frozen: bool) -> None:
        """Request that a container be frozen or thawed. Use `is_frozen` to check for completion.

        Raises OSError on failure, including when the container no longer exists.
        """
        group, unified = self._freezer(name)
        if unified:
            write(group / "cgroup.freeze", "1" if frozen else "0")
        else:
            write(group / "freezer.state", "FROZEN" if frozen else "THAWED")

    def is_frozen(self, name: str) -> bool:
        """Return whether all of the container's processes are frozen. Raises OSError if it no longer exists."""
        group, unified = self._freezer(name)
        if unified:
            return "frozen 1" in read(group / "cgroup.events")
        return read(group / "freezer.state").strip() == "FROZEN"

    @property
    def can_freeze(self) -> bool:
        """Whether this kernel can freeze a container. On v2 this requires Linux 5.2. Call `ensure` first."""
        hierarchy = self.layout.hierarchy_for("freezer")
        if hierarchy is not None and not hierarchy.unified:
            return True
        unified = self.layout.unified
        return unified is not None and (unified.mount / self.root / "cgroup.freeze").exists()

    def _freezer(self, name: str) -> tuple[Path, bool]:
        hierarchy = self.layout.hierarchy_for("freezer")
        if hierarchy is not None and not hierarchy.unified:
            return hierarchy.mount / self.root / name / PAYLOAD, False
        if self.layout.unified is None:
            raise CgroupError("this host has no cgroup freezer")
        return self.layout.unified.mount / self.root / name / PAYLOAD, True

    # --- Cleanup

    def kill(self, name: str) -> None:
        """Send SIGKILL to all processes in the container's tree, even if they are frozen."""
        for directory in self.directories(name):
            with suppress(OSError):
                write(directory / "cgroup.kill", "1")
        for pid in self.processes(name):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for directory in self.directories(name):
            with suppress(OSError):
                write(directory / PAYLOAD / "freezer.state", "THAWED")

    def remove(self, name: str) -> None:
        """Kill the remaining processes and remove the tree. Raises CgroupError if a process does not exit in time."""
        if not self.exists(name):
            return
        summed_files = self._summed_files(name)
        deadline = time.monotonic() + REMOVE_TIMEOUT_S
        while True:
            busy_roots = [root for root in self._roots if not _try_remove(f"{root}/{name}")]
            if not busy_roots:
                break
            if time.monotonic() > deadline:
                raise CgroupError(f"processes of {name} did not exit after SIGKILL: {sorted(self.processes(name))}")
            self.kill(name)
            time.sleep(0.002)
        for file in summed_files:
            self._update_ancestor_sums(file, Path(self._group(file.controller, name)).parent)

    def _summed_files(self, name: str) -> list[ControlFile]:
        """Return the files in which this container contributes to its ancestors' sums."""
        files = [
            file
            for setting in CGROUP_SETTINGS
            for file in setting.v2
            if file.is_summed and self._is_unified(file.controller)
        ]
        return [file for file in files if read_number(Path(self._group(file.controller, name)) / file.names[0])]

    def remove_root(self) -> None:
        """Remove the root group, and any of its ancestors that are otherwise unused."""
        names = (*self.names(), PIVOT, SUPERVISORS)
        for hierarchy in self.layout.hierarchies:
            for name in names:
                remove_tree(hierarchy.mount / self.root / name)
            for path in (Path(self.root), *list(Path(self.root).parents)[:-1]):
                with suppress(OSError):
                    (hierarchy.mount / path).rmdir()

    def prewarm_group(self) -> Path:
        """Return one of the agent's groups that a process can join just before it exits."""
        hierarchy = self.layout.hierarchy_for("freezer") or self.layout.hierarchies[0]
        return hierarchy.mount / self.root

    def supervisor_group(self) -> Path | None:
        """Return the group that supervisors join, so that the service manager does not stop them with the agent.

        Returns None if the agent is not in a service's group.
        """
        memberships = groups_by_controller(Path("/proc/self/cgroup").read_text(errors="surrogateescape"))
        for key, hierarchy in (
            ("name=systemd", self.layout.hierarchy_for("name=systemd")),
            ("unified", self.layout.unified),
        ):
            if hierarchy is not None and memberships.get(key, ""):
                group = hierarchy.mount / self.root / SUPERVISORS
                group.mkdir(exist_ok=True)
                return group
        return None


def _make_group(path: Path | str) -> None:
    """Create a group that other users can traverse, despite the agent's stricter umask.

    A container's root user is unprivileged on the host and must be able to reach its own group.
    """
    with suppress(FileExistsError):
        os.mkdir(path)
    if os.stat(path).st_mode & 0o055 != 0o055:
        os.chmod(path, GROUP_MODE)


def _retains_writes(limit: Path) -> bool:
    """Return whether the kernel retains a value that is written to this limit file."""
    with suppress(OSError):
        write(limit, str(PROBE_LIMIT_BYTES))
        return read(limit).strip() == str(PROBE_LIMIT_BYTES)
    return False


def _try_remove(path: str) -> bool:
    """Try to remove a container's tree in one hierarchy, and return whether it is gone.

    Usually it is gone already. Otherwise the payload is removed first, because a group with children cannot be removed.
    """
    return not os.path.exists(path) or (remove_tree(f"{path}/{PAYLOAD}") and remove_tree(path))


def _processes(directory: Path | str) -> Iterable[int]:
    with suppress(OSError):
        yield from map(int, read(f"{directory}/cgroup.procs").split())
    with suppress(OSError):
        for entry in os.scandir(directory):
            if entry.is_dir(follow_symlinks=False):
                yield from _processes(entry.path)


def _enable_controllers(path: Path, hierarchy: Hierarchy) -> None:
    """On v2, enable the controllers for child groups.

    They are enabled one at a time, because the kernel rejects a whole list if one entry fails.
    """
    if not hierarchy.unified:
        return
    enabled = (path / "cgroup.subtree_control").read_text().split()
    for controller in CONTROLLERS_V2:
        if controller in hierarchy.controllers and controller not in enabled:
            with suppress(OSError):  # reported later if a limit needs it
                write(path / "cgroup.subtree_control", f"+{controller}")


def _inherit_cpuset(path: Path, hierarchy: Hierarchy) -> None:
    """On v1, copy the parent's cpuset to a new group, and make the group's children copy it too.

    A new cpuset is empty and accepts no processes until it is filled.
    """
    if hierarchy.unified or "cpuset" not in hierarchy.controllers:
        return
    for file in ("cpuset.cpus", "cpuset.mems"):
        if not (path / file).read_text().strip():
            write(path / file, (path.parent / file).read_text().strip())
    write(path / "cgroup.clone_children", "1")
