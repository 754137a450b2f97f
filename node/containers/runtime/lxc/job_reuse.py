"""Let one owner's separate batch scripts run one after another in a warm container.

A job gets a warm container only just after a small job of its owner has finished on this node, and never waits for
one. A single job therefore starts in a container of its own, and so do jobs whose work outweighs the setup.

The command runner removes a job's processes, files and IPC objects. This module checks the state that cannot be reset,
and installs the next job's script and limits. If a check fails, the container is retired.

Only the login profile is supported, because its mounts do not depend on the job's directories.
"""

import os
from contextlib import suppress
from dataclasses import replace
from math import inf
from pathlib import Path

import trio

from node.base import logs
from node.containers.runtime import launcher
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.index import WARM_PREFIX
from node.containers.runtime.lxc import host_user
from node.containers.runtime.lxc.login_mounts import RUN, SESSIONS
from node.containers.runtime.lxc.parts import LxcParts
from node.containers.runtime.lxc.paths import CONTAINER_GROUP
from node.containers.runtime.lxc.warm_containers import JOBS_IDLE_S, WarmContainer, pids_with_runner
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec, with_limits
from node.containers.runtime.updates import LimitUpdates
from node.host.cgroups import PAYLOAD
from node.host.cgroups.memory_pool import MemoryPool

log = logs.get("runtime")

CPU_NS_MAX = 1_000_000_000
PEAK_BYTES_MAX = 32 << 20
"""A container is retired above this CPU time or memory peak, because cgroup v2 cannot reset these counters.

The supervisor excludes earlier jobs from the usage that it reports, but a job can also read the counters itself.
"""
CHARGED_BYTES_MAX = 8 << 20
"""The limit on an idle container's memory, including the page cache."""
IDLE_PROCESSES = 2
"""LXC's init and the command runner."""
MOUNT_FIELDS = 6
"""The fields of a line in mountinfo that identify a mount and its flags."""


