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

from node.base.host.cgroups.control_files import KNOBS, MEMORY_V2, MEMSW_V1, File, Write, ordered, writes
from node.base.host.cgroups.devices import close_root, restrict
from node.base.host.cgroups.files import CgroupError, read, remove_tree, write
from node.base.host.cgroups.layouts import Hierarchy, Layout, detect, groups_by_controller
from node.base.host.cgroups.limits import Limits
from node.base.host.cgroups.values import groups_below, in_use, leave_pids, make_room, number, write_down, write_list

PAYLOAD = "payload"
PIVOT = "_pivot"
"""The group in which LXC's monitors wait for their end. All containers share it, and none can have this name."""
SUPERVISORS = "_supervisors"
SEEN_V1 = ("memory", "cpu", "cpuacct", "cpuset", "pids")
"""Controllers whose files programs read to learn what they may use. The JVM reads none of them if one is missing."""
CONTROLLERS_V2 = ("cpu", "memory", "pids", "cpuset", "io", "hugetlb")
COUNTER_BYTES = 64
REMOVE_TIMEOUT_S = 2.0
GROUP_MODE = 0o755
KNOWN_WRITES_MAX = 64
"""The size of the cache of writes by limits. Many containers have the same, and each start needs them several times."""
NEVER_MET_BYTES = 1 << 60
NAMELESS = "\0"
"""Stands for a container's name in paths that are cached for many containers."""


