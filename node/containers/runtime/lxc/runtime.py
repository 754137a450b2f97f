"""The LXC runtime, which runs each container as a foreground `lxc-execute` process under a supervisor.

This module sequences a container's setup and cleanup, and manages its cgroups. Its files and mounts are prepared by
filesystems.py.

It uses neither lxc-info, lxc-wait nor a C binding. State comes from the supervisor's files, and usage from the cgroup
files.
"""

import os
import resource
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import get_args

import trio

from node.containers.runtime import supervisor
from node.containers.runtime.directives import POLL_INTERVAL_S
from node.containers.runtime.directory import ContainerDirectory, all_directories
from node.containers.runtime.directory_pool import is_untouched
from node.containers.runtime.errors import SpecError, StartError
from node.containers.runtime.lxc import apparmor, config, exec_failure, selinux, template
from node.containers.runtime.lxc import cgroup_joiner as joining
from node.containers.runtime.lxc.access import LxcAccess
from node.containers.runtime.lxc.cgroup_joiner import CgroupJoiner
from node.containers.runtime.lxc.filesystems import ContainerFilesystems
from node.containers.runtime.lxc.freezer import CgroupFreezer
from node.containers.runtime.lxc.job_reuse import JobReuse
from node.containers.runtime.lxc.launch import Launches
from node.containers.runtime.lxc.limits import device_rules, group_limits, make_nodes
from node.containers.runtime.lxc.meter import CgroupMeter
from node.containers.runtime.lxc.output import LxcOutput
from node.containers.runtime.lxc.parts import LxcParts
from node.containers.runtime.lxc.paths import LXC_LOCKS, HostFacts
from node.containers.runtime.lxc.shared_files import SharedFiles
from node.containers.runtime.lxc.shared_network import SharedNetworks
from node.containers.runtime.lxc.supplementary_groups import with_groups_launcher
from node.containers.runtime.lxc.throttling import CgroupThrottler
from node.containers.runtime.lxc.updates import LxcLimits
from node.containers.runtime.lxc.warm_containers import SOCKET, WarmContainers
from node.containers.runtime.lxc.workers import LxcWorkers, guest_files
from node.containers.runtime.protocol import Exit, RecoveredContainer
from node.containers.runtime.runtime import Runtime, run_inline
from node.containers.runtime.spec import ContainerSpec, Feature, name_taken_error
from node.host import bundled_programs
from node.host.cgroups import DEVICES, CgroupError, Cgroups
from node.host.cgroups.memory_pool import MemoryPool
from node.host.errors import HostError
from node.host.mounts import mount_calls
from node.host.mounts.idmap import MountError
from node.host.process_tree import find_init_process, reap
from node.network.bridges import NetworkError, has_interface, remove_interface
from node.network.interface import host_end, host_ends
from scheduler.placement.requirements import FREEZE

STAYS_WARM_S = 0.015
"""A container that starts within this time of another does not need `prewarm_cgroup_move`."""
FEATURES: frozenset[Feature] = frozenset(get_args(Feature))

