"""Keeps containers set up, so that similar short tasks run one after the other in the same one.

Inside runs `keep` of launch.c, which executes the commands that it gets and cleans up after each. Commands come from
the worker of a range, or from the supervisor of a single task; either has the container for itself meanwhile.

Owns which tasks may share a container, which container waits for a task, and when it ends. May not know how one is set
up.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field, fields, replace
from math import inf
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from node.base import logs
from node.base.host.process_tree import only_child
from node.containers.runtime import launcher
from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc import mounts
from node.containers.runtime.lxc.paths import PROGRAM, QUEUES
from node.containers.runtime.protocol import RecoveredContainer
from node.containers.runtime.spec import LOG_BYTES_MIN, ContainerSpec, Session

if TYPE_CHECKING:
    from node.containers.runtime.lxc.runtime import LxcRuntime

log = logs.get("runtime")

PREFIX = "kept."
SOCKET = "kept"
"""The socket in a kept container's directory that receives commands."""
RUNNER_TIMEOUT_S = 10.0
POLL_INTERVAL_S = 0.002
SET_UP_S = 0.1
"""An estimate of the set-up time, until the first one has been measured."""
AMORTIZATION_FACTOR = 10
"""Another container is set up for short tasks when they have run for this many times its set-up time. So an array
spends at most a tenth of its time on that."""
IDLE_S = 2.0
CLEANUP_INTERVAL_S = 1.0
HOST_MOUNTS_TTL_S = 300.0
"""How long tasks follow where the host's own files are seen, which are as they were mounted at the set-up."""


@dataclass(slots=True, eq=False)
class ReuseGroup:
    """Tasks that may run in the same containers. `common`: what all of them ask for.

    `used_s`: how long they ran since another container was begun. `short`: whether it is worth waiting for each other,
    as one that has ended shows, or who asks for it says.
    """

    common: object = None
    short: bool = False
    waiting: deque[Waiter] = field(default_factory=deque)
    setups_in_progress: int = 0
    used_s: float = 0.0
    freed_s: float = -inf


@dataclass(slots=True, eq=False)
class WarmContainer:
    """A kept container. `used_by`: the task in it now; `since_s`: when that began, or when the last one left.

    `last`: no task may follow. `until_s`: nor after this moment.
    """

    name: str
    spec: ContainerSpec
    group: ReuseGroup = field(default_factory=ReuseGroup)
    keeper: int = 0
    used_by: str = ""
    since_s: float = inf
    last: bool = False
    until_s: float = inf


@dataclass(slots=True, eq=False)
class Waiter:
    """A task that waits: it is told when it has a container, and when it should check again."""

    name: str
    kept: WarmContainer | None = None
    wakeup: trio.Event = field(default_factory=trio.Event)