class Cgroups:
    """One root's trees. `ensure` comes first, once for each start of the agent. `devices`: the rules, such as
    "c 10:229 rwm", that single containers may be granted."""

    def __init__(self, root: str, layout: Layout | None = None, devices: Sequence[str] = ()) -> None:
        self.root = root
        self.layout = layout or detect()
        self._having = cache(self.layout.having)
        self._is_known = cache(self._is_in_root)
        self._plan = lru_cache(KNOWN_WRITES_MAX)(self._planned)
        self._tops = tuple(f"{hierarchy.mount}/{root}" for hierarchy in self.layout.hierarchies)
        self._devices = tuple(devices)
        self._usage_files: dict[str, tuple[str, str, str]] = {}
        self._granting = threading.Lock()
        self._known_writes: dict[tuple[Limits, Limits], list[Write]] = {}

    # --- where things are

    def directories(self, name: str) -> list[Path]:
        """The container's directory in every hierarchy; LXC makes those that `create` did not."""
        return [Path(f"{top}/{name}") for top in self._tops]

    def directory(self, controller: str, name: str) -> Path | None:
        """Return the directory of the container's payload in the controller's hierarchy; None if the host lacks it."""
        hierarchy = self._having(controller)
        return None if hierarchy is None else Path(f"{hierarchy.mount}/{self.root}/{name}/{PAYLOAD}")

    def orders(self, name: str) -> list[tuple[str, str]]:
        """What a supervisor is told of a container's groups: all, and where its counters are."""
        counters = (("memory", ("memory",)), ("cpu", ("cpuacct", "cpu")))
        having = ((key, next(filter(self._having, controllers), "")) for key, controllers in counters)
        orders = [("cgroup", f"{top}/{name}") for top in self._tops]
        return orders + [(key, self._payload(controller, name)) for key, controller in having if controller]

    def names(self) -> set[str]:
        """All containers that have a directory in any hierarchy. What another agent has its own below is none."""
        groups = [path for top in self._tops for path in Path(top).glob("*/")]
        others = {path.name for path in groups if (path / PIVOT).exists()}
        return {path.name for path in groups} - {PIVOT, SUPERVISORS} - others

    def left_out(self, name: str, limits: Limits, group: str) -> str | None:
        """Return the controller below whose payload the container has not this group, if there is one: its limits, or
        its devices, would not hold."""
        controllers = dict.fromkeys(write.file.controller for write in self._writes(Limits(), limits))
        there = filter(self._having, (*controllers, "devices"))
        return next((each for each in there if not os.path.exists(f"{self._payload(each, name)}/{group}")), None)

    def abilities(self) -> set[str]:
        """The names of the knobs whose files this kernel has, after `ensure`."""
        return {knob.name for knob in KNOBS if self._has(knob.v1, False) or self._has(knob.v2, True)}

    def _is_in_root(self, controller: str, file: str) -> bool:
        hierarchy = self._having(controller)
        return hierarchy is not None and os.path.exists(f"{hierarchy.mount}/{self.root}/{file}")

    def _has(self, files: Sequence[File], unified: bool) -> bool:
        return bool(files) and all(self._has_file(file, unified) for file in files)

    def _has_file(self, file: File, unified: bool) -> bool:
        hierarchy = self.layout.having(file.controller)
        if hierarchy is None or hierarchy.unified != unified:
            return False
        paths = [hierarchy.mount / self.root / name for name in file.names]
        return any(path.exists() and (not file.may_be_idle or _keeps(path)) for path in paths)

    # --- making and limiting

    def ensure(self) -> None:
        """Makes the root in every hierarchy, ready to be divided, and on v1 closes it to all but the usual devices and
        those that may be granted, which no group below can undo. Raises CgroupError."""
        try:
            for hierarchy in self.layout.hierarchies:
                path = hierarchy.mount
                for part in Path(self.root).parts:
                    _open_for_children(path, hierarchy)
                    path = path / part
                    _make_group(path)
                    _inherit_cpuset(path, hierarchy)
                _open_for_children(path, hierarchy)
                if "pids" in hierarchy.controllers:
                    leave_pids(path)
                if "devices" in hierarchy.controllers and not hierarchy.unified:
                    close_root(path, self._devices)
                _make_group(path / PIVOT)
        except OSError as error:
            raise CgroupError(f"cannot create cgroup {self.root}: {error}") from error

    def allow_devices(self, rules: Sequence[str]) -> None:
        """Add device rules that containers may be granted, after `ensure`. Raises CgroupError."""
        self._devices = tuple(dict.fromkeys((*self._devices, *rules)))
        self._plan.cache_clear()
        hierarchy = self._having("devices")
        if hierarchy is not None and not hierarchy.unified:
            try:
                close_root(hierarchy.mount / self.root, rules)
            except OSError as error:
                raise CgroupError(f"cannot allow devices in the control group {self.root}: {error}") from error

    def create(self, name: str, limits: Limits, devices: Sequence[str] = ()) -> None:
        """The container's payload with its limits, each read back. A tree left by a former life goes first."""
        self.clear_former(name)
        changes = self._writes(Limits(), limits)
        controllers = {change.file.controller for change in changes}
        if self._devices and self._filters_devices():
            controllers.add("devices")
        try:
            for hierarchy in {self._having(controller) for controller in controllers}:
                self._create_payload(name, hierarchy)
        except OSError as error:
            raise CgroupError(f"cannot create a cgroup: {error}") from error
        if "devices" in controllers:
            restrict(Path(self._payload("devices", name)), devices)
        for change in changes:
            self._apply(name, change, alone=True)

    def planned(self, name: str, limits: Limits, group: str) -> list[tuple[str, str]] | None:
        """What `create` and `own` would write where all groups are v1's: files and values, in order, for a program that
        makes the groups in our place. `group`: the container's own, below its payload. None: it takes more than
        that."""
        plan = self._plan(limits, group)
        return None if plan is None else [(file.replace(NAMELESS, name), text) for file, text in plan]

    def _planned(self, limits: Limits, group: str) -> list[tuple[str, str]] | None:
        name, changes, planned = NAMELESS, self._writes(Limits(), limits), []
        if self._devices or any(each.key or each.file.listed or each.file.granted for each in changes):
            return None
        for change in changes:
            controller, file = change.file.controller, change.file.names[0]
            if self._is_unified(controller) or not self._is_known(controller, file):
                if change.optional:
                    continue
                return None
            above = self._group(controller, name) if change.file.weight else self._payload(controller, name)
            planned.append((f"{above}/{file}", change.text))
            if change.text_inside is not None:
                planned.append((f"{self._payload(controller, name)}/{group}/{file}", change.text_inside))
        return planned

    def clear_former(self, name: str) -> None:
        if self.is_there(name):
            self.remove(name)

    def is_there(self, name: str) -> bool:
        return any(os.path.exists(f"{top}/{name}") for top in self._tops)

    def update(self, name: str, old: Limits, new: Limits) -> None:
        """Change the limits of a running container: differences are written and read back, and undone at a failure.
        Raises CgroupError, for memory below what is in use too."""
        done: list[Write] = []
        back = {(change.file.names, change.key): change for change in self._writes(new, old)}
        try:
            for change in ordered(self._writes(old, new), self._held_bytes(name)):
                self._apply(name, change)
                done.append(change)
        except CgroupError:
            for change in reversed(done):
                self._apply(name, back[change.file.names, change.key])
            raise

    def own(self, name: str, limits: Limits) -> list[tuple[bool, str, str]]:
        """(whether it is v2's, file, value) for the group that the container gets below its payload, before anything
        runs there: what v1 does not hand down, and what programs look for. After `create`."""
        inner = []
        for change in self._writes(Limits(), limits):
            controller, file = change.file.controller, change.file.names[0]
            is_there = not change.optional or os.path.exists(f"{self._payload(controller, name)}/{file}")
            if change.text_inside is not None and is_there:
                inner.append((self._is_unified(controller), file, change.text_inside))
        return inner

    def seen_inside(self, name: str, group: str, *, unified: bool = False) -> list[tuple[str, str]]:
        """What a container is shown of its control groups: directories, each with where it goes below /sys/fs/cgroup.
        `group`: its own, below its payload. `unified`: that of version 2 alone, wherever its limits are."""
        if self.layout.unified is not None and (unified or self._is_unified("memory")):
            return [(f"{self.layout.unified.mount}/{self.root}/{name}/{PAYLOAD}/{group}", "")]
        there = [each for each in SEEN_V1 if self._having(each) is not None and not self._is_unified(each)]
        return [(f"{self._payload(each, name)}/{group}", each) for each in there]

    def mismatch(self, name: str, limits: Limits) -> str | None:
        """Return what of `own` does not hold in the groups below the payload, if anything."""
        for change in self._writes(Limits(), limits):
            for group in groups_below(Path(self._payload(change.file.controller, name))) if change.file.each else ():
                file = group / change.file.names[0]
                with suppress(FileNotFoundError):
                    if not change.holds(read(file)):
                        return f"{file.name} is {read(file).strip()} instead of {change.text}"
        return None

    def _filters_devices(self) -> bool:
        return self._having("devices") is not None and not self._is_unified("devices")

    def _is_unified(self, controller: str) -> bool:
        hierarchy = self._having(controller)
        return hierarchy is not None and hierarchy.unified

    def _create_payload(self, name: str, hierarchy: Hierarchy | None) -> None:
        assert hierarchy is not None, "missing controllers have already been rejected"
        path = f"{hierarchy.mount}/{self.root}/{name}"
        _make_group(path)
        _open_for_children(Path(path), hierarchy)
        _make_group(f"{path}/{PAYLOAD}")

    def _payload(self, controller: str, name: str) -> str:
        """As text: each start asks for it a dozen times."""
        return f"{self._group(controller, name)}/{PAYLOAD}"

    def _group(self, controller: str, name: str) -> str:
        hierarchy = self._having(controller)
        assert hierarchy is not None, "missing controllers have already been rejected"
        return f"{hierarchy.mount}/{self.root}/{name}"

    def _writes(self, old: Limits, new: Limits) -> list[Write]:
        """Each change in the words of the hierarchy that has its controller. Raises CgroupError where none has."""
        known = self._known_writes.get((old, new))
        if known is None:
            if len(self._known_writes) >= KNOWN_WRITES_MAX:
                self._known_writes.clear()
            known = self._known_writes[old, new] = self._chosen_writes(old, new)
        return known

    def _chosen_writes(self, old: Limits, new: Limits) -> list[Write]:
        chosen: list[Write] = []
        for knob in KNOBS:
            v1, v2 = list(writes(knob.v1, old, new)), list(writes(knob.v2, old, new))
            here = self._of_hierarchy(v1, False) or self._of_hierarchy(v2, True)
            for lacking in () if here else (*v2, *v1):
                if not lacking.optional:
                    file = lacking.file
                    raise CgroupError(
                        f"cannot set {file.names[0]} to {lacking.text}: the host has no {file.controller} controller "
                        "with that file"
                    )
            chosen += here
        return chosen

    def _of_hierarchy(self, changes: list[Write], unified: bool) -> list[Write]:
        """The changes, if their controller is there in this version; it is the same for all files of a knob."""
        hierarchy = self.layout.having(changes[0].file.controller) if changes else None
        return changes if hierarchy is not None and hierarchy.unified == unified else []

    def _held_bytes(self, name: str) -> int:
        """v1's limit on memory and swap together as it is now; none is the largest number."""
        payload = self.directory("memory", name)
        with suppress(OSError, ValueError):
            return int(read(f"{payload}/{MEMSW_V1}"))
        return 1 << 63

    def _apply(self, name: str, change: Write, *, alone: bool = False) -> None:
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
            if alone:
                write(file, change.text)
            else:
                self._write(Path(file), change)
            if change.file.granted:
                self._grant(change.file, Path(group).parent)
            actual = read(file)
        except OSError as error:
            setting = f"{os.path.basename(file)}={change.text.strip()}"
            raise CgroupError(f"cannot set {setting}: {error.strerror}{in_use(Path(group))}") from error
        if not change.holds(actual):
            raise CgroupError(f"{os.path.basename(file)} is {actual.strip()} after writing {change.text.strip()}")

    def _write(self, file: Path, change: Write) -> None:
        if file.name == MEMORY_V2 and change.value != change.file.free:
            make_room(file.parent, int(change.value))
        if change.file.listed and not self._is_unified(change.file.controller):
            write_list(file, change.value)
        elif change.file.listed and not change.value:
            # v2 would inherit what is empty, but takes no empty list while processes are inside.
            write(file, read(f"{file.parent.parent}/{file.name}.effective").strip())
        elif change.text_inside is None:
            write(file, change.text)
        else:
            write_down(file, change.text, change.text_inside, change.file.frees)

    def _grant(self, file: File, group: Path) -> None:
        """Give this group, and those above up to our first, the sum of what the ones below them have."""
        hierarchy = self.layout.having(file.controller)
        assert hierarchy is not None, "missing controllers have already been rejected"
        with self._granting:
            while group != hierarchy.mount:
                below = [each / file.names[0] for each in group.iterdir() if each.is_dir()]
                write(group / file.names[0], str(sum(map(number, below))))
                group = group.parent

    # --- what runs

    def usage(self, name: str) -> tuple[int, int, int]:
        """(memory_bytes, cpu_ns, pids) now; zeros where the host has no such counter. Raises FileNotFoundError."""
        files = self._usage_files.get(name)
        if files is None:
            files = self._usage_files[name] = self._counters(name)
        memory, cpu, pids = (read(file, COUNTER_BYTES) if file else "0" for file in files)
        if cpu.startswith("usage_usec "):
            return int(memory), int(cpu.split(None, 2)[1]) * 1000, int(pids)
        return int(memory), int(cpu), int(pids)

    def _counters(self, name: str) -> tuple[str, str, str]:
        """Their files, by the layout: a container that is being started may not have them yet."""

        def file(controller: str, v1: str, v2: str) -> str:
            hierarchy = self.layout.having(controller)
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
        payloads = (f"{top}/{name}/{PAYLOAD}" for top in self._tops)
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
        hierarchy = self.layout.having("freezer")
        if hierarchy is not None and not hierarchy.unified:
            return True
        unified = self.layout.unified
        return unified is not None and (unified.mount / self.root / "cgroup.freeze").exists()

    def _freezer(self, name: str) -> tuple[Path, bool]:
        hierarchy = self.layout.having("freezer")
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
        granted = self._granted(name)
        deadline = time.monotonic() + REMOVE_TIMEOUT_S
        while [top for top in self._tops if not _is_removed(f"{top}/{name}")]:
            if time.monotonic() > deadline:
                raise CgroupError(f"processes of {name} did not exit after SIGKILL: {sorted(self.processes(name))}")
            self.kill(name)
            time.sleep(0.002)
        for file in granted:
            self._grant(file, Path(self._group(file.controller, name)).parent)

    def _granted(self, name: str) -> list[File]:
        """What the groups above only have because of this container."""
        files = [file for knob in KNOBS for file in knob.v2 if file.granted and self._is_unified(file.controller)]
        return [file for file in files if number(Path(self._group(file.controller, name)) / file.names[0])]

    def remove_root(self) -> None:
        """Removes the root, and its parents as far as nobody else uses them."""
        own = (*self.names(), PIVOT, SUPERVISORS)
        for hierarchy in self.layout.hierarchies:
            for name in own:
                remove_tree(hierarchy.mount / self.root / name)
            for path in (Path(self.root), *list(Path(self.root).parents)[:-1]):
                with suppress(OSError):
                    (hierarchy.mount / path).rmdir()

    def prewarm_group(self) -> Path:
        """A group of ours that a process may join on its way out."""
        hierarchy = self.layout.having("freezer") or self.layout.hierarchies[0]
        return hierarchy.mount / self.root

    def supervisors(self) -> Path | None:
        """The group for supervisors to join, so that a service manager that stops the agent spares them.
        None where the agent is not in a service's group."""
        memberships = groups_by_controller(Path("/proc/self/cgroup").read_text(errors="surrogateescape"))
        for key, hierarchy in (("name=systemd", self.layout.having("name=systemd")), ("unified", self.layout.unified)):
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


def _keeps(limit: Path) -> bool:
    """Whether the kernel goes by what is written there."""
    with suppress(OSError):
        write(limit, str(NEVER_MET_BYTES))
        return read(limit).strip() == str(NEVER_MET_BYTES)
    return False


def _is_removed(path: str) -> bool:
    """Mostly it is gone already; else the payload goes first, for a group that has others below it can't."""
    return not os.path.exists(path) or (remove_tree(f"{path}/{PAYLOAD}") and remove_tree(path))


def _processes(directory: Path | str) -> Iterable[int]:
    with suppress(OSError):
        yield from map(int, read(f"{directory}/cgroup.procs").split())
    with suppress(OSError):
        for entry in os.scandir(directory):
            if entry.is_dir(follow_symlinks=False):
                yield from _processes(entry.path)


def _open_for_children(path: Path, hierarchy: Hierarchy) -> None:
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
