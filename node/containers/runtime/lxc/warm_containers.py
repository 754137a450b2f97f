"""Keep containers warm, so that similar short tasks run one after another in the same container.

A warm container runs launch.c in `keep` mode. This *command runner* executes the commands that it receives and cleans
up after each. Commands come from a range's worker or from a single task's supervisor, called the container's *guest*. A
container has only one guest at a time.

Tasks whose specs differ only in per-task fields form a `ReuseGroup` and can share containers. A task takes a free
container of its group, waits for one, or sets up a new one if waiting is not worthwhile. A container is retired when it
has been changed, is too full, or has been idle for a while. job_reuse.py chooses the containers of separate jobs.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field, fields, replace
from math import inf
from operator import attrgetter
from pathlib import Path
from typing import Any, Protocol

import trio

from node.base import logs
from node.containers.runtime import launcher
from node.containers.runtime.access import ProcessAccess
from node.containers.runtime.errors import StartError
from node.containers.runtime.index import WARM_PREFIX
from node.containers.runtime.lxc import mounts
from node.containers.runtime.lxc.login_mounts import OWN_QUEUES, SESSIONS
from node.containers.runtime.lxc.paths import PROGRAM, QUEUES
from node.containers.runtime.protocol import RecoveredContainer
from node.containers.runtime.spec import LOG_BYTES_MIN, ContainerSpec, Session
from node.host.process_tree import only_child

log = logs.get("runtime")

SOCKET = "kept"
"""The name of the socket in a warm container's directory that receives commands."""
RUNNER_TIMEOUT_S = 10.0
POLL_INTERVAL_S = 0.002
SET_UP_S = 0.1
"""The estimated setup time, used until the first setup has been measured."""
AMORTIZATION_FACTOR = 10
"""Short tasks get another container after they have run for this multiple of the setup time.

An array therefore spends at most a tenth of its time on setup.
"""
IDLE_S = 2.0
JOBS_IDLE_S = 5.0
"""How long a container waits for its owner's next job."""
READY_S = 10.0
"""How long a job's container may be free, and then how long it may wait for the start.

The sum must be below IDLE_TIMEOUT_MS in launch_server.c.
"""
CLEANUP_INTERVAL_S = 1.0
HOST_MOUNTS_TTL_S = 300.0
"""How long a container with host directories accepts new tasks. It sees the host's mounts as they were at its setup."""


@dataclass(slots=True, eq=False)
class ReuseGroup:
    """A group of tasks that can run in the same containers."""

    common: object = None
    """The parts of the spec that all tasks in the group share."""
    short: bool = False
    """Whether the tasks are short enough to wait for each other, as a finished task or the caller indicates."""
    waiting: deque[Waiter] = field(default_factory=deque)
    setups_in_progress: int = 0
    """The number of containers that are being set up."""
    used_s: float = 0.0
    """The tasks' total run time since the last container setup began."""
    freed_s: float = -inf


@dataclass(slots=True, eq=False)
class WarmContainer:
    """A container that is reused for several tasks."""

    name: str
    spec: ContainerSpec
    group: ReuseGroup = field(default_factory=ReuseGroup)
    runner_pid: int = 0
    """The pid of the command runner."""
    used_by: str = ""
    """The name of the current guest, or "" if the container is free."""
    since_s: float = inf
    """The time at which the current guest entered or the last guest left."""
    last: bool = False
    """Whether the container accepts no further tasks."""
    until_s: float = inf
    """The time after which the container accepts no further tasks."""
    initial_state: object = None
    """The state of the host and of the container at the setup, which each separate job must find unchanged."""


@dataclass(slots=True, eq=False)
class Waiter:
    """A task that waits for a container. It is woken when it gets one, or when it should check again."""

    name: str
    kept: WarmContainer | None = None
    wakeup: trio.Event = field(default_factory=trio.Event)


