"""Containers by LXC's own tools: one foreground `lxc-execute` under one supervisor each.

Owns: the order of a container's set-up and clearing away, its control groups, and what is done to it while it runs. Its
files and mounts are filesystems.py's. May not know: jobs, addresses' origin.

No lxc-info, lxc-wait or binding: state comes from the supervisor's files, usage from control group files.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import get_args

import trio

from node.base.host.cgroups import CgroupError, Cgroups, Demand, read_demand
from node.base.host.cgroups.memory_pool import MemoryRoom
from node.base.host.errors import HostError
from node.base.host.inventory import Pressure, read_pressure
from node.base.host.mounts import mount_calls
from node.base.host.mounts.idmap import MountError
from node.base.host.process_tree import beginning_with, first_process, is_child_of, kill_tree, reap
from node.containers.network.bridges import NetworkError, has_interface, remove_interface
from node.containers.network.interface import host_end, host_ends
from node.containers.runtime import launcher, session_holder, steps, supervisor
from node.containers.runtime.directory import ContainerDirectory, all_directories
from node.containers.runtime.directory_pool import is_untouched, leave_to_nobody
from node.containers.runtime.errors import EnterError, FreezeError, SpecError, StartError, UpdateError
from node.containers.runtime.limits import differing, rescore, set_rlimits
from node.containers.runtime.lxc import apparmor, config, exec_failure
from node.containers.runtime.lxc import cgroup_joiner as joining
from node.containers.runtime.lxc.cgroup_joiner import Joining
from node.containers.runtime.lxc.filesystems import Surroundings
from node.containers.runtime.lxc.host_facts import host_facts
from node.containers.runtime.lxc.limits import group_limits, make_nodes, rlimits
from node.containers.runtime.lxc.paths import LXC_LOCKS, OWN_GROUP
from node.containers.runtime.lxc.shared_files import SharedFiles
from node.containers.runtime.lxc.shared_network import SharedNetworks
from node.containers.runtime.lxc.supplementary_groups import before_command, switched
from node.containers.runtime.lxc.throttling import Squeezer
from node.containers.runtime.lxc.warm_containers import PREFIX, SOCKET, KeptContainers
from node.containers.runtime.lxc.workers import KeptWorkers, guest_files
from node.containers.runtime.protocol import COPY_HELPER, Entrance, Exit, Recovered, Usage
from node.containers.runtime.runtime import POLL_INTERVAL_S, Runtime, set_to_at_once, supervisor_options
from node.containers.runtime.spec import DEFAULT_PATH, ContainerSpec, Feature, name_taken
from scheduler.model.spec.limits import Rlimit
from scheduler.placement.requirements import FREEZE

START_TIMEOUT_S = 30.0
STAYS_WARM_S = 0.015
"""So soon after one container another needs no `prewarm_cgroup_move`."""
FREEZE_TIMEOUT_S = 5.0
FREEZE_POLL_S = 0.002
RLIMIT_ROUNDS_MAX = 10
RLIMITS_KNOWN_MAX = 64
FEATURES: frozenset[Feature] = frozenset(get_args(Feature))


class LxcRuntime(Runtime):
    """`root`: of this agent alone. `cgroup_root`: below each hierarchy, such as "fofoca/n1". `devices`: rules, such as
    "c 10:229 rwm", that single containers may be granted."""

    def __init__(
        self, root: Path, program: Sequence[str], cgroup_root: str = "fofoca", devices: Sequence[str] = ()
    ) -> None:
        if not config.SAFE_PATH.fullmatch(str(root)):
            raise SpecError(
                f"data directory: {str(root)!r} is not valid. LXC supports only letters, digits and the characters "
                "_./+- in the path."
            )
        super().__init__(root, program)
        self._cgroups = Cgroups(cgroup_root, devices=devices)
        self._cgroups.ensure()
        self._files = SharedFiles(root, supervisor.closed_calls(program))
        self._around = Surroundings(root, self._root, self._cgroups, self._files)
        memory = self._cgroups.layout.having("memory")
        self._kept = KeptContainers(self)
        self._squeezer = Squeezer(self._cgroups, MemoryRoom(self._cgroups, memory), self._kept) if memory else None
        self._shared = SharedNetworks(cgroup_root, lambda name: first_process(self._cgroups.payload_processes(name)))
        self._host = host_facts(self._cgroups, apparmor.ensure(self._files.apparmor))
        self._supervisors = self._cgroups.supervisors()
        self.workers = KeptWorkers(self._root, self._program, self._kept, self._orders)
        self._reserved: set[str] = set()
        self._joining: set[int] = set()
        self._little: set[str] = set()
        """Containers whose set-up, or removal, is less work than the way to a thread and back: where many are short,
        threads and loop wait for each other at every small file."""
        self._given: set[tuple[Rlimit, ...]] = set()
        """Rlimits that LXC was seen to give: with the same ones it does so again."""
        self._moved_s = 0.0
        self._locks = LXC_LOCKS / str(self._root).lstrip("/")
        """Where LXC keeps a lock file for each container."""
        self._leave_others_alone()
        self._attach = (shutil.which("lxc-attach") or "/usr/bin/lxc-attach", "-q", "-P", str(self._root))
        self._lxc_execute = shutil.which("lxc-execute") or "/usr/bin/lxc-execute"
        self._join = Joining(joining.build(root / "bin", self._lxc_execute), self._cgroups)

    def _leave_others_alone(self) -> None:
        """Two agents with the same control groups would take each other's containers for left over, and end them."""
        unknown = self._cgroups.names() - {entry.name for entry in self._root.iterdir()}
        for lock in LXC_LOCKS.rglob(".*") if unknown else ():
            name, place = lock.name[1:], Path("/", lock.parent.relative_to(LXC_LOCKS))
            if name in unknown and (place / name).exists() and self._cgroups.processes(name):
                raise CgroupError(
                    f"cgroup {self._cgroups.root} contains containers of another agent, whose files are in {place}. "
                    "Set runtime.cgroup_root to a different name"
                )

    @property
    def name(self) -> str:
        return "lxc"

    @property
    def features(self) -> frozenset[Feature]:
        able = self._files.launcher is not None and mount_calls.has_attributes()
        missing = set() if able else {"session", "host_folders"}
        missing |= set() if self._files.sets_groups else {"groups", "reuse"}
        missing |= set() if self._join.has_library and self._cgroups.layout.unified else {"systemd"}
        return FEATURES - missing

    @property
    def squeezer(self) -> Squeezer | None:
        return self._squeezer

    @property
    def abilities(self) -> frozenset[str]:
        freeze = {FREEZE} if self._cgroups.can_freeze else set()
        return frozenset(self._cgroups.abilities() | {"rlimits"} | freeze)

    async def reserve(self, spec: ContainerSpec) -> None:
        if self._directory(spec.name).exists():
            raise name_taken(spec.name)
        if spec.reuse or self._join.makes_groups(spec) or self._is_warm():
            return
        joining = await trio.to_thread.run_sync(self._reserve, spec)
        self._reserved.add(spec.name)
        self._joining.add(joining)

    def _is_warm(self) -> bool:
        """Whether others join groups just now, so that this container needs nothing before it is prepared."""
        former_s, self._moved_s = self._moved_s, time.monotonic()
        return bool(self._joining) or self._moved_s - former_s < STAYS_WARM_S

    def _reserve(self, spec: ContainerSpec) -> int:
        """The groups first: while the kernel gets ready for who is to join them, none can be made."""
        try:
            self._make_groups(spec)
            return supervisor.prewarm_cgroup_move(self._program, self._cgroups.prewarm_group())
        except (CgroupError, OSError) as error:
            raise StartError(spec.name, str(error)) from error

    def _make_groups(self, spec: ContainerSpec) -> None:
        self._cgroups.create(spec.name, group_limits(spec), [device.rule for device in spec.limits.devices])

    async def prepare(self, spec: ContainerSpec) -> None:
        if not spec.reuse or not await self._kept.enter(spec):
            if self._join.makes_groups(spec) and self._around.takes_little(spec):
                self._little.add(spec.name)
            await super().prepare(spec)
            return
        try:
            await super().prepare(replace(spec, within=self._kept.container_of(spec.name)))
        except BaseException:
            self._kept.forget(spec.name)
            raise

    async def _set_to(self, name: str, work: Callable[..., None], *arguments: object) -> None:
        if name in self._little or self._kept.keeper_of(name):  # whose container is there, and stays
            await set_to_at_once(work, *arguments)
        else:
            await super()._set_to(name, work, *arguments)

    async def start(self, spec: ContainerSpec) -> int:
        pid = await super().start(spec)
        if spec.name.startswith(PREFIX):
            self._running.discard(spec.name)  # what it uses its guests use
        return pid

    async def wait(self, name: str) -> Exit:
        ending = await super().wait(name)
        self._kept.leave(name, ending.ran_s)
        return ending

    def _bury(self, directory: ContainerDirectory) -> Exit:
        self._kept.changed(directory.name)  # nobody has cleared up after it, and it may have been frozen
        return super()._bury(directory)

    async def remove(self, name: str) -> None:
        if name in self._little and not self._left_little(name):
            self._little.discard(name)
        await super().remove(name)
        self._little.discard(name)
        self._kept.forget(name)

    def _left_little(self, name: str) -> bool:
        """Whether there is nothing to end or to unmount, and nothing in its layer that it wrote."""
        gone = not self._cgroups.is_there(name) and not has_interface(host_end(f"{self._cgroups.root}/{name}"))
        return gone and is_untouched(self._root / name)

    async def recover(self) -> list[Recovered]:
        containers = await self._kept.recover(await super().recover())
        if self._squeezer is not None:
            running = [each.spec for each in containers if each.running and each.spec is not None]
            await trio.to_thread.run_sync(self._squeezer.let_go, running)
        return containers

    def runs(self, name: str) -> bool:
        """Whether a kept container has not ended, nor is about to (supervise_guest.c), and is not full."""
        there = os.path.exists(f"{self._root}/{name}/{SOCKET}") and self._known(name).is_locked()
        return there and self._around.has_room(name)

    def is_littered(self, name: str) -> bool:
        return self._around.is_littered(name)

    def first_process(self, name: str) -> int | None:
        return first_process(self._cgroups.payload_processes(self._kept.container_of(name)))

    def command_processes(self, name: str) -> set[int]:
        if self._kept.keeper_of(name):  # which is there before and after it
            return super().command_processes(name)
        return set(filter(_is_command, self._cgroups.payload_processes(name)))

    def _set_up(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        if spec.within:
            for name, content in guest_files(spec).items():
                directory.write_once(name, content)
            directory.write_orders(self._orders(spec))
            return
        try:
            if self._join.makes_groups(spec):
                self._cgroups.clear_former(spec.name)
            elif spec.name not in self._reserved:
                self._make_groups(spec)
            places = self._around.make(spec, joins=self._join.serves(spec))
            places = replace(places, network_of=self._shared.enter(spec))
        except (MountError, CgroupError, HostError, NetworkError) as error:
            raise StartError(spec.name, str(error)) from error
        make_nodes(spec.name, spec.limits.devices, places.devices, spec.user_base)
        with suppress(FileExistsError):  # of who had this directory before
            os.mkfifo(places.ready, 0o600)
        directory.write_once("config", config.text(switched(spec), places, self._host).encode())
        directory.write_orders(self._orders(spec))

    def _orders(self, spec: ContainerSpec) -> list[tuple[str, object]]:
        orders: list[tuple[str, object]] = [
            ("kind", "lxc"),
            ("start_timeout_ms", int(START_TIMEOUT_S * 1000)),
            *supervisor_options(spec),
            ("owner", spec.command_host_ids[0]),
            ("native", int(_is_native(spec) and not spec.within)),
            ("guest", self._kept.keeper_of(spec.name)),
            ("first", int(self._join.makes_first(spec))),
            ("writer", int(spec.session is not None and bool(spec.session.stdout))),
        ]
        if spec.session is not None and spec.session.label:
            orders += [("label", spec.session.label), ("label_fd", 2 if spec.session.has_errors_apart else 1)]
        if spec.within:
            orders += [("containers", self._root), ("within", spec.within)]
        if spec.session is not None and spec.within:
            groups = spec.session.gid, *spec.session.groups
            orders += [("groups", ",".join(map(str, groups))), ("steps", self._steps_of(spec.within))]
        orders += self._cgroups.orders(spec.within or spec.name)
        orders += self._join.orders(spec)
        if self._supervisors is not None:
            orders.append(("join", self._supervisors))
        return orders

    def _command(self, spec: ContainerSpec, directory: ContainerDirectory) -> tuple[list[str], dict[str, str]]:
        """An empty PATH hides newuidmap: where it is installed LXC uses it even for root, and then insists on
        /etc/subuid. Writing the maps as root needs neither."""
        command = [self._lxc_execute, "-q", "-P", str(self._root), "-n", spec.name]
        command += ["-f", f"{directory.path}/config", "-o", f"{directory.path}/lxc.log", "-l", "ERROR"]
        if spec.session is not None and spec.session.stdout and self._files.launcher is not None:
            join = f"{self._supervisors}/cgroup.procs" if self._supervisors is not None else ""
            command = [*launcher.writer(self._files.launcher, spec.session, join), *command]
        if spec.name.startswith(PREFIX):
            command = [str(self._files.launcher), "listen", SOCKET, *command]
        return command + config.arguments(switched(spec)), {
            "PATH": str(self._files.empty),
            **self._join.variables(spec),
        }

    def _supervise(self, spec: ContainerSpec, directory: ContainerDirectory) -> supervisor.Spawned:
        if not self._kept.keeper_of(spec.name):
            return super()._supervise(spec, directory)
        return supervisor.spawn([*self._program, "--guest", str(directory.path)], directory, {})

    def _verify(self, spec: ContainerSpec) -> str | None:
        """LXC has put it below each of the directories that carry limits, and given it its rlimits. Where its
        supervisor made these, it read the limits back, and nothing starts that has not joined (join.c)."""
        wanted = rlimits(spec, self._host.open_files_max)
        if wrong := None if self._join.makes_groups(spec) else self._unlimited(spec):
            return wrong
        if wanted in self._given:
            return None
        inside = self._cgroups.payload_processes(spec.name)
        wrong = next(filter(None, (differing(wanted, pid) for pid in inside)), None)
        if inside and not wrong and len(self._given) < RLIMITS_KNOWN_MAX:
            self._given.add(wanted)
        return wrong

    def _unlimited(self, spec: ContainerSpec) -> str | None:
        limits = group_limits(spec)
        if controller := self._cgroups.left_out(spec.name, limits, OWN_GROUP):
            return f"LXC did not place it in the {controller} cgroup, so its limit would not be enforced"
        return self._cgroups.mismatch(spec.name, limits)

    def _change(self, old: ContainerSpec, new: ContainerSpec) -> None:
        before, after, container = group_limits(old), group_limits(new), self._kept.container_of(old.name)
        self._kept.changed(old.name)
        try:
            self._cgroups.update(container, before, after)
        except CgroupError as error:
            raise UpdateError(old.name, str(error)) from error
        try:
            self._change_rlimits(new)
            self._change_score(old, new)
        except (OSError, ValueError) as error:
            self._change_rlimits(old)
            self._cgroups.update(container, after, before)
            raise UpdateError(old.name, f"cannot set rlimits: {error}") from error

    def _change_rlimits(self, spec: ContainerSpec) -> None:
        """Processes may be born meanwhile, with their parents' former limits: again, until none is found."""
        wanted = rlimits(spec, self._host.open_files_max)
        for _ in range(RLIMIT_ROUNDS_MAX):
            inside = self._cgroups.payload_processes(self._kept.container_of(spec.name))
            late = [pid for pid in inside if differing(wanted, pid)]
            if not late:
                return
            set_rlimits(wanted, late)

    def _change_score(self, old: ContainerSpec, new: ContainerSpec) -> None:
        """In its configuration, too, which LXC reads for what enters it."""
        if old.oom_score == new.oom_score:
            return
        container = self._kept.container_of(old.name)
        directory = self._known(container)
        text = (directory.path / "config").read_text()
        directory.write("config", text.replace(config.oom_score_line(old), config.oom_score_line(new)).encode())
        for _ in range(RLIMIT_ROUNDS_MAX):
            if not rescore(self._cgroups.payload_processes(container), old.oom_score, new.oom_score):
                return

    def _explain(self, directory: ContainerDirectory, ending: Exit) -> Exit:
        if ending.exit_code == exec_failure.NOT_EXECUTED:
            return exec_failure.explain_exec_failure(directory.spec(), ending)
        if ending.started_unix_s is not None or ending.error is None:
            return ending
        spec = directory.spec()
        reason = exec_failure.start_error(directory.path / "lxc.log", spec.sysctls if spec is not None else ())
        return replace(ending, error=f"{ending.error}: {reason}") if reason else ending

    def _sample(self, name: str) -> Usage:
        usage = Usage(*self._cgroups.usage(self._kept.container_of(name)))
        if not usage.pids:
            raise ProcessLookupError(name)
        if self._kept.keeper_of(name):
            return replace(usage, cpu_ns=max(0, usage.cpu_ns - self._known(name).former_cpu_ns()))
        return usage

    async def written(self, *, files: bool = False) -> Mapping[str, int]:
        amounts = await super().written(files=files)
        return {name: amount + amounts.get(self._kept.used_by(name), 0) for name, amount in amounts.items()}

    def _demand(self, name: str) -> Demand:
        return read_demand(self._cgroups, self._kept.container_of(name))

    def pressure(self) -> Pressure | None:
        unified = self._cgroups.layout.unified
        return read_pressure(unified.mount / self._cgroups.root, ".pressure") if unified is not None else None

    async def freeze(self, name: str) -> None:
        await self._set_frozen(name, True)

    async def thaw(self, name: str) -> None:
        await self._set_frozen(name, False)

    async def _set_frozen(self, name: str, frozen: bool) -> None:
        """The kernel stops what is in the middle of a system call as soon as that can be interrupted."""
        directory, container = self._known(name), self._kept.container_of(name)
        if not directory.is_locked() or directory.started_unix_s() is None:
            raise FreezeError(name, "it is not running")
        try:
            with trio.fail_after(FREEZE_TIMEOUT_S):
                self._cgroups.freeze(container, frozen)
                while self._cgroups.is_frozen(container) != frozen:  # noqa: ASYNC110
                    await trio.sleep(FREEZE_POLL_S)
        except trio.TooSlowError:
            self._cgroups.freeze(container, False)
            raise FreezeError(name, f"it did not freeze within {FREEZE_TIMEOUT_S:g} s and continues to run") from None
        except (OSError, CgroupError) as error:
            raise FreezeError(name, str(error)) from error

    def is_frozen(self, name: str) -> bool:
        try:
            return self._cgroups.is_frozen(self._kept.container_of(name))
        except (OSError, CgroupError):
            return False

    def steps_path(self, name: str) -> Path | None:
        path = f"{self._root}/{name}/{steps.STEPS}"  # there since its end, if it shared its container
        if not os.path.exists(path):
            path = self._steps_of(self._kept.used_by(name) or name)
        try:
            return Path(path) if os.lstat(path).st_size else None
        except OSError:
            return None

    def _steps_of(self, container: str) -> str:
        return f"{self._root}/{container}/fs/delta{launcher.FOLDER}/{steps.STEPS}"

    def entrance(self, name: str, *, tty: bool = False) -> Entrance:
        container = self._kept.container_of(name)
        directory, spec = self._known(container), self._known(name).spec()
        first = self.first_process(container)
        if spec is None or first is None:
            raise EnterError(name, "it is not running")
        if self.is_frozen(name):
            raise EnterError(name, "it is frozen. Run `fofoca thaw` to resume it")
        self._kept.changed(name)
        leave_to_nobody(directory.path)  # a copy may go on in there when the container has ended
        variables = self._join.environment(container, spec.workdir, spec.command_host_ids[0])
        command = [*self._program, "--native"] if _is_native(spec) else [*self._program, "--with"] if variables else []
        command += [*variables, *self._attach, "-n", container]
        command += ["-f", str(directory.path / "config"), "-o", str(directory.path / "lxc.log"), "-l", "ERROR"]
        files = (sys.executable, "-I", "-S", str(COPY_HELPER), str(first), f"{self._cgroups.root}/{container}/")
        if spec.session is not None:
            ids = ":".join(map(str, (spec.session.uid, spec.session.gid, *spec.session.groups)))
            return Entrance((*command, "--clear-env", "--", launcher.PROGRAM, "enter", launcher.ORDERS), (*files, ids))
        user = switched(spec).user
        command += ["--clear-env", "-u", str(user[0]), "-g", str(user[1])]
        for key, value in {"PATH": DEFAULT_PATH, **({"TERM": "xterm"} if tty else {}), **dict(spec.env)}.items():
            command += ["-v", f"{key}={value}"]
        return Entrance((*command, "--", *before_command(spec)), (*files, "0:0"))

    async def _check_started(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        self._see_off()
        if self._kept.keeper_of(spec.name):
            return
        if spec.host_folders is not None:  # the container has a hold of its own by now
            await trio.to_thread.run_sync(self._around.started, spec.name)
        await super()._check_started(spec, directory)

    def _see_off(self) -> None:
        """What was to join a group for a container has done so by the time that this has started."""
        self._joining = {pid for pid in self._joining if not reap(pid)}

    def _forget(self, name: str) -> None:
        super()._forget(name)
        self._reserved.discard(name)

    def _clean(self, name: str) -> None:
        if self._kept.keeper_of(name):
            return
        self._cgroups.remove(name)
        self._around.clear(name)
        for end in host_ends(f"{self._cgroups.root}/{name}"):
            remove_interface(end)
        self._shared.leave(name)
        (self._locks / f".{name}").unlink(missing_ok=True)

    def _recover(self) -> list[Recovered]:
        for pid in beginning_with(self._attach):
            if not is_child_of(pid, session_holder.__file__):  # who had it run inside is gone with the former agent
                kill_tree(pid)
        containers = super()._recover()
        for spec in filter(None, (each.spec for each in containers)):
            self._shared.know(spec)
        left = self._cgroups.names() | self._around.names() | {entry.name[1:] for entry in self._locks.glob(".*")}
        for name in left - {entry.name for entry in self._root.iterdir()}:
            self._clean(name)
        return containers

    def allow_devices(self, rules: Sequence[str]) -> None:
        try:
            self._cgroups.allow_devices(rules)
        except CgroupError as error:
            raise HostError(str(error)) from error

    def forget_rootfs(self, rootfs: Path) -> None:
        self._kept.forget_image(rootfs)
        self._around.forget_image(rootfs)

    async def purge(self) -> None:
        self._kept.clear()
        for directory in all_directories(self._root):
            if (spec := directory.spec()) is not None:
                self._shared.know(spec)
        await super().purge()
        while self._joining:
            await trio.sleep(POLL_INTERVAL_S)
            self._see_off()
        self._around.clear_all()
        for name in self._cgroups.names():
            self._clean(name)
        self._cgroups.remove_root()
        for lock in self._locks.glob(".*"):  # an lxc-execute that was killed may have made its own once more meanwhile
            lock.unlink(missing_ok=True)
        with suppress(OSError):
            os.removedirs(self._locks)
        self._files.remove()


def _is_native(spec: ContainerSpec) -> bool:
    """Whether it is kept from the calls of 32-bit programs: a filter of the operator's says itself what is allowed, and
    a user of the host has them there, too."""
    return spec.privileges.seccomp is None and spec.session is None


def _is_command(pid: int) -> bool:
    """Whether a process inside is more than LXC's, which sets up and is the init."""
    try:
        return Path(f"/proc/{pid}/comm").read_bytes() != b"lxc-execute\n"
    except OSError:  # it has ended
        return False
