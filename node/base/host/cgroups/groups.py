"""Creates, limits, reads and removes the control groups of one agent's containers, below a root like "fofoca/n1".

Limits are set on `<root>/<name>/payload`, by us, before anything runs in it, and read back at once. LXC then makes
its own directory below, which inherits them. So a limit can neither be ignored silently (LXC does that with keys of
the other layout), nor reached from inside, and the final counters outlive LXC's directory. A weight counts among
siblings only, so that one is set on `<root>/<name>`, whose siblings are the other containers.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path

from node.base.host.cgroups.control_files import (
    CGROUP_SETTINGS,
    MEMORY_V2,
    MEMSW_V1,
    ControlFile,
    Write,
    diff_writes,
    order_memory_writes,
)
from node.base.host.cgroups.devices import restrict, restrict_root
from node.base.host.cgroups.files import CgroupError, read, remove_tree, write
from node.base.host.cgroups.layouts import Hierarchy, Layout, detect, groups_by_controller
from node.base.host.cgroups.limits import Limits
from node.base.host.cgroups.values import (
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
"""The group in which LXC's monitors wait for their end. All containers share it, and none can have this name."""
SUPERVISORS = "_supervisors"
VISIBLE_CONTROLLERS_V1 = ("memory", "cpu", "cpuacct", "cpuset", "pids")
"""Controllers whose files programs read to learn what they may use. The JVM reads none of them if one is missing."""
CONTROLLERS_V2 = ("cpu", "memory", "pids", "cpuset", "io", "hugetlb")
COUNTER_BYTES = 64
REMOVE_TIMEOUT_S = 2.0
GROUP_MODE = 0o755
WRITES_CACHE_SIZE = 64
"""The size of the cache of writes by limits. Many containers have the same, and each start needs them several times."""
PROBE_LIMIT_BYTES = 1 << 60
NAME_PLACEHOLDER = "\0"
"""Stands for a container's name in paths that are cached for many containers."""