class ContainerOperations(Protocol):
    """The methods of `LxcRuntime` that create, inspect and remove a warm container."""

    async def reserve(self, spec: ContainerSpec) -> None: ...
    async def prepare(self, spec: ContainerSpec) -> None: ...
    async def start(self, spec: ContainerSpec) -> int: ...
    async def remove(self, name: str) -> None: ...
    @property
    def access(self) -> ProcessAccess: ...
    def is_reusable(self, name: str) -> bool: ...
    def is_littered(self, name: str) -> bool: ...


class WarmContainers:
    """The warm containers of one runtime, which creates them like any other container."""

    def __init__(self, runtime: ContainerOperations) -> None:
        self._runtime = runtime
        self._containers: dict[str, WarmContainer] = {}
        self._guests: dict[str, WarmContainer] = {}
        self._groups: list[ReuseGroup] = []
        self._set_up_s = SET_UP_S
        self._cleanup_running = False

    async def enter(self, spec: ContainerSpec, *, short: bool = False) -> bool:
        """Assign a warm container to a task, setting up a new one if none becomes free soon.

        Returns False if the task needs a container of its own. Pass `short` for a worker, whose tasks are assumed to be
        short. Raises ContainerError or OSError.
        """
        if launcher.exceeds_buffers(spec):
            return False
        group = self._group_for(_reuse_key(spec))
        group.short |= short or spec.session is None
        container = self._find_free(group)
        if container is None:
            container = await self._wait_for_free(spec.name, group)
        if container is None:
            container = await self._create(spec, group)
        if container is None:
            return False
        self.occupy(container, spec.name)
        return True

    def occupy(self, container: WarmContainer, name: str) -> None:
        container.used_by = name
        container.since_s = trio.current_time()
        self._guests[name] = container

    def free_containers(self, spec: ContainerSpec) -> list[WarmContainer]:
        """Return the containers of a task's group that are neither occupied nor retired."""
        group = self._group_for(_reuse_key(spec))
        members = (container for container in self._containers.values() if container.group is group)
        return [container for container in members if not container.used_by and not container.last]

    async def create(self, spec: ContainerSpec) -> WarmContainer | None:
        """Set up a container for a task to occupy. Return None if the task cannot share one."""
        return await self._create(spec, self._group_for(_reuse_key(spec)))

    def is_ready(self, container: WarmContainer) -> bool:
        """Return whether a free container can accept a command."""
        return trio.current_time() - container.since_s < READY_S and self._is_reusable(container)

    def has_expired(self, name: str) -> bool:
        """Return whether a guest has waited so long for its start that the command runner may exit."""
        container = self._guests.get(name)
        return container is not None and trio.current_time() - container.since_s > READY_S

    def _group_for(self, common: object) -> ReuseGroup:
        for group in self._groups:
            if group.common == common:
                return group
        used = {container.group for container in self._containers.values()}
        self._groups = [other for other in self._groups if other.waiting or other.setups_in_progress or other in used]
        group = ReuseGroup(common)
        self._groups.append(group)
        return group

    def _find_free(self, group: ReuseGroup) -> WarmContainer | None:
        for container in self._containers.values():
            if container.group is group and not container.used_by and self._is_reusable(container):
                return container
        return None

    def _is_reusable(self, container: WarmContainer) -> bool:
        container.last = (
            container.last or trio.current_time() > container.until_s or not self._runtime.is_reusable(container.name)
        )
        return not container.last

    async def _wait_for_free(self, name: str, group: ReuseGroup) -> WarmContainer | None:
        """Wait for a busy container to become free. Return None if another container should be set up instead."""
        waiter = Waiter(name)
        started_s = trio.current_time()
        group.waiting.append(waiter)
        try:
            while waiter.kept is None and not self._needs_container(group, trio.current_time() - started_s):
                with trio.move_on_after(self._set_up_s):
                    await waiter.wakeup.wait()
                if waiter.kept is None:
                    waiter.wakeup = trio.Event()
        except BaseException:
            if waiter.kept is not None:
                self._free(waiter.kept)
            raise
        finally:
            if waiter.kept is None:
                group.waiting.remove(waiter)
        return waiter.kept

    def _needs_container(self, group: ReuseGroup, waited_s: float) -> bool:
        """Return whether another container should be set up for the waiting tasks.

        It should if the tasks are not known to be short, if no container became free within one setup time, or if the
        tasks have run long enough to amortize the setup. The number of concurrent setups never exceeds the number of
        existing containers, because setups delay each other.
        """
        if not group.short:
            return True
        existing = sum(container.group is group and not container.last for container in self._containers.values())
        if group.setups_in_progress >= max(existing, 1):
            return False
        starved_s = min(waited_s, trio.current_time() - group.freed_s)
        return not existing or starved_s >= self._set_up_s or group.used_s >= AMORTIZATION_FACTOR * self._set_up_s

    async def _create(self, spec: ContainerSpec, group: ReuseGroup) -> WarmContainer | None:
        group.setups_in_progress += 1
        group.used_s = 0.0
        try:
            if not await trio.to_thread.run_sync(can_share, spec):
                return None
            started_s = trio.current_time()
            container = await self._set_up(spec, group)
            self._set_up_s = trio.current_time() - started_s
            self._containers[container.name] = container
            if group.freed_s == -inf:
                group.freed_s = trio.current_time()  # give the first task time to show its duration
            return container
        finally:
            group.setups_in_progress -= 1
            _wake_waiters(group)

    async def _set_up(self, spec: ContainerSpec, group: ReuseGroup) -> WarmContainer:
        program = PROGRAM if spec.login is None else launcher.PROGRAM
        argv = (program, "keep", *_cleanup_arguments(spec))
        pids_max = pids_with_runner(spec)
        # NEUTRAL_TASK_FIELDS clears `reuse`, on which the default for /tmp depends.
        neutral = {**NEUTRAL_TASK_FIELDS, "session": _user_session(spec.session), "tmpfs_bytes": mounts.tmp_bytes(spec)}
        warm_spec = replace(spec, name=f"{WARM_PREFIX}{spec.name}", argv=argv, pids_max=pids_max, **neutral)
        until_s = inf if spec.host_folders is None else trio.current_time() + HOST_MOUNTS_TTL_S
        container = WarmContainer(warm_spec.name, warm_spec, group, used_by=spec.name, until_s=until_s)
        try:
            await self._runtime.reserve(warm_spec)
            await self._runtime.prepare(warm_spec)
            await self._runtime.start(warm_spec)
            container.runner_pid = await self._find_runner_pid(warm_spec.name)
        except BaseException:
            with trio.CancelScope(shield=True):
                await self._runtime.remove(warm_spec.name)
            raise
        return container

    async def _find_runner_pid(self, name: str) -> int:
        """Return the pid of the command runner, waiting until LXC's init has started it.

        Raises StartError on timeout.
        """
        with trio.move_on_after(RUNNER_TIMEOUT_S):
            while True:
                runner_pid = only_child(self._runtime.access.first_process(name))
                if runner_pid is not None:
                    return runner_pid
                await trio.sleep(POLL_INTERVAL_S)
        raise StartError(name, "the process that runs tasks in this reusable container did not start")

    def record_run(self, name: str, ran_s: float, next_poll_s: float = 0.0) -> None:
        """Record that a task finished after `ran_s` seconds. A worker's next report is due in `next_poll_s` seconds.

        Only the tasks' own run time counts, because only that can be parallelized. The agent's work for them is
        sequential in any case.
        """
        group = self._guests[name].group
        group.used_s += ran_s
        group.freed_s = trio.current_time() + next_poll_s
        group.short = True

    def hand_over(self, worker: str, name: str) -> None:
        """Transfer a worker's container to its long-running task `name`."""
        self._guests[name] = self._guests.pop(worker)
        self._guests[name].used_by = name

    def leave(self, name: str, ran_s: float = 0.0) -> None:
        """Release a guest's container for the next task.

        The guest ran for `ran_s` seconds and has no processes left.
        """
        container = self._guests.get(name)
        if container is None or container.used_by != name:
            return
        self.record_run(name, ran_s)
        self._free(container)
        if not self._cleanup_running:
            self._cleanup_running = True
            trio.lowlevel.spawn_system_task(self._remove_idle)

    def _free(self, container: WarmContainer) -> None:
        container.used_by = ""
        container.since_s = trio.current_time()
        if not container.group.waiting:
            return
        if not self._is_reusable(container):
            _wake_waiters(container.group)
            return
        waiter = container.group.waiting.popleft()
        container.used_by = waiter.name
        waiter.kept = container
        waiter.wakeup.set()

    def forget(self, name: str) -> None:
        self.leave(name)
        self._guests.pop(name, None)

    def runner_pid_of(self, name: str) -> int:
        """Return the pid of the command runner for a task, or 0 if the task has its own container."""
        return self._guests[name].runner_pid if name in self._guests else 0

    def occupied_container(self, name: str) -> str:
        """Return the name of the warm container that a task currently occupies, or "" if there is none."""
        container = self._guests.get(name)
        if container is not None and container.used_by == name:
            return container.name
        return ""

    def container_of(self, name: str) -> str:
        """Return the container that runs a task. After the task has left, its warm container may run another job."""
        return self.occupied_container(name) or name

    def retire(self, name: str) -> None:
        """Prevent the reuse of a task's container, because it has changed since its setup."""
        container = self._guests.get(name)
        if container is not None and container.used_by == name:
            container.last = True

    def forget_image(self, rootfs: Path) -> None:
        """Prevent the reuse of the containers of an image that is about to be removed."""
        for container in list(self._containers.values()):  # copy, because this runs in another thread
            container.last = container.last or rootfs in (container.spec.rootfs, *container.spec.bases)

    def clear(self) -> None:
        self._containers.clear()

    async def recover(self, recovered: Iterable[RecoveredContainer]) -> list[RecoveredContainer]:
        """After a restart, return the recovered containers that are not warm containers.

        A warm container survives only until its current guest exits. The others are removed.
        """
        task_containers = [container for container in recovered if not container.name.startswith(WARM_PREFIX)]
        guests = {
            container.spec.within: container.name
            for container in task_containers
            if container.running and container.spec is not None
        }
        for container in recovered:
            if not container.name.startswith(WARM_PREFIX):
                continue
            if container.name in guests and container.spec is not None:
                guest = guests[container.name]
                self._containers[container.name] = self._guests[guest] = WarmContainer(
                    container.name, container.spec, runner_pid=1, used_by=guest, last=True
                )
            else:
                await self._runtime.remove(container.name)
        return task_containers

    def _retire_littered(self, containers: Iterable[WarmContainer]) -> None:
        """Retire containers with too many leftover files, which are deleted only with the container.

        Runs in a thread.
        """
        for container in containers:
            container.last = container.last or self._runtime.is_littered(container.name)

    def _is_unneeded(self, container: WarmContainer) -> bool:
        if container.used_by:
            return False
        if container.spec.reuse_owner:
            idle_max_s = JOBS_IDLE_S
        else:
            idle_max_s = max(IDLE_S, AMORTIZATION_FACTOR * self._set_up_s)
        return container.last or trio.current_time() - container.since_s > idle_max_s

    async def _remove_idle(self) -> None:
        # A separate job can run for days, and `leave` starts this task again.
        while not all(container.used_by and container.spec.reuse_owner for container in self._containers.values()):
            await trio.sleep(CLEANUP_INTERVAL_S)
            # With the login profile, tasks can write only to the directories that the command runner empties.
            sandboxes = [container for container in self._containers.values() if container.spec.login is None]
            if sandboxes:
                await trio.to_thread.run_sync(self._retire_littered, sandboxes)
            idle = [name for name, container in self._containers.items() if self._is_unneeded(container)]
            for name in idle:
                del self._containers[name]  # before any await, so that no task can enter it
            for name in idle:
                try:
                    await self._runtime.remove(name)
                except Exception as error:  # the agent's next start removes its directory
                    log.exception("cannot remove a warm container", container=name, why=str(error))
        self._cleanup_running = False