class WarmContainers:
    """The kept containers of one runtime, `maker`, which makes them as any other ones."""

    def __init__(self, runtime: LxcRuntime) -> None:
        self._runtime = runtime
        self._containers: dict[str, WarmContainer] = {}
        self._guests: dict[str, WarmContainer] = {}
        self._groups: list[ReuseGroup] = []
        self._set_up_s = SET_UP_S
        self._cleanup_running = False

    async def enter(self, spec: ContainerSpec, *, short: bool = False) -> bool:
        """Run this task in a kept container, which is made if none becomes free soon; False if it needs one of its own.

        `short`: it is a worker, whose tasks are taken for short. Raises ContainerError, OSError.
        """
        group = self._group_for(_reuse_key(spec))
        group.short |= short or spec.session is None
        container = (
            self._find_free(group) or await self._wait_for_free(spec.name, group) or await self._create(spec, group)
        )
        if container is None:
            return False
        container.used_by, container.since_s = spec.name, trio.current_time()
        self._guests[spec.name] = container
        return True

    def _group_for(self, common: object) -> ReuseGroup:
        for group in self._groups:
            if group.common == common:
                return group
        used = {container.group for container in self._containers.values()}
        self._groups = [each for each in self._groups if each.waiting or each.setups_in_progress or each in used]
        self._groups.append(group := ReuseGroup(common))
        return group

    def _find_free(self, group: ReuseGroup) -> WarmContainer | None:
        free = (each for each in self._containers.values() if each.group is group and not each.used_by)
        return next(filter(self._is_reusable, free), None)

    def _is_reusable(self, container: WarmContainer) -> bool:
        container.last = (
            container.last or trio.current_time() > container.until_s or not self._runtime.is_reusable(container.name)
        )
        return not container.last

    async def _wait_for_free(self, name: str, group: ReuseGroup) -> WarmContainer | None:
        """Wait for a container that is in use; None: it is time to set up another one."""
        waiter, started_s = Waiter(name), trio.current_time()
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
        """Whether waiting tasks should get another container.

        They should if nobody knows that they are short, or none became free within the time of a set-up. Otherwise
        another container is set up only when that pays. No more are set up at once than exist already, because they
        would delay each other.
        """
        if not group.short:
            return True
        existing = sum(each.group is group and not each.last for each in self._containers.values())
        if group.setups_in_progress >= max(existing, 1):
            return False
        starved_s = min(waited_s, trio.current_time() - group.freed_s)
        return not existing or starved_s >= self._set_up_s or group.used_s >= AMORTIZATION_FACTOR * self._set_up_s

    async def _create(self, spec: ContainerSpec, group: ReuseGroup) -> WarmContainer | None:
        group.setups_in_progress, group.used_s = group.setups_in_progress + 1, 0.0
        try:
            if not await trio.to_thread.run_sync(can_share, spec):
                return None
            started_s = trio.current_time()
            container = await self._set_up(spec, group)
            self._set_up_s = trio.current_time() - started_s
            self._containers[container.name] = container
            if group.freed_s == -inf:
                group.freed_s = trio.current_time()  # the first task shows how long such tasks take
            return container
        finally:
            group.setups_in_progress -= 1
            _wake_waiters(group)

    async def _set_up(self, spec: ContainerSpec, group: ReuseGroup) -> WarmContainer:
        argv, pids_max = (PROGRAM, "keep", *_cleanup_arguments(spec)), spec.pids_max and spec.pids_max + 1
        # NOBODYS clears `reuse`, on which the default for /tmp depends.
        neutral = {**NEUTRAL_TASK_FIELDS, "session": _user_session(spec.session), "tmpfs_bytes": mounts.tmp_bytes(spec)}
        warm_spec = replace(spec, name=f"{PREFIX}{spec.name}", argv=argv, pids_max=pids_max, **neutral)
        until_s = inf if spec.host_folders is None else trio.current_time() + HOST_MOUNTS_TTL_S
        container = WarmContainer(warm_spec.name, warm_spec, group, used_by=spec.name, until_s=until_s)
        try:
            await self._runtime.reserve(warm_spec)
            await self._runtime.prepare(warm_spec)
            await self._runtime.start(warm_spec)
            container.keeper = await self._find_runner_pid(warm_spec.name)
        except BaseException:
            with trio.CancelScope(shield=True):
                await self._runtime.remove(warm_spec.name)
            raise
        return container

    async def _find_runner_pid(self, name: str) -> int:
        """Return the pid of `keep`, which LXC's init starts in a moment. Raises StartError."""
        with trio.move_on_after(RUNNER_TIMEOUT_S):
            while True:
                runner_pid = only_child(self._runtime.first_process(name))
                if runner_pid is not None:
                    return runner_pid
                await trio.sleep(POLL_INTERVAL_S)
        raise StartError(name, "its command runner did not start")

    def record_run(self, name: str, ran_s: float, next_poll_s: float = 0.0) -> None:
        """A task has ended after so long; of a worker's next ones nothing is known before `next_look_s`.

        Only what tasks themselves take could be done side by side: the agent's work for them is one after the other in
        any case.
        """
        group = self._guests[name].group
        group.used_s, group.freed_s, group.short = group.used_s + ran_s, trio.current_time() + next_poll_s, True

    def hand_over(self, worker: str, name: str) -> None:
        """A worker's task lasts, and has the container under its own name."""
        self._guests[name] = self._guests.pop(worker)
        self._guests[name].used_by = name

    def leave(self, name: str, ran_s: float = 0.0) -> None:
        """It has ended after so long, and nothing of it runs: the next one may come."""
        container = self._guests.get(name)
        if container is None or container.used_by != name:
            return
        self.record_run(name, ran_s)
        self._free(container)
        if not self._cleanup_running:
            self._cleanup_running = True
            trio.lowlevel.spawn_system_task(self._remove_idle)

    def _free(self, container: WarmContainer) -> None:
        container.used_by, container.since_s = "", trio.current_time()
        if not container.group.waiting:
            return
        if not self._is_reusable(container):
            _wake_waiters(container.group)
            return
        next_ = container.group.waiting.popleft()
        container.used_by, next_.kept = next_.name, container
        next_.wakeup.set()

    def forget(self, name: str) -> None:
        self.leave(name)
        self._guests.pop(name, None)

    def runner_pid_of(self, name: str) -> int:
        """Return the process that executes the container's command; 0 if it has a container of its own."""
        return self._guests[name].keeper if name in self._guests else 0

    def occupied_container(self, name: str) -> str:
        """Return the name of the kept container that a task is in now; "" if it is in none."""
        container = self._guests.get(name)
        return container.name if container is not None and container.used_by == name else ""

    def container_of(self, name: str) -> str:
        return self._guests[name].name if name in self._guests else name

    def retire(self, name: str) -> None:
        """Let no other task follow in a container that no longer is as it was set up."""
        if name in self._guests:
            self._guests[name].last = True

    def forget_image(self, rootfs: Path) -> None:
        """Start no more tasks in containers of an image that is about to be removed."""
        for container in list(self._containers.values()):  # it comes from another thread
            container.last = container.last or rootfs in (container.spec.rootfs, *container.spec.bases)

    def clear(self) -> None:
        self._containers.clear()

    async def recover(self, recovered: Iterable[RecoveredContainer]) -> list[RecoveredContainer]:
        """Return all containers that are not kept, after a restart. Kept ones go on only while a task uses them."""
        others = [each for each in recovered if not each.name.startswith(PREFIX)]
        guests = {each.spec.within: each.name for each in others if each.running and each.spec is not None}
        for each in recovered:
            if not each.name.startswith(PREFIX):
                continue
            if each.name in guests and each.spec is not None:
                guest = guests[each.name]
                self._containers[each.name] = self._guests[guest] = WarmContainer(
                    each.name, each.spec, keeper=1, used_by=guest, last=True
                )
            else:
                await self._runtime.remove(each.name)
        return others

    def _retire_littered(self) -> None:
        """Of what tasks write over the image nothing goes before the container does. In a thread."""
        for container in list(self._containers.values()):
            container.last = container.last or self._runtime.is_littered(container.name)

    async def _remove_idle(self) -> None:
        while self._containers:
            await trio.sleep(CLEANUP_INTERVAL_S)
            await trio.to_thread.run_sync(self._retire_littered)
            since_s = trio.current_time() - max(IDLE_S, AMORTIZATION_FACTOR * self._set_up_s)
            idle = [
                name
                for name, each in self._containers.items()
                if not each.used_by and (each.last or each.since_s < since_s)
            ]
            for name in idle:
                del self._containers[name]  # before the first wait, so that no task enters one that goes
            for name in idle:
                try:
                    await self._runtime.remove(name)
                except Exception as error:  # its directory stays, and the next start of the agent clears it away
                    log.exception("cannot remove a warm container", container=name, why=str(error))
        self._cleanup_running = False