class JobReuse:
    """Assigns warm containers to the jobs whose spec has a `reuse_owner`."""

    def __init__(self, parts: LxcParts, limits: LimitUpdates, *, is_supported: bool) -> None:
        self._warm = parts.warm
        self._root = parts.index.root
        self._counters = parts.cgroups.counters
        self._limits = limits
        memory = parts.cgroups.layout.hierarchy_for("memory")
        self._pool = MemoryPool(parts.cgroups, memory) if memory else None
        self._is_supported = is_supported
        self._runtime_directory = os.fsencode(f"{self._root.parent.resolve()}/")
        self._owners: dict[str, str] = {}
        """The owner of each eligible job that has not exited."""
        self._finished_s: dict[str, float] = {}
        """The time at which each owner's last job finished, if that job was small."""

    def is_worthwhile(self, spec: ContainerSpec) -> bool:
        """Return whether a job should run in a warm container."""
        finished_s = self._finished_s.get(spec.reuse_owner, -inf)
        return trio.current_time() - finished_s < JOBS_IDLE_S and self._is_eligible(spec)

    def _is_eligible(self, spec: ContainerSpec) -> bool:
        if not (self._is_supported and spec.reuse_owner and spec.script and spec.login and spec.host_network):
            return False
        if spec.name.startswith(WARM_PREFIX):
            return False
        needs_own_container = spec.stdin_open or spec.files.root_bytes or spec.limits.groups.oom_group
        return not needs_own_container and spec.memory_bytes >= PEAK_BYTES_MAX

    def track(self, spec: ContainerSpec) -> None:
        """Register a job before its start, whichever container it gets."""
        if self._is_eligible(spec):
            self._owners[spec.name] = spec.reuse_owner

    def record_exit(self, name: str, exit_: Exit | None) -> None:
        """Record how a job has ended, before it leaves its container. `exit_` is None if it is being removed."""
        owner = self._owners.pop(name, None)
        if owner is None:
            return
        if exit_ is None or exit_.error or exit_.signal or exit_.oom_killed:
            self._warm.retire(name)  # The command runner may not have finished its cleanup.
        elif exit_.cpu_ns < CPU_NS_MAX // 2 and exit_.memory_peak_bytes < PEAK_BYTES_MAX:
            self._finished_s[owner] = trio.current_time()
        else:
            self._finished_s.pop(owner, None)

    async def enter(self, spec: ContainerSpec) -> bool:
        """Assign a warm container to a job, with its script and limits. Return False if it needs its own container."""
        try:
            return await self._enter(spec)
        except (ContainerError, OSError) as error:
            log.warning("a job gets a new container instead of a warm one", container=spec.name, why=str(error))
            self._warm.retire(spec.name)
            self._warm.forget(spec.name)
            return False

    async def _enter(self, spec: ContainerSpec) -> bool:
        host_state = self._host_state()
        container = self._find_unchanged(spec, host_state)
        if container is None:
            container = await self._warm.create(spec)
            if container is None:
                return False
            self._warm.occupy(container, spec.name)
            container.initial_state = host_state, self._container_state(container)
            return True
        self._warm.occupy(container, spec.name)
        if not _has_limits_of(container, spec):
            resized = replace(with_limits(container.spec, spec), pids_max=pids_with_runner(spec))
            await self._limits.update(resized)
            container.spec = resized
        self._counters.reset(f"{container.name}/{PAYLOAD}/{CONTAINER_GROUP}")
        host_user.replace_job_files(self._layer(container), spec)
        return True

    def _find_unchanged(self, spec: ContainerSpec, host_state: object) -> WarmContainer | None:
        """Return a free container that is equivalent to a new one, preferably with the job's limits."""
        free = self._warm.free_containers(spec)
        for container in sorted(free, key=lambda container: not _has_limits_of(container, spec)):
            with suppress(FileNotFoundError, ProcessLookupError):  # It has just exited.
                is_idle = self._warm.is_ready(container) and self._has_little_usage(container)
                if is_idle and container.initial_state == (host_state, self._container_state(container)):
                    return container
            container.last = True
        return None

    def _has_little_usage(self, container: WarmContainer) -> bool:
        group = f"{container.name}/{PAYLOAD}"
        charged_bytes, peak_bytes = self._counters.charged_and_peak_bytes(f"{group}/{CONTAINER_GROUP}")
        return (
            charged_bytes <= CHARGED_BYTES_MAX
            and peak_bytes <= PEAK_BYTES_MAX
            and self._counters.cpu_ns(group) <= CPU_NS_MAX
            and self._counters.pids(group) == IDLE_PROCESSES
            and not (self._pool and self._pool.oom_kills(container.name))
        )

    def _host_state(self) -> object:
        """Return the state of the host that a container copies during its setup."""
        return self._mounts("self"), _run_entries(), os.uname().nodename, host_user.profile_override()

    def _container_state(self, container: WarmContainer) -> object:
        """Return the state that the command runner does not reset. A job can change most of it only through sudo."""
        layer = self._layer(container)
        uid, _ = container.spec.command_ids
        user_directory = f"{layer}{SESSIONS}/{uid}"
        return (
            self._mounts(str(container.runner_pid)),
            os.stat(f"{layer}{RUN}").st_ctime_ns,
            set(os.listdir(f"{layer}{launcher.JOB_DIRECTORY}")) - {os.path.basename(launcher.SESSION_FILE)},
            os.stat(user_directory).st_gid,
            os.listxattr(user_directory),
        )

    def _mounts(self, process: str) -> list[list[bytes]]:
        """Return a process's mounts, except for those that the runtime makes to set up containers."""
        with open(f"/proc/{process}/mountinfo", "rb", buffering=0) as table:
            lines = table.read().splitlines()
        return [line.split(b" ", MOUNT_FIELDS)[:MOUNT_FIELDS] for line in lines if self._runtime_directory not in line]

    def _layer(self, container: WarmContainer) -> Path:
        return self._root.joinpath(container.name, "fs", "delta")


def _run_entries() -> set[str]:
    return set(os.listdir(RUN))


def _has_limits_of(container: WarmContainer, spec: ContainerSpec) -> bool:
    current = container.spec
    return (
        current.memory_bytes == spec.memory_bytes
        and current.cpu_milli == spec.cpu_milli
        and current.cpu_limit_milli == spec.cpu_limit_milli
        and current.pids_max == pids_with_runner(spec)
        and current.oom_score == spec.oom_score
        and current.limits == spec.limits
    )