def pids_with_runner(spec: ContainerSpec) -> int:
    """Return the process limit of a task's warm container, which also holds the command runner."""
    return spec.pids_max + 1 if spec.pids_max else 0


def can_share(spec: ContainerSpec) -> bool:
    """Return whether a task can share a container: it needs no special setup, and its leftovers can be removed.

    A host user on the host's file system can leave only temporary files in the container.
    """
    special = (spec.network, spec.files.scratch, spec.files.secrets)
    if any(setting is not None for setting in special) or spec.files.configs:
        return False
    plan = mounts.plan(spec)
    directories = dict(plan.in_memory)
    if plan.over_image or any(map(plan.within, directories)):
        return False
    if spec.session is not None:
        folders = spec.host_folders
        return folders is not None and folders.system and spec.host_network
    return mounts.TEMPORARY in directories and not (spec.host_folders or spec.host_network or spec.script)


def _cleanup_arguments(spec: ContainerSpec) -> tuple[str, ...]:
    """Return the arguments that the command runner needs to clean up after each task."""
    queues = QUEUES if spec.login is None else OWN_QUEUES
    directories = [queues, *(target for target, _ in mounts.plan(spec).in_memory)]
    if spec.session is None:
        return "0", "", *directories
    if spec.login is not None:
        directories.append(f"{SESSIONS}/{spec.session.uid}")
    return str(spec.session.uid), launcher.SESSION_FILE, mounts.TEMPORARY, *directories


