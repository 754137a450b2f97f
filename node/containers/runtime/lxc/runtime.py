"""The LXC runtime, which runs each container as a foreground `lxc-execute` process under a supervisor.

This module sequences a container's setup and cleanup, manages its cgroups, and implements the operations on a running
container. Its files and mounts are prepared by filesystems.py.

It uses neither lxc-info, lxc-wait nor a C binding. State comes from the supervisor's files, and usage from the cgroup
files.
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

from node.base.host.cgroups import PAYLOAD, CgroupError, Cgroups, Demand, read_demand
from node.base.host.cgroups.memory_pool import MemoryPool
from node.base.host.errors import HostError
from node.base.host.inventory import Pressure, read_pressure
from node.base.host.mounts import mount_calls
from node.base.host.mounts.idmap import MountError
from node.base.host.pidfds import open_pidfd
from node.base.host.process_tree import find_by_command_prefix, find_init_process, is_child_of, kill_tree, reap
from node.containers.runtime import launcher, session_holder, steps, supervisor
from node.containers.runtime.directory import ContainerDirectory, all_directories
from node.containers.runtime.directory_pool import is_untouched, prevent_layer_reuse
from node.containers.runtime.errors import NO_OTHER_USER, EnterError, FreezeError, SpecError, StartError, UpdateError
from node.containers.runtime.limits import find_rlimit_mismatch, set_rlimits, update_oom_scores
from node.containers.runtime.lxc import apparmor, config, exec_failure, template
from node.containers.runtime.lxc import cgroup_joiner as joining
from node.containers.runtime.lxc.cgroup_joiner import CgroupJoiner
from node.containers.runtime.lxc.filesystems import ContainerFilesystems
from node.containers.runtime.lxc.host_facts import host_facts
from node.containers.runtime.lxc.limits import device_rules, group_limits, make_nodes, rlimits
from node.containers.runtime.lxc.paths import CONTAINER_GROUP, LXC_LOCKS
from node.containers.runtime.lxc.shared_files import SharedFiles
from node.containers.runtime.lxc.shared_network import SharedNetworks
from node.containers.runtime.lxc.supplementary_groups import groups_prefix, with_groups_launcher
from node.containers.runtime.lxc.throttling import CgroupThrottler
from node.containers.runtime.lxc.warm_containers import PREFIX, SOCKET, WarmContainers
from node.containers.runtime.lxc.workers import LxcWorkers, guest_files
from node.containers.runtime.protocol import COPY_HELPER, AttachCommand, AttachUser, Exit, RecoveredContainer, Usage
from node.containers.runtime.runtime import POLL_INTERVAL_S, Runtime, run_inline, supervisor_options
from node.containers.runtime.spec import DEFAULT_PATH, ContainerSpec, Feature, name_taken_error
from node.network.bridges import NetworkError, has_interface, remove_interface
from node.network.interface import host_end, host_ends
from scheduler.model.spec.limits import Rlimit
from scheduler.placement.requirements import FREEZE

START_TIMEOUT_S = 30.0
STAYS_WARM_S = 0.015
"""A container that starts within this time of another does not need `prewarm_cgroup_move`."""
FREEZE_TIMEOUT_S = 5.0
FREEZE_POLL_S = 0.002
RLIMIT_ROUNDS_MAX = 10
VERIFIED_RLIMITS_MAX = 64
FEATURES: frozenset[Feature] = frozenset(get_args(Feature))


class LxcRuntime(Runtime):
    """Runs containers with LXC.

    `root` is a directory that only this agent uses. `cgroup_root` is the agent's group in each hierarchy, such as
    "fofoca/n1". `devices` lists the device rules, such as "c 10:229 rwm", that individual containers may be granted.
    """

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
        self._files = SharedFiles(root, supervisor.denied_calls(program))
        self._filesystems = ContainerFilesystems(root, self._root, self._cgroups, self._files)
        memory = self._cgroups.layout.hierarchy_for("memory")
        self._warm = WarmContainers(self)
        self._throttler = (
            CgroupThrottler(self._cgroups, MemoryPool(self._cgroups, memory), self._warm) if memory else None
        )
        self._shared_networks = SharedNetworks(
            cgroup_root, lambda name: find_init_process(self._cgroups.payload_processes(name))
        )
        self._host = host_facts(self._cgroups, apparmor.ensure(self._files.apparmor))
        self._supervisors = self._cgroups.supervisor_group()
        self.workers = LxcWorkers(self._root, self._program, self._warm, self)
        self._reserved: set[str] = set()
        self._prewarm_pids: set[int] = set()
        self._lightweight: set[str] = set()
        """The containers whose setup or removal is cheaper than a round trip to a thread.

        With many short containers, threads and the event loop would otherwise wait for each other at every small file.
        """
        self._verified_rlimits: set[tuple[Rlimit, ...]] = set()
        """The sets of rlimits that LXC has applied correctly before, and that need no further verification."""
        self._moved_s = 0.0
        self._locks = LXC_LOCKS / str(self._root).lstrip("/")
        """The directory in which LXC keeps a lock file for each container."""
        self._check_cgroup_root_unshared()
        self._attach = (shutil.which("lxc-attach") or "/usr/bin/lxc-attach", "-q", "-P", str(self._root))
        self._lxc_execute = shutil.which("lxc-execute") or "/usr/bin/lxc-execute"
        self._joiner = CgroupJoiner(joining.build(root / "bin", self._lxc_execute), self._cgroups)

    def _check_cgroup_root_unshared(self) -> None:
        """Raise CgroupError if another agent has containers in this cgroup root.

        Each agent would treat the other's containers as leftovers and kill them.
        """
        unknown = self._cgroups.names() - {entry.name for entry in self._root.iterdir()}
        for lock in LXC_LOCKS.rglob(".*") if unknown else ():
            name, directory = lock.name[1:], Path("/", lock.parent.relative_to(LXC_LOCKS))
            if name in unknown and (directory / name).exists() and self._cgroups.processes(name):
                raise CgroupError(
                    f"cgroup {self._cgroups.root} contains containers of another agent, whose files are in "
                    f"{directory}. "
                    "Set runtime.cgroup_root to a different name"
                )

    @property
    def name(self) -> str:
        return "lxc"

    @property
    def features(self) -> frozenset[Feature]:
        has_launcher = self._files.launcher is not None and mount_calls.has_mount_setattr()
        missing = set() if has_launcher else {"session", "host_folders"}
        missing |= set() if self._files.can_set_groups else {"groups", "reuse"}
        missing |= set() if self._joiner.has_library and self._cgroups.layout.unified else {"systemd"}
        return FEATURES - missing

    @property
    def throttler(self) -> CgroupThrottler | None:
        return self._throttler

    @property
    def abilities(self) -> frozenset[str]:
        freeze = {FREEZE} if self._cgroups.can_freeze else set()
        return frozenset(self._cgroups.supported_settings() | {"rlimits"} | freeze)

    async def reserve(self, spec: ContainerSpec) -> None:
        if self._directory(spec.name).exists():
            raise name_taken_error(spec.name)
        if spec.reuse or self._joiner.creates_groups(spec) or self._is_prewarmed():
            return
        prewarm_pid = await trio.to_thread.run_sync(self._reserve, spec)
        self._reserved.add(spec.name)
        self._prewarm_pids.add(prewarm_pid)

    def _is_prewarmed(self) -> bool:
        """Return whether other containers have just joined cgroups, so that this container needs no prewarming."""
        previous_s, self._moved_s = self._moved_s, time.monotonic()
        return bool(self._prewarm_pids) or self._moved_s - previous_s < STAYS_WARM_S

    def _reserve(self, spec: ContainerSpec) -> int:
        """Create the cgroups and then prewarm the move. No group can be created while the kernel is prewarming."""
        try:
            self._make_groups(spec)
            return supervisor.prewarm_cgroup_move(self._program, self._cgroups.prewarm_group())
        except (CgroupError, OSError) as error:
            raise StartError(spec.name, str(error)) from error

    def _make_groups(self, spec: ContainerSpec) -> None:
        self._cgroups.create(spec.name, group_limits(spec), device_rules(spec))

    async def prepare(self, spec: ContainerSpec) -> None:
        if not spec.reuse or not await self._warm.enter(spec):
            if self._joiner.creates_groups(spec) and self._filesystems.is_lightweight(spec):
                self._lightweight.add(spec.name)
            await super().prepare(spec)
            return
        try:
            await super().prepare(replace(spec, within=self._warm.container_of(spec.name)))
        except BaseException:
            self._warm.forget(spec.name)
            raise

    async def _run_blocking(self, name: str, work: Callable[..., None], *arguments: object) -> None:
        if name in self._lightweight or self._warm.runner_pid_of(name):  # a warm container needs no setup or removal
            await run_inline(work, *arguments)
        else:
            await super()._run_blocking(name, work, *arguments)

    async def start(self, spec: ContainerSpec) -> int:
        pid = await super().start(spec)
        if spec.name.startswith(PREFIX):
            self._running.discard(spec.name)  # its usage is attributed to its guests
        return pid

    async def wait(self, name: str) -> Exit:
        exit_ = await super().wait(name)
        self._warm.leave(name, exit_.ran_s)
        return exit_

    def _record_lost(self, directory: ContainerDirectory, seen_unix_s: float) -> Exit:
        self._warm.retire(directory.name)  # it was not cleaned up, and may be frozen
        return super()._record_lost(directory, seen_unix_s)

    async def remove(self, name: str) -> None:
        if name in self._lightweight and not self._needs_little_cleanup(name):
            self._lightweight.discard(name)
        await super().remove(name)
        self._lightweight.discard(name)
        self._warm.forget(name)

    def _needs_little_cleanup(self, name: str) -> bool:
        """Return whether a container has no cgroups or interfaces left and did not write to its layer."""
        gone = not self._cgroups.exists(name) and not has_interface(host_end(f"{self._cgroups.root}/{name}"))
        return gone and is_untouched(self._root / name)

    async def recover(self) -> list[RecoveredContainer]:
        containers = await self._warm.recover(await super().recover())
        if self._throttler is not None:
            running = [each.spec for each in containers if each.running and each.spec is not None]
            await trio.to_thread.run_sync(self._throttler.reset_weights, running)
        return containers

    def is_reusable(self, name: str) -> bool:
        """Return whether a warm container is running, is not about to exit (see supervise_guest.c), and is not full."""
        running = os.path.exists(f"{self._root}/{name}/{SOCKET}") and self._existing_directory(name).is_locked()
        return running and self._filesystems.has_free_space(name)

    def is_littered(self, name: str) -> bool:
        return self._filesystems.is_littered(name)

    def first_process(self, name: str) -> int | None:
        return find_init_process(self._cgroups.payload_processes(self._warm.container_of(name)))

    def command_processes(self, name: str) -> set[int]:
        if self._warm.runner_pid_of(name):  # the command runner outlives the command
            return super().command_processes(name)
        return set(filter(_is_command, self._cgroups.payload_processes(name)))

    def _set_up(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        if spec.within:
            for name, content in guest_files(spec).items():
                directory.write_in_place(name, content)
            directory.write_directives(self.directives(spec))
            return
        try:
            if self._joiner.creates_groups(spec):
                self._cgroups.remove_stale(spec.name)
            elif spec.name not in self._reserved:
                self._make_groups(spec)
            paths = self._filesystems.make(spec, joins=self._joiner.applies_to(spec))
            paths = replace(paths, network_of=self._shared_networks.enter(spec))
        except (MountError, CgroupError, HostError, NetworkError) as error:
            raise StartError(spec.name, str(error)) from error
        make_nodes(spec.name, spec.limits.devices, paths.devices, spec.user_base)
        with suppress(FileExistsError):  # left by the directory's previous container
            os.mkfifo(paths.ready, 0o600)
        directory.write_in_place("config", config.text(with_groups_launcher(spec), paths, self._host).encode())
        directory.write_directives(self.directives(spec))

    def template_unsupported_reason(self, spec: ContainerSpec) -> str:
        if self._cgroups.layout.has_v1 and not self._joiner.has_library:
            return "cgroup v1 without the preloaded library"  # only the agent can verify what LXC does there
        if self._cgroups.has_summed_limits(group_limits(spec)):
            return "a soft memory limit on cgroup v2"
        return template.unsupported_reason(spec)

    async def make_template(self, spec: ContainerSpec) -> template.LxcTemplate:
        await self.prepare(spec)
        directory = self._directory(spec.name)
        prepared = template.PreparedContainer(
            spec,
            directory.path,
            self._filesystems.staging.directory_of(spec.name),
            self._locks / f".{spec.name}",
            self.directives(spec),
            *self._command(spec, directory),
            has_groups=not self._joiner.creates_groups(spec),
        )
        return template.LxcTemplate(prepared, self._cgroups)

    def directives(self, spec: ContainerSpec) -> list[tuple[str, object]]:
        """Return the directives for the supervisor of a container, or of a task in a warm container."""
        directives: list[tuple[str, object]] = [
            ("kind", "lxc"),
            ("start_timeout_ms", int(START_TIMEOUT_S * 1000)),
            *supervisor_options(spec),
            ("owner", spec.command_host_ids[0]),
            ("native", int(_is_native(spec) and not spec.within)),
            ("guest", self._warm.runner_pid_of(spec.name)),
            ("first", int(self._joiner.runs_as_init(spec))),
            ("writer", int(spec.session is not None and bool(spec.session.stdout))),
        ]
        if spec.session is not None and spec.session.label:
            directives += [("label", spec.session.label), ("label_fd", 2 if spec.session.has_separate_stderr else 1)]
        if spec.within:
            directives += [("containers", self._root), ("within", spec.within)]
        if spec.session is not None and spec.within:
            groups = spec.session.gid, *spec.session.groups
            directives += [("groups", ",".join(map(str, groups))), ("steps", self._steps_of(spec.within))]
        directives += self._cgroups.supervisor_directives(spec.within or spec.name)
        directives += self._joiner.directives(spec)
        if self._supervisors is not None:
            directives.append(("join", self._supervisors))
        return directives

    def _command(self, spec: ContainerSpec, directory: ContainerDirectory) -> tuple[list[str], dict[str, str]]:
        """Return the command and environment for the supervisor.

        The empty PATH hides newuidmap. If LXC finds it, LXC uses it even as root and then requires /etc/subuid. Root
        can write the id maps without either.
        """
        command = [self._lxc_execute, "-q", "-P", str(self._root), "-n", spec.name]
        command += ["-f", f"{directory.path}/config", "-o", f"{directory.path}/lxc.log", "-l", "ERROR"]
        if spec.login is not None:
            # Without a root file system, lxc-execute stops the propagation of all mounts in the namespace that it
            # starts in. That must not be the host's.
            command = [str(self._files.launcher), "apart", *command]
        if spec.session is not None and spec.session.stdout and self._files.launcher is not None:
            join = f"{self._supervisors}/cgroup.procs" if self._supervisors is not None else ""
            command = [*launcher.writer_prefix(self._files.launcher, spec.session, join), *command]
        if spec.name.startswith(PREFIX):
            command = [str(self._files.launcher), "listen", SOCKET, *command]
        return command + config.arguments(with_groups_launcher(spec)), {
            "PATH": str(self._files.empty),
            **self._joiner.variables(spec),
        }

    def _supervise(self, spec: ContainerSpec, directory: ContainerDirectory) -> supervisor.SpawnedSupervisor:
        if not self._warm.runner_pid_of(spec.name):
            return super()._supervise(spec, directory)
        return supervisor.spawn([*self._program, "--guest", str(directory.path)], directory, {})

    def _verify(self, spec: ContainerSpec) -> str | None:
        """Verify that LXC placed the container in every cgroup that has limits and applied its rlimits.

        If the supervisor created the groups, it has already verified the limits, and join.c starts nothing that has not
        joined them.
        """
        expected = rlimits(spec, self._host.open_files_max)
        if problem := None if self._joiner.creates_groups(spec) else self._find_unenforced_limit(spec):
            return problem
        if expected in self._verified_rlimits:
            return None
        pids = self._cgroups.payload_processes(spec.name)
        if spec.session is not None:  # the command may already have applied the limits of the submitting shell
            pids = {pid for pid in pids if not _is_command(pid)}
        problem = next(filter(None, (find_rlimit_mismatch(expected, pid) for pid in pids)), None)
        if pids and not problem and len(self._verified_rlimits) < VERIFIED_RLIMITS_MAX:
            self._verified_rlimits.add(expected)
        return problem

    def _find_unenforced_limit(self, spec: ContainerSpec) -> str | None:
        limits = group_limits(spec)
        if controller := self._cgroups.find_missing_controller(spec.name, limits, CONTAINER_GROUP):
            return f"LXC did not place it in the {controller} cgroup, so its limit would not be enforced"
        return self._cgroups.find_mismatch(spec.name, limits)

    def _change(self, old: ContainerSpec, new: ContainerSpec) -> None:
        before, after, container = group_limits(old), group_limits(new), self._warm.container_of(old.name)
        self._warm.retire(old.name)
        try:
            self._cgroups.update(container, before, after)
        except CgroupError as error:
            raise UpdateError(old.name, str(error)) from error
        try:
            if new.limits.rlimits != old.limits.rlimits:  # otherwise processes keep the limits that they have set
                self._change_rlimits(new)
            self._change_score(old, new)
        except (OSError, ValueError) as error:
            self._change_rlimits(old)
            self._cgroups.update(container, after, before)
            raise UpdateError(old.name, f"cannot set rlimits: {error}") from error

    def _change_rlimits(self, spec: ContainerSpec) -> None:
        """Set the rlimits of all processes.

        Repeat until none differs, because new processes can inherit the old limits.
        """
        expected = rlimits(spec, self._host.open_files_max)
        for _ in range(RLIMIT_ROUNDS_MAX):
            pids = self._cgroups.payload_processes(self._warm.container_of(spec.name))
            outdated = [pid for pid in pids if find_rlimit_mismatch(expected, pid)]
            if not outdated:
                return
            set_rlimits(expected, outdated)

    def _change_score(self, old: ContainerSpec, new: ContainerSpec) -> None:
        """Change the OOM score of all processes, and in the configuration, which LXC applies to processes that
        attach.
        """
        if old.oom_score == new.oom_score:
            return
        container = self._warm.container_of(old.name)
        directory = self._existing_directory(container)
        text = (directory.path / "config").read_text()
        directory.write("config", text.replace(config.oom_score_line(old), config.oom_score_line(new)).encode())
        for _ in range(RLIMIT_ROUNDS_MAX):
            if not update_oom_scores(self._cgroups.payload_processes(container), old.oom_score, new.oom_score):
                return

    def _explain(self, directory: ContainerDirectory, exit_: Exit) -> Exit:
        if exit_.exit_code == exec_failure.NOT_EXECUTED:
            return exec_failure.explain_exec_failure(directory.spec(), exit_)
        if exit_.started_unix_s is not None or exit_.error is None:
            return exit_
        spec = directory.spec()
        reason = exec_failure.start_error(directory.path / "lxc.log", spec.sysctls if spec is not None else ())
        return replace(exit_, error=f"{exit_.error}: {reason}") if reason else exit_

    def _sample(self, name: str) -> Usage:
        usage = Usage(*self._cgroups.usage(self._warm.container_of(name)))
        if not usage.pids:
            raise ProcessLookupError(name)
        if self._warm.runner_pid_of(name):
            return replace(usage, cpu_ns=max(0, usage.cpu_ns - self._existing_directory(name).previous_cpu_ns()))
        return usage

    async def disk_usage(self, *, files: bool = False) -> Mapping[str, int]:
        amounts = await super().disk_usage(files=files)
        return {name: amount + amounts.get(self._warm.occupied_container(name), 0) for name, amount in amounts.items()}

    def _demand(self, name: str) -> Demand:
        return read_demand(self._cgroups, self._warm.container_of(name))

    def pressure(self) -> Pressure | None:
        unified = self._cgroups.layout.unified
        return read_pressure(unified.mount / self._cgroups.root, ".pressure") if unified is not None else None

    async def freeze(self, name: str) -> None:
        await self._set_frozen(name, True)

    async def thaw(self, name: str) -> None:
        await self._set_frozen(name, False)

    async def _set_frozen(self, name: str, frozen: bool) -> None:
        """Freeze or thaw a container. A process in a system call freezes as soon as the call can be interrupted."""
        directory, container = self._existing_directory(name), self._warm.container_of(name)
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
            return self._cgroups.is_frozen(self._warm.container_of(name))
        except (OSError, CgroupError):
            return False

    def steps_path(self, name: str) -> Path | None:
        path = f"{self._root}/{name}/{steps.STEPS}"  # saved here on exit from a warm container
        if not os.path.exists(path):
            path = self._steps_of(self._warm.occupied_container(name) or name)
        try:
            return Path(path) if os.lstat(path).st_size else None
        except OSError:
            return None

    def _steps_of(self, container: str) -> str:
        return f"{self._root}/{container}/fs/delta{launcher.JOB_DIRECTORY}/{steps.STEPS}"

    def image_roots(self, name: str) -> tuple[Path, ...]:
        spec = self._existing_directory(name).spec()
        if spec is None:
            raise EnterError(name, "it is not running")
        return _image_roots(spec)

    def attach_command(self, name: str, *, tty: bool = False) -> AttachCommand:
        return self._attach_command(name, None, tty=tty)

    def attach_command_as(self, name: str, user: AttachUser, *, tty: bool = False) -> AttachCommand:
        return self._attach_command(name, user, tty=tty)

    def adopt_process(self, name: str, pid: int) -> int | None:
        directory, spec, first = self._open_for_entry(name)
        if not pid:  # writing 0 would move the agent
            raise EnterError(name, "the process is outside the agent's PID namespace")
        for group in self._cgroups.directories(directory.name):
            (group / PAYLOAD / CONTAINER_GROUP / "cgroup.procs").write_text(str(pid))
        return None if spec.login is None else open_pidfd(first)

    def _open_for_entry(self, name: str) -> tuple[ContainerDirectory, ContainerSpec, int]:
        """Return the directory of the container that runs a task, the task's spec and the container's first process."""
        container = self._warm.container_of(name)
        directory, spec = self._existing_directory(container), self._existing_directory(name).spec()
        first = self.first_process(container)
        if spec is None or first is None:
            raise EnterError(name, "it is not running")
        if self.is_frozen(name):
            raise EnterError(name, "it is frozen. Retry after its backup if one is running, or else run `fofoca thaw`")
        self._warm.retire(name)
        prevent_layer_reuse(directory.path)  # a file copy may continue after the container exits
        return directory, spec, first

    def _attach_command(self, name: str, other: AttachUser | None, *, tty: bool) -> AttachCommand:
        directory, spec, first = self._open_for_entry(name)
        container, spec = directory.name, spec if other is None else _as_user(spec, other)
        workdir = spec.workdir if spec.session is None else "/"  # the launcher changes directory as the user
        variables = self._joiner.environment(container, workdir, spec.command_host_ids[0])
        command = [*self._program, "--native"] if _is_native(spec) else [*self._program, "--with"] if variables else []
        command += [*variables, *self._attach, "-n", container]
        command += ["-f", str(directory.path / "config"), "-o", str(directory.path / "lxc.log"), "-l", "ERROR"]
        files = (sys.executable, "-I", "-S", str(COPY_HELPER), str(first), f"{self._cgroups.root}/{container}/")
        if spec.session is not None:
            ids = ":".join(map(str, (spec.session.uid, spec.session.gid, *spec.session.groups)))
            return AttachCommand(
                (*command, "--clear-env", "--", launcher.PROGRAM, "enter", launcher.SESSION_FILE), (*files, ids)
            )
        user = with_groups_launcher(spec).user
        command += ["--clear-env", "-u", str(user[0]), "-g", str(user[1])]
        for key, value in {"PATH": DEFAULT_PATH, **({"TERM": "xterm"} if tty else {}), **dict(spec.env)}.items():
            command += ["-v", f"{key}={value}"]
        return AttachCommand((*command, "--", *groups_prefix(spec)), (*files, "0:0"))

    async def _check_started(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        self._reap_prewarm_processes()
        if self._warm.runner_pid_of(spec.name):
            return
        if spec.host_folders is not None:  # the container has its own references by now
            await trio.to_thread.run_sync(self._filesystems.started, spec.name)
        await super()._check_started(spec, directory)

    def _reap_prewarm_processes(self) -> None:
        """Reap the prewarming processes. They have joined their group by the time that a container has started."""
        self._prewarm_pids = {pid for pid in self._prewarm_pids if not reap(pid)}

    def _forget(self, name: str) -> None:
        super()._forget(name)
        self._reserved.discard(name)

    def _clean(self, name: str) -> None:
        if self._warm.runner_pid_of(name):
            return
        self._cgroups.remove(name)
        self._filesystems.clear(name)
        for end in host_ends(f"{self._cgroups.root}/{name}"):
            remove_interface(end)
        self._shared_networks.leave(name)
        (self._locks / f".{name}").unlink(missing_ok=True)

    def _recover(self) -> list[RecoveredContainer]:
        for pid in find_by_command_prefix(self._attach):
            if not is_child_of(pid, Path(session_holder.__file__).name):
                kill_tree(pid)  # its client was lost with the previous agent
        containers = super()._recover()
        for spec in filter(None, (each.spec for each in containers)):
            self._shared_networks.register(spec)
        leftovers = (
            self._cgroups.names() | self._filesystems.names() | {entry.name[1:] for entry in self._locks.glob(".*")}
        )
        for name in leftovers - {entry.name for entry in self._root.iterdir()}:
            self._clean(name)
        return containers

    def allow_devices(self, rules: Sequence[str]) -> None:
        try:
            self._cgroups.allow_devices(rules)
        except CgroupError as error:
            raise HostError(str(error)) from error

    def forget_rootfs(self, rootfs: Path) -> None:
        self._warm.forget_image(rootfs)
        self._filesystems.forget_image(rootfs)

    async def purge(self) -> None:
        self._warm.clear()
        for directory in all_directories(self._root):
            if (spec := directory.spec()) is not None:
                self._shared_networks.register(spec)
        await super().purge()
        while self._prewarm_pids:
            await trio.sleep(POLL_INTERVAL_S)
            self._reap_prewarm_processes()
        self._filesystems.clear_all()
        for name in self._cgroups.names():
            self._clean(name)
        self._cgroups.remove_root()
        for lock in self._locks.glob(".*"):  # a killed lxc-execute may have recreated its lock
            lock.unlink(missing_ok=True)
        with suppress(OSError):
            os.removedirs(self._locks)
        self._files.remove()


def _is_native(spec: ContainerSpec) -> bool:
    """Return whether 32-bit system calls are blocked for the container.

    They are not if an operator's seccomp filter decides what is allowed, or for a host user, who can also make them on
    the host.
    """
    return spec.privileges.seccomp is None and spec.session is None


def _is_command(pid: int) -> bool:
    """Return whether a process in a container belongs to the command, as opposed to LXC's setup and init process."""
    try:
        return Path(f"/proc/{pid}/comm").read_bytes() != b"lxc-execute\n"
    except OSError:  # it has exited
        return False


def _image_roots(spec: ContainerSpec) -> tuple[Path, ...]:
    """Return a container's images. Raises EnterError if the container has access to the files of a host account."""
    if spec.rootfs is None or spec.session is not None or spec.host_folders is not None:
        raise EnterError(spec.name, NO_OTHER_USER)
    return (spec.rootfs, *spec.bases)


def _as_user(spec: ContainerSpec, user: AttachUser) -> ContainerSpec:
    """Return the spec with another user. Supplementary groups need the launcher, which not all containers have."""
    _image_roots(spec)
    env = (*(each for each in spec.env if each[0] != "HOME"), ("HOME", user.home))
    return replace(spec, user=(user.uid, user.gid), groups=user.groups if groups_prefix(spec) else (), env=env)