LXCFS = Path("/var/lib/lxcfs")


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
        self.throttler: CgroupThrottler | None = None
        if memory:
            self.throttler = CgroupThrottler(self._cgroups, MemoryPool(self._cgroups, memory), self._warm)
        self._shared_networks = SharedNetworks(
            cgroup_root, lambda name: find_init_process(self._cgroups.payload_processes(name))
        )
        apparmor_profile, self.apparmor_error = apparmor.ensure()
        self._host = host_facts(self._cgroups, apparmor_profile)
        self._reserved: set[str] = set()
        self._prewarm_pids: set[int] = set()
        self._lightweight: set[str] = set()
        """The containers whose setup or removal is cheaper than a round trip to a thread.

        With many short containers, threads and the event loop would otherwise wait for each other at every small file.
        """
        self._moved_s = 0.0
        self._locks = LXC_LOCKS / str(self._root).lstrip("/")
        """The directory in which LXC keeps a lock file for each container."""
        self._check_cgroup_root_unshared()
        lxc_execute = bundled_programs.find("lxc-execute") or "/usr/bin/lxc-execute"
        self._joiner = CgroupJoiner(joining.build(root / "bin", lxc_execute), self._cgroups)
        parts = LxcParts(
            index=self._index,
            program=self._program,
            cgroups=self._cgroups,
            joiner=self._joiner,
            warm=self._warm,
            files=self._files,
            host=self._host,
        )
        self.launches = Launches(parts, lxc_execute, lambda: self.node_number)
        self.workers = LxcWorkers(self._root, self._program, self._warm, self)
        self.output = LxcOutput(parts)
        self.meter = CgroupMeter(parts)
        self.freezer = CgroupFreezer(parts)
        self.access: LxcAccess = LxcAccess(parts, self.freezer)
        self.limits = LxcLimits(parts, self.features)
        self._job_reuse = JobReuse(parts, self.limits, is_supported="reuse" in self.features)

    def _check_cgroup_root_unshared(self) -> None:
        """Raise CgroupError if another agent has containers in this cgroup root.

        Each agent would treat the other's containers as leftovers and kill them.
        """
        unknown_names = self._cgroups.names() - {entry.name for entry in self._root.iterdir()}
        if not unknown_names:
            return
        for lock in LXC_LOCKS.rglob(".*"):
            name = lock.name.removeprefix(".")
            directory = Path("/", lock.parent.relative_to(LXC_LOCKS))
            if name in unknown_names and (directory / name).exists() and self._cgroups.processes(name):
                raise CgroupError(
                    f"cgroup {self._cgroups.root} contains containers of another agent, whose files are in "
                    f"{directory}. Set runtime.cgroup_root to a different name"
                )

    @property
    def name(self) -> str:
        return "lxc"

    @property
    def features(self) -> frozenset[Feature]:
        missing: set[str] = set()
        if self._files.launcher is None or not mount_calls.has_mount_setattr():
            missing |= {"session", "host_folders"}
        if not self._files.can_set_groups:
            missing |= {"groups", "reuse"}
        if not self._joiner.has_library or not self._cgroups.layout.unified:
            missing.add("systemd")
        if not self._joiner.has_library:
            missing.add("result_file")
        if not self._filesystems.has_idmapped_layers:
            missing.add("root_volume")
        return FEATURES - missing

    @property
    def abilities(self) -> frozenset[str]:
        freeze = {FREEZE} if self._cgroups.can_freeze else set()
        return frozenset(self._cgroups.supported_settings() | {"rlimits"} | freeze)

    async def reserve(self, spec: ContainerSpec) -> None:
        if self._index.directory(spec.name).exists():
            raise name_taken_error(spec.name)
        if spec.reuse or self._job_reuse.is_worthwhile(spec):
            return
        if self._joiner.creates_groups(spec) or self._is_prewarmed():
            return
        prewarm_pid = await trio.to_thread.run_sync(self._reserve, spec)
        self._reserved.add(spec.name)
        self._prewarm_pids.add(prewarm_pid)

    def _is_prewarmed(self) -> bool:
        """Return whether other containers have just joined cgroups, so that this container needs no prewarming."""
        previous_s = self._moved_s
        self._moved_s = time.monotonic()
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
        self._job_reuse.track(spec)
        if await self._enter_warm_container(spec):
            await self._prepare_in_warm_container(spec)
            return
        if self._joiner.creates_groups(spec) and self._filesystems.is_lightweight(spec):
            self._lightweight.add(spec.name)
        await super().prepare(spec)

    async def _enter_warm_container(self, spec: ContainerSpec) -> bool:
        if spec.reuse:
            return await self._warm.enter(spec)
        if spec.name in self._reserved or not self._job_reuse.is_worthwhile(spec):
            return False
        return await self._job_reuse.enter(spec)

    async def start(self, spec: ContainerSpec) -> int:
        if spec.reuse_owner and self._warm.has_expired(spec.name):  # The ledger's commit has stalled.
            self._warm.retire(spec.name)
            self._warm.forget(spec.name)
            await trio.to_thread.run_sync(self._set_up_own_container, spec)
        return await super().start(spec)

    def _set_up_own_container(self, spec: ContainerSpec) -> None:
        """Give a prepared guest a container of its own. Its directory stays, because that holds its lease."""
        directory = self._index.existing(spec.name)
        try:
            directory.write_updated_spec(spec)
            self._set_up(spec, directory)
        except OSError as error:
            raise StartError(spec.name, str(error)) from error

    async def _prepare_in_warm_container(self, spec: ContainerSpec) -> None:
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

    async def wait(self, name: str) -> Exit:
        exit_ = await super().wait(name)
        self._job_reuse.record_exit(name, exit_)
        self._warm.leave(name, exit_.ran_s)
        return exit_

    def _record_lost(self, directory: ContainerDirectory, seen_unix_s: float) -> Exit:
        self._warm.retire(directory.name)  # it was not cleaned up, and may be frozen
        return super()._record_lost(directory, seen_unix_s)

    async def remove(self, name: str) -> None:
        self._job_reuse.record_exit(name, None)
        if name in self._lightweight and not self._needs_little_cleanup(name):
            self._lightweight.discard(name)
        await super().remove(name)
        self._lightweight.discard(name)
        self._warm.forget(name)

    def _needs_little_cleanup(self, name: str) -> bool:
        """Return whether a container has no cgroups or interfaces left and did not write to its layer."""
        if self._cgroups.exists(name):
            return False
        if has_interface(host_end(f"{self._cgroups.root}/{name}")):
            return False
        return is_untouched(self._root / name)

    async def recover(self) -> list[RecoveredContainer]:
        containers = await self._warm.recover(await super().recover())
        if self.throttler is not None:
            running = [container.spec for container in containers if container.running and container.spec is not None]
            await trio.to_thread.run_sync(self.throttler.reset_weights, running)
        return containers

    def is_reusable(self, name: str) -> bool:
        """Return whether a warm container is running, is not about to exit (see supervise_guest.c), and is not full."""
        running = os.path.exists(f"{self._root}/{name}/{SOCKET}") and self._index.existing(name).is_locked()
        return running and self._filesystems.has_free_space(name)

    def is_littered(self, name: str) -> bool:
        return self._filesystems.is_littered(name)

    def _set_up(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        if spec.within:
            for name, content in guest_files(spec).items():
                directory.write_in_place(name, content)
            directory.write_directives(self.launches.directives(spec))
            return
        try:
            if self._joiner.creates_groups(spec):
                self._cgroups.remove(spec.name)
            elif spec.name not in self._reserved:
                self._make_groups(spec)
            paths = self._filesystems.make(spec, joins=self._joiner.applies_to(spec))
            paths = replace(paths, network_of=self._shared_networks.enter(spec))
            make_nodes(spec.name, spec.limits.devices, paths.devices, spec.root_host_ids)
            selinux.label(spec, paths.devices)
        except (MountError, CgroupError, HostError, NetworkError) as error:
            raise StartError(spec.name, str(error)) from error
        with suppress(FileExistsError):  # left by the directory's previous container
            os.mkfifo(paths.ready, 0o600)
        config_text = config.text(with_groups_launcher(spec), paths, self._host)
        directory.write_in_place("config", config_text.encode())
        directory.write_directives(self.launches.directives(spec))

    def template_unsupported_reason(self, spec: ContainerSpec) -> str:
        if self._cgroups.layout.has_v1 and not self._joiner.has_library:
            return "cgroup v1 without the preloaded library"  # only the agent can verify what LXC does there
        if self._cgroups.has_summed_limits(group_limits(spec)):
            return "a soft memory limit on cgroup v2"
        return template.unsupported_reason(spec)

    async def make_template(self, spec: ContainerSpec) -> template.LxcTemplate:
        await self.prepare(spec)
        directory = self._index.directory(spec.name)
        prepared = template.PreparedContainer(
            spec,
            directory.path,
            self._filesystems.staging.directory_of(spec.name),
            self._locks / f".{spec.name}",
            self.launches.directives(spec),
            *self._command(spec, directory),
            has_groups=not self._joiner.creates_groups(spec),
        )
        return template.LxcTemplate(prepared, self._cgroups)

    def _command(self, spec: ContainerSpec, directory: ContainerDirectory) -> tuple[list[str], dict[str, str]]:
        return self.launches.command(spec, directory)

    def _supervise(self, spec: ContainerSpec, directory: ContainerDirectory) -> supervisor.SpawnedSupervisor:
        if not self._warm.runner_pid_of(spec.name):
            return super()._supervise(spec, directory)
        return supervisor.spawn([*self._program, "--guest", str(directory.path)], directory, {})

    def _explain(self, directory: ContainerDirectory, exit_: Exit) -> Exit:
        if exit_.exit_code == exec_failure.NOT_EXECUTED:
            return exec_failure.explain_exec_failure(directory.spec(), exit_)
        if exit_.started_unix_s is not None or exit_.error is None:
            return exit_
        spec = directory.spec()
        sysctls = spec.sysctls if spec is not None else ()
        reason = exec_failure.start_error(directory.path / "lxc.log", sysctls)
        if not reason:
            return exit_
        return replace(exit_, error=f"{exit_.error}: {reason}")

    async def _check_started(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        self._reap_prewarm_processes()
        if self._warm.runner_pid_of(spec.name):
            return
        self._filesystems.images.started(spec.name)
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
        for interface in host_ends(f"{self._cgroups.root}/{name}"):
            remove_interface(interface)
        self._shared_networks.leave(name)
        (self._locks / f".{name}").unlink(missing_ok=True)

    def _recover(self) -> list[RecoveredContainer]:
        self.access.kill_orphans()
        containers = super()._recover()
        for container in containers:
            if container.spec is not None:
                self._shared_networks.register(container.spec)
        leftovers = self._cgroups.names() | self._filesystems.names()
        leftovers |= {lock.name.removeprefix(".") for lock in self._locks.glob(".*")}
        for name in leftovers - {entry.name for entry in self._root.iterdir()}:
            self._clean(name)
        if self._filesystems.has_idmapped_layers:
            self._filesystems.images.release_all()  # Running containers have their own references.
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
            spec = directory.spec()
            if spec is not None:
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


def host_facts(cgroups: Cgroups, apparmor_profile: str | None) -> HostFacts:
    """Detect the features of this host that LXC configurations depend on."""
    devices_v1 = cgroups.layout.hierarchy_for("devices") is not None
    return HostFacts(
        io_v2=cgroups.layout.hierarchy_for("io") is not None,
        devices_v2=() if devices_v1 else DEVICES,
        apparmor_profile=apparmor_profile,
        open_files_max=resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        lxcfs=LXCFS,
    )