def _user_session(session: Session | None) -> Session | None:
    """Return the part of a session that all tasks of a user share."""
    if session is None:
        return None
    return Session(session.uid, session.gid, session.groups)


def _wake_waiters(group: ReuseGroup) -> None:
    """Wake the waiting tasks, so that they check whether to set up another container."""
    for waiter in group.waiting:
        waiter.wakeup.set()


NEUTRAL_TASK_FIELDS: dict[str, Any] = {
    "env": (),
    "labels": (),
    "time_limit_s": None,
    "stop_grace_s": 0.0,
    "write_lease": "",
    "stop_signal": "TERM",
    "warn_signal": "",
    "warn_s": 0.0,
    "warn_alone": False,
    "warn_steps": False,
    "log_bytes_max": LOG_BYTES_MIN,
    "output_quota_bytes": 0,
    "output_lock": "",
    "reuse": "",
    "first": False,
}
"""The per-task fields of a spec, with the neutral values that a warm container uses."""
PER_TASK_FIELDS = {"name", "argv", "within", "session", *NEUTRAL_TASK_FIELDS} - {"reuse"}
_shared = attrgetter(
    "reuse", *(field.name for field in fields(ContainerSpec) if field.name not in {*PER_TASK_FIELDS, "reuse"})
)
_SIZE_FIELDS = ("memory_bytes", "cpu_milli", "cpu_limit_milli", "pids_max", "oom_score", "limits")
PER_JOB_FIELDS = {*PER_TASK_FIELDS, *_SIZE_FIELDS, "script", "workdir"}
"""The fields in which the separate jobs of a group can differ. `_reuse_key` restricts `limits` further."""
_shared_by_jobs = attrgetter(*(field.name for field in fields(ContainerSpec) if field.name not in PER_JOB_FIELDS))


def _reuse_key(spec: ContainerSpec) -> object:
    if spec.reuse_owner:
        fixed_limits = replace(spec.limits.groups, cores=(), swap_bytes=0), spec.limits.devices, spec.limits.rlimits
        return _shared_by_jobs(spec), _user_session(spec.session), fixed_limits
    return _shared(spec), _user_session(spec.session)