class Cgroups:
    """One root's trees. `ensure` comes first, once for each start of the agent. `devices`: the rules, such as
    "c 10:229 rwm", that single containers may be granted."""

    def __init__(self, root: str, layout: Layout | None = None, devices: Sequence[str] = ()) -> None:
        self.root = root
        self.layout = layout or detect()
        self._hierarchy_for = cache(self.layout.hierarchy_for)
        self._root_has_file = cache(self._is_in_root)
        self._plan = lru_cache(WRITES_CACHE_SIZE)(self._compute_plan)
        self._roots = tuple(f"{hierarchy.mount}/{root}" for hierarchy in self.layout.hierarchies)
        self._devices = tuple(devices)
        self._usage_files: dict[str, tuple[str, str, str]] = {}
        self._sum_lock = threading.Lock()
        self._writes_cache: dict[tuple[Limits, Limits], list[Write]] = {}

    # --- where things are

    def directories(self, name: str) -> list[Path]:
        """The container's directory in every hierarchy; LXC makes those that `create` did not."""
        return [Path(f"{root}/{name}") for root in self._roots]

    def directory(self, controller: str, name: str) -> Path | None:
        """Return the directory of the container's payload in the controller's hierarchy; None if the host lacks it."""
        hierarchy = self._hierarchy_for(controller)
        return None if hierarchy is None else Path(f"{hierarchy.mount}/{self.root}/{name}/{PAYLOAD}")

    def supervisor_directives(self, name: str) -> list[tuple[str, str]]:
        """What a supervisor is told of a container's groups: all, and where its counters are."""
        counters = (("memory", ("memory",)), ("cpu", ("cpuacct", "cpu")))
        counter_controllers = (
            (key, next(filter(self._hierarchy_for, controllers), "")) for key, controllers in counters
        )
        supervisor_directives = [("cgroup", f"{root}/{name}") for root in self._roots]
        return supervisor_directives + [
            (key, self._payload(controller, name)) for key, controller in counter_controllers if controller
        ]

    def names(self) -> set[str]:
        """All containers that have a directory in any hierarchy. What another agent has its own below is none."""
        groups = [path for root in self._roots for path in Path(root).glob("*/")]
        nested_roots = {path.name for path in groups if (path / PIVOT).exists()}
        return {path.name for path in groups} - {PIVOT, SUPERVISORS} - nested_roots

    def find_missing_controller(self, name: str, limits: Limits, group: str) -> str | None:
        """Return the controller below whose payload the container has not this group, if there is one: its limits, or
        its devices, would not hold."""
        controllers = dict.fromkeys(write.file.controller for write in self._writes(Limits(), limits))
        available = filter(self._hierarchy_for, (*controllers, "devices"))
        return next((each for each in available if not os.path.exists(f"{self._payload(each, name)}/{group}")), None)

    def supported_settings(self) -> set[str]:
        """The names of the knobs whose files this kernel has, after `ensure`."""
        return {
            setting.name for setting in CGROUP_SETTINGS if self._has(setting.v1, False) or self._has(setting.v2, True)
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

    # --- making and limiting

    def ensure(self) -> None:
        """Makes the root in every hierarchy, ready to be divided, and on v1 closes it to all but the usual devices and
        those that may be granted, which no group below can undo. Raises CgroupError."""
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
                _make_group(path / PIVOT)
        except OSError as error:
            raise CgroupError(f"cannot create cgroup {self.root}: {error}") from error

    def allow_devices(self, rules: Sequence[str]) -> None:
        """Add device rules that containers may be granted, after `ensure`. Raises CgroupError."""
        self._devices = tuple(dict.fromkeys((*self._devices, *rules)))
        self._plan.cache_clear()
        hierarchy = self._hierarchy_for("devices")
        if hierarchy is not None and not hierarchy.unified:
            try:
                restrict_root(hierarchy.mount / self.root, rules)
            except OSError as error:
                raise CgroupError(f"cannot allow devices in the control group {self.root}: {error}") from error

    def create(self, name: str, limits: Limits, devices: Sequence[str] = ()) -> None:
        """The container's payload with its limits, each read back. A tree left by a former life goes first."""
        self.remove_stale(name)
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
        """What `create` and `own` would write where all groups are v1's: files and values, in order, for a program that
        makes the groups in our place. `group`: the container's own, below its payload. None: it takes more than
        that."""
        plan = self._plan(limits, group)
        return None if plan is None else [(file.replace(NAME_PLACEHOLDER, name), text) for file, text in plan]

    def _compute_plan(self, limits: Limits, group: str) -> list[tuple[str, str]] | None:
        name, changes, plan_writes = NAME_PLACEHOLDER, self._writes(Limits(), limits), []
        if self._devices or any(each.key or each.file.listed or each.file.is_summed for each in changes):
            return None
        for change in changes:
            controller, file = change.file.controller, change.file.names[0]
            if self._is_unified(controller) or not self._root_has_file(controller, file):
                if change.optional:
                    continue
                return None
            directory = self._group(controller, name) if change.file.weight else self._payload(controller, name)
            plan_writes.append((f"{directory}/{file}", change.text))
            if change.child_text is not None:
                plan_writes.append((f"{self._payload(controller, name)}/{group}/{file}", change.child_text))
        return plan_writes

    def remove_stale(self, name: str) -> None:
        if self.exists(name):
            self.remove(name)

    def exists(self, name: str) -> bool:
        return any(os.path.exists(f"{root}/{name}") for root in self._roots)

    def update(self, name: str, old: Limits, new: Limits) -> None:
        """Change the limits of a running container: differences are written and read back, and undone at a failure.
        Raises CgroupError, for memory below what is in use too."""
        done: list[Write] = []
        rollback = {(change.file.names, change.key): change for change in self._writes(new, old)}
        try:
            for change in order_memory_writes(self._writes(old, new), self._memsw_limit_bytes(name)):
                self._apply(name, change)
                done.append(change)
        except CgroupError:
            for change in reversed(done):
                self._apply(name, rollback[change.file.names, change.key])
            raise

    def inner_writes(self, name: str, limits: Limits) -> list[tuple[bool, str, str]]:
        """(whether it is v2's, file, value) for the group that the container gets below its payload, before anything
        runs there: what v1 does not hand down, and what programs look for. After `create`."""
        inner = []
        for change in self._writes(Limits(), limits):
            controller, file = change.file.controller, change.file.names[0]
            file_exists = not change.optional or os.path.exists(f"{self._payload(controller, name)}/{file}")
            if change.child_text is not None and file_exists:
                inner.append((self._is_unified(controller), file, change.child_text))
        return inner

    def container_mounts(self, name: str, group: str, *, unified: bool = False) -> list[tuple[str, str]]:
        """What a container is shown of its control groups: directories, each with where it goes below /sys/fs/cgroup.
        `group`: its own, below its payload. `unified`: that of version 2 alone, wherever its limits are."""
        if self.layout.unified is not None and (unified or self._is_unified("memory")):
            return [(f"{self.layout.unified.mount}/{self.root}/{name}/{PAYLOAD}/{group}", "")]
        available = [
            each
            for each in VISIBLE_CONTROLLERS_V1
            if self._hierarchy_for(each) is not None and not self._is_unified(each)
        ]
        return [(f"{self._payload(each, name)}/{group}", each) for each in available]

    def find_mismatch(self, name: str, limits: Limits) -> str | None:
        """Return what of `own` does not hold in the groups below the payload, if anything."""
        for change in self._writes(Limits(), limits):
            for group in (
                child_groups(Path(self._payload(change.file.controller, name))) if change.file.copy_to_children else ()
            ):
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
        """As text: each start asks for it a dozen times."""
        return f"{self._group(controller, name)}/{PAYLOAD}"

    def _group(self, controller: str, name: str) -> str:
        hierarchy = self._hierarchy_for(controller)
        assert hierarchy is not None, "missing controllers have already been rejected"
        return f"{hierarchy.mount}/{self.root}/{name}"

    def _writes(self, old: Limits, new: Limits) -> list[Write]:
        """Each change in the words of the hierarchy that has its controller. Raises CgroupError where none has."""
        cached = self._writes_cache.get((old, new))
        if cached is None:
            if len(self._writes_cache) >= WRITES_CACHE_SIZE:
                self._writes_cache.clear()
            cached = self._writes_cache[old, new] = self._select_writes(old, new)
        return cached

    def _select_writes(self, old: Limits, new: Limits) -> list[Write]:
        chosen: list[Write] = []
        for setting in CGROUP_SETTINGS:
            v1, v2 = list(diff_writes(setting.v1, old, new)), list(diff_writes(setting.v2, old, new))
            applicable = self._filter_by_version(v1, False) or self._filter_by_version(v2, True)
            for unsupported in () if applicable else (*v2, *v1):
                if not unsupported.optional:
                    file = unsupported.file
                    raise CgroupError(
                        f"cannot set {file.names[0]} to {unsupported.text}: the host has no {file.controller} "
                        "controller "
                        "with that file"
                    )
            chosen += applicable
        return chosen

    def _filter_by_version(self, changes: list[Write], unified: bool) -> list[Write]:
        """The changes, if their controller is there in this version; it is the same for all files of a knob."""
        hierarchy = self.layout.hierarchy_for(changes[0].file.controller) if changes else None
        return changes if hierarchy is not None and hierarchy.unified == unified else []

    def _memsw_limit_bytes(self, name: str) -> int:
        """v1's limit on memory and swap together as it is now; none is the largest number."""
        payload = self.directory("memory", name)
        with suppress(OSError, ValueError):
            return int(read(f"{payload}/{MEMSW_V1}"))
        return 1 << 63

    def _apply(self, name: str, change: Write, *, is_empty: bool = False) -> None:
        """`alone`: nothing is in it or below it yet."""
        group = (self._group if change.file.weight else self._payload)(change.file.controller, name)
        names = (f"{group}/{each}" for each in change.file.names)
        file = next(filter(os.path.exists, names), None)
        if file is None:
            if change.optional:
                return
            raise CgroupError(
                f"cannot set {change.file.names[0]} to {change.text}: this kernel does not have that file"
            )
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

    def _write(self, file: Path, change: Write) -> None:
        if file.name == MEMORY_V2 and change.value != change.file.unlimited:
            reclaim_to_fit(file.parent, int(change.value))
        if change.file.listed and not self._is_unified(change.file.controller):
            write_list(file, change.value)
        elif change.file.listed and not change.value:
            # v2 would inherit what is empty, but takes no empty list while processes are inside.
            write(file, read(f"{file.parent.parent}/{file.name}.effective").strip())
        elif change.child_text is None:
            write(file, change.text)
        else:
            write_with_children(file, change.text, change.child_text, change.file.lift_in_children)

    def _update_ancestor_sums(self, file: ControlFile, group: Path) -> None:
        """Give this group, and those above up to our first, the sum of what the ones below them have."""
        hierarchy = self.layout.hierarchy_for(file.controller)
        assert hierarchy is not None, "missing controllers have already been rejected"
        with self._sum_lock:
            while group != hierarchy.mount:
                child_files = [each / file.names[0] for each in group.iterdir() if each.is_dir()]
                write(group / file.names[0], str(sum(map(read_number, child_files))))
                group = group.parent

    # --- what runs

    def usage(self, name: str) -> tuple[int, int, int]:
        """(memory_bytes, cpu_ns, pids) now; zeros where the host has no such counter. Raises FileNotFoundError."""
        files = self._usage_files.get(name)
        if files is None:
            files = self._usage_files[name] = self._counter_files(name)
        memory, cpu, pids = (read(file, COUNTER_BYTES) if file else "0" for file in files)
        if cpu.startswith("usage_usec "):
            return int(memory), int(cpu.split(None, 2)[1]) * 1000, int(pids)
        return int(memory), int(cpu), int(pids)

    def _counter_files(self, name: str) -> tuple[str, str, str]:
        """Their files, by the layout: a container that is being started may not have them yet."""

        def file(controller: str, v1: str, v2: str) -> str:
            hierarchy = self.layout.hierarchy_for(controller)
            if hierarchy is None or not (v2 if hierarchy.unified else v1):
                return ""
            return f"{self.directory(controller, name)}/{v2 if hierarchy.unified else v1}"

        return (
            file("memory", "memory.usage_in_bytes", "memory.current"),
            file("cpuacct", "cpuacct.usage", "") or file("cpu", "", "cpu.stat"),
            file("pids", "pids.current", "pids.current"),
        )

    def processes(self, name: str) -> set[int]:
        """Everything in the container's tree, LXC's own monitor included."""
        return {pid for directory in self.directories(name) for pid in _processes(directory)}

    def payload_processes(self, name: str) -> set[int]:
        """Everything below the payload: the container itself, without LXC's monitor. All of it is below the payload of
        every hierarchy that has one, so the first that has one tells all."""
        payloads = (f"{root}/{name}/{PAYLOAD}" for root in self._roots)
        first = next(filter(os.path.exists, payloads), None)
        return set() if first is None else set(_processes(first))

    # --- standing still

    def freeze(self, name: str, frozen: bool) -> None:
        """Only requests it: `stands` tells when it is done. Raises OSError, also for a container that is gone."""
        group, unified = self._freezer(name)
        if unified:
            write(group / "cgroup.freeze", "1" if frozen else "0")
        else:
            write(group / "freezer.state", "FROZEN" if frozen else "THAWED")

    def is_frozen(self, name: str) -> bool:
        """Whether all processes inside stand still. Raises OSError for one that is gone."""
        group, unified = self._freezer(name)
        if unified:
            return "frozen 1" in read(group / "cgroup.events")
        return read(group / "freezer.state").strip() == "FROZEN"

    @property
    def can_freeze(self) -> bool:
        """Whether this kernel can have a container stand still; on v2 since 5.2. After `ensure`."""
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

    # --- the end

    def kill(self, name: str) -> None:
        """SIGKILL to everything in the tree, frozen or not."""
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
        """Kills what is left and removes the tree. Raises CgroupError when the kernel keeps something alive."""
        self._usage_files.pop(name, None)
        summed_files = self._summed_files(name)
        deadline = time.monotonic() + REMOVE_TIMEOUT_S
        while [root for root in self._roots if not _try_remove(f"{root}/{name}")]:
            if time.monotonic() > deadline:
                raise CgroupError(f"processes of {name} did not exit after SIGKILL: {sorted(self.processes(name))}")
            self.kill(name)
            time.sleep(0.002)
        for file in summed_files:
            self._update_ancestor_sums(file, Path(self._group(file.controller, name)).parent)

    def _summed_files(self, name: str) -> list[ControlFile]:
        """What the groups above only have because of this container."""
        files = [
            file
            for setting in CGROUP_SETTINGS
            for file in setting.v2
            if file.is_summed and self._is_unified(file.controller)
        ]
        return [file for file in files if read_number(Path(self._group(file.controller, name)) / file.names[0])]

    def remove_root(self) -> None:
        """Removes the root, and its parents as far as nobody else uses them."""
        names = (*self.names(), PIVOT, SUPERVISORS)
        for hierarchy in self.layout.hierarchies:
            for name in names:
                remove_tree(hierarchy.mount / self.root / name)
            for path in (Path(self.root), *list(Path(self.root).parents)[:-1]):
                with suppress(OSError):
                    (hierarchy.mount / path).rmdir()

    def prewarm_group(self) -> Path:
        """A group of ours that a process may join on its way out."""
        hierarchy = self.layout.hierarchy_for("freezer") or self.layout.hierarchies[0]
        return hierarchy.mount / self.root

    def supervisor_group(self) -> Path | None:
        """The group for supervisors to join, so that a service manager that stops the agent spares them.
        None where the agent is not in a service's group."""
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
    """Make a group that a container's root, a nobody here, can pass to reach its own; the agent's umask is stricter."""
    with suppress(FileExistsError):
        os.mkdir(path)
    if os.stat(path).st_mode & 0o055 != 0o055:
        os.chmod(path, GROUP_MODE)


def _retains_writes(limit: Path) -> bool:
    """Whether the kernel goes by what is written there."""
    with suppress(OSError):
        write(limit, str(PROBE_LIMIT_BYTES))
        return read(limit).strip() == str(PROBE_LIMIT_BYTES)
    return False


def _try_remove(path: str) -> bool:
    """Mostly it is gone already; else the payload goes first, for a group that has others below it can't."""
    return not os.path.exists(path) or (remove_tree(f"{path}/{PAYLOAD}") and remove_tree(path))


def _processes(directory: Path | str) -> Iterable[int]:
    with suppress(OSError):
        yield from map(int, read(f"{directory}/cgroup.procs").split())
    with suppress(OSError):
        for entry in os.scandir(directory):
            if entry.is_dir(follow_symlinks=False):
                yield from _processes(entry.path)


def _enable_controllers(path: Path, hierarchy: Hierarchy) -> None:
    """v2: lets children have the controllers. One by one, for the kernel takes a list only as a whole."""
    if not hierarchy.unified:
        return
    enabled = (path / "cgroup.subtree_control").read_text().split()
    for controller in CONTROLLERS_V2:
        if controller in hierarchy.controllers and controller not in enabled:
            with suppress(OSError):  # a missing one is named when a limit needs it
                write(path / "cgroup.subtree_control", f"+{controller}")


def _inherit_cpuset(path: Path, hierarchy: Hierarchy) -> None:
    """v1: a new cpuset is empty and takes no process until it is filled; its children copy it."""
    if hierarchy.unified or "cpuset" not in hierarchy.controllers:
        return
    for file in ("cpuset.cpus", "cpuset.mems"):
        if not (path / file).read_text().strip():
            write(path / file, (path.parent / file).read_text().strip())
    write(path / "cgroup.clone_children", "1")