def can_share(spec: ContainerSpec) -> bool:
    """Whether a task may run where others ran: its set-up is not special, and all that it leaves can be removed.

    A user of the host who sees the host's own files can leave nothing but temporary ones there.
    """
    special = (spec.network, spec.files.scratch, spec.files.secrets)
    if any(each is not None for each in special) or spec.files.configs:
        return False
    plan = mounts.plan(spec)
    directories = dict(plan.in_memory)
    if plan.over_image or any(map(plan.within, directories)):
        return False
    if spec.session is not None:
        return spec.host_folders is not None and spec.host_folders.system and spec.host_network
    return mounts.TEMPORARY in directories and not (spec.host_folders or spec.host_network or spec.script)


def _cleanup_arguments(spec: ContainerSpec) -> tuple[str, ...]:
    """Return what `keep` has to know to clear up after each task."""
    directories = [QUEUES, *(target for target, _ in mounts.plan(spec).in_memory)]
    if spec.session is None:
        return "0", "", *directories
    return str(spec.session.uid), launcher.SESSION_FILE, mounts.TEMPORARY, *directories


def _user_session(session: Session | None) -> Session | None:
    """Return what all tasks of a user have in common."""
    return session and Session(session.uid, session.gid, session.groups)


def _wake_waiters(group: ReuseGroup) -> None:
    """Have waiting tasks check whether it is time to set up another container."""
    for each in group.waiting:
        each.wakeup.set()


NEUTRAL_TASK_FIELDS: dict[str, Any] = {
    "env": (),
    "labels": (),
    "time_limit_s": None,
    "stop_grace_s": 0.0,
    "stop_signal": "TERM",
    "warn_signal": "",
    "warn_s": 0.0,
    "warn_alone": False,
    "warn_steps": False,
    "log_bytes_max": LOG_BYTES_MIN,
    "reuse": "",
    "first": False,
}
"""Fields of a kept container's spec that belong to a single task, with neutral values."""
PER_TASK_FIELDS = {"name", "argv", "within", "session", *NEUTRAL_TASK_FIELDS} - {"reuse"}
_shared = attrgetter(
    "reuse", *(each.name for each in fields(ContainerSpec) if each.name not in {*PER_TASK_FIELDS, "reuse"})
)


def _reuse_key(spec: ContainerSpec) -> object:
    return _shared(spec), _user_session(spec.session)
