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
from node.containers.runtime.protocol import Recovered
from node.containers.runtime.spec import LOG_BYTES_MIN, ContainerSpec, Session

if TYPE_CHECKING:
    from node.containers.runtime.lxc.runtime import LxcRuntime

log = logs.get("runtime")

PREFIX = "kept."
SOCKET = "kept"
"""The socket in a kept container's directory that receives commands."""
KEEPER_TIMEOUT_S = 10.0
POLL_INTERVAL_S = 0.002
SET_UP_S = 0.1
"""An estimate of the set-up time, until the first one has been measured."""
WORTH = 10
"""Another container is set up for short tasks when they have run for this many times its set-up time. So an array
spends at most a tenth of its time on that."""
IDLE_S = 2.0
LOOK_S = 1.0
HOST_SEEN_S = 300.0
"""How long tasks follow where the host's own files are seen, which are as they were mounted at the set-up."""


@dataclass(slots=True, eq=False)
class Line:
    """Tasks that may run in the same containers. `common`: what all of them ask for.

    `used_s`: how long they ran since another container was begun. `short`: whether it is worth waiting for each other,
    as one that has ended shows, or who asks for it says.
    """

    common: object = None
    short: bool = False
    waiting: deque[Waiter] = field(default_factory=deque)
    making: int = 0
    used_s: float = 0.0
    freed_s: float = -inf


@dataclass(slots=True, eq=False)
class Kept:
    """A kept container. `used_by`: the task in it now; `since_s`: when that began, or when the last one left.

    `last`: no task may follow. `until_s`: nor after this moment.
    """

    name: str
    spec: ContainerSpec
    line: Line = field(default_factory=Line)
    keeper: int = 0
    used_by: str = ""
    since_s: float = inf
    last: bool = False
    until_s: float = inf


@dataclass(slots=True, eq=False)
class Waiter:
    """A task that waits: it is told when it has a container, and when it should check again."""

    name: str
    kept: Kept | None = None
    told: trio.Event = field(default_factory=trio.Event)


class KeptContainers:
    """The kept containers of one runtime, `maker`, which makes them as any other ones."""

    def __init__(self, maker: LxcRuntime) -> None:
        self._maker = maker
        self._kept: dict[str, Kept] = {}
        self._guests: dict[str, Kept] = {}
        self._lines: list[Line] = []
        self._set_up_s = SET_UP_S
        self._looking = False

    async def enter(self, spec: ContainerSpec, *, short: bool = False) -> bool:
        """Run this task in a kept container, which is made if none becomes free soon; False if it needs one of its own.

        `short`: it is a worker, whose tasks are taken for short. Raises ContainerError, OSError.
        """
        line = self._line(_common(spec))
        line.short |= short or spec.session is None
        kept = self._find_free(line) or await self._come_free(spec.name, line) or await self._make(spec, line)
        if kept is None:
            return False
        kept.used_by, kept.since_s = spec.name, trio.current_time()
        self._guests[spec.name] = kept
        return True

    def _line(self, common: object) -> Line:
        for line in self._lines:
            if line.common == common:
                return line
        used = {kept.line for kept in self._kept.values()}
        self._lines = [each for each in self._lines if each.waiting or each.making or each in used]
        self._lines.append(line := Line(common))
        return line

    def _find_free(self, line: Line) -> Kept | None:
        free = (each for each in self._kept.values() if each.line is line and not each.used_by)
        return next(filter(self._can_go_on, free), None)

    def _can_go_on(self, kept: Kept) -> bool:
        kept.last = kept.last or trio.current_time() > kept.until_s or not self._maker.runs(kept.name)
        return not kept.last

    async def _come_free(self, name: str, line: Line) -> Kept | None:
        """Wait for a container that is in use; None: it is time to set up another one."""
        waiter, began_s = Waiter(name), trio.current_time()
        line.waiting.append(waiter)
        try:
            while waiter.kept is None and not self._is_short_of(line, trio.current_time() - began_s):
                with trio.move_on_after(self._set_up_s):
                    await waiter.told.wait()
                if waiter.kept is None:
                    waiter.told = trio.Event()
        except BaseException:
            if waiter.kept is not None:
                self._free(waiter.kept)
            raise
        finally:
            if waiter.kept is None:
                line.waiting.remove(waiter)
        return waiter.kept

    def _is_short_of(self, line: Line, waited_s: float) -> bool:
        """Whether waiting tasks should get another container.

        They should if nobody knows that they are short, or none became free within the time of a set-up. Otherwise
        another container is set up only when that pays. No more are set up at once than exist already, because they
        would delay each other.
        """
        if not line.short:
            return True
        there = sum(each.line is line and not each.last for each in self._kept.values())
        if line.making >= max(there, 1):
            return False
        none_for_s = min(waited_s, trio.current_time() - line.freed_s)
        return not there or none_for_s >= self._set_up_s or line.used_s >= WORTH * self._set_up_s

    async def _make(self, spec: ContainerSpec, line: Line) -> Kept | None:
        line.making, line.used_s = line.making + 1, 0.0
        try:
            if not await trio.to_thread.run_sync(may_share, spec):
                return None
            began_s = trio.current_time()
            kept = await self._set_up(spec, line)
            self._set_up_s = trio.current_time() - began_s
            self._kept[kept.name] = kept
            if line.freed_s == -inf:
                line.freed_s = trio.current_time()  # the first task shows how long such tasks take
            return kept
        finally:
            line.making -= 1
            _have_look(line)

    async def _set_up(self, spec: ContainerSpec, line: Line) -> Kept:
        argv, pids_max = (PROGRAM, "keep", *_left_by(spec)), spec.pids_max and spec.pids_max + 1
        # NOBODYS clears `reuse`, on which the default for /tmp depends.
        nobodys = {**NOBODYS, "session": _whose(spec.session), "tmpfs_bytes": mounts.tmp_bytes(spec)}
        made = replace(spec, name=f"{PREFIX}{spec.name}", argv=argv, pids_max=pids_max, **nobodys)
        until_s = inf if spec.host_folders is None else trio.current_time() + HOST_SEEN_S
        kept = Kept(made.name, made, line, used_by=spec.name, until_s=until_s)
        try:
            await self._maker.reserve(made)
            await self._maker.prepare(made)
            await self._maker.start(made)
            kept.keeper = await self._find_keeper(made.name)
        except BaseException:
            with trio.CancelScope(shield=True):
                await self._maker.remove(made.name)
            raise
        return kept

    async def _find_keeper(self, name: str) -> int:
        """Return the pid of `keep`, which LXC's init starts in a moment. Raises StartError."""
        with trio.move_on_after(KEEPER_TIMEOUT_S):
            while True:
                keeper = only_child(self._maker.first_process(name))
                if keeper is not None:
                    return keeper
                await trio.sleep(POLL_INTERVAL_S)
        raise StartError(name, "its command runner did not start")

    def ran(self, name: str, ran_s: float, next_look_s: float = 0.0) -> None:
        """A task has ended after so long; of a worker's next ones nothing is known before `next_look_s`.

        Only what tasks themselves take could be done side by side: the agent's work for them is one after the other in
        any case.
        """
        line = self._guests[name].line
        line.used_s, line.freed_s, line.short = line.used_s + ran_s, trio.current_time() + next_look_s, True

    def hand_over(self, worker: str, name: str) -> None:
        """A worker's task lasts, and has the container under its own name."""
        self._guests[name] = self._guests.pop(worker)
        self._guests[name].used_by = name

    def leave(self, name: str, ran_s: float = 0.0) -> None:
        """It has ended after so long, and nothing of it runs: the next one may come."""
        kept = self._guests.get(name)
        if kept is None or kept.used_by != name:
            return
        self.ran(name, ran_s)
        self._free(kept)
        if not self._looking:
            self._looking = True
            trio.lowlevel.spawn_system_task(self._end_idle)

    def _free(self, kept: Kept) -> None:
        kept.used_by, kept.since_s = "", trio.current_time()
        if not kept.line.waiting:
            return
        if not self._can_go_on(kept):
            _have_look(kept.line)
            return
        next_ = kept.line.waiting.popleft()
        kept.used_by, next_.kept = next_.name, kept
        next_.told.set()

    def forget(self, name: str) -> None:
        self.leave(name)
        self._guests.pop(name, None)

    def keeper_of(self, name: str) -> int:
        """Return the process that executes the container's command; 0 if it has a container of its own."""
        return self._guests[name].keeper if name in self._guests else 0

    def used_by(self, name: str) -> str:
        """Return the name of the kept container that a task is in now; "" if it is in none."""
        kept = self._guests.get(name)
        return kept.name if kept is not None and kept.used_by == name else ""

    def container_of(self, name: str) -> str:
        return self._guests[name].name if name in self._guests else name

    def changed(self, name: str) -> None:
        """Let no other task follow in a container that no longer is as it was set up."""
        if name in self._guests:
            self._guests[name].last = True

    def forget_image(self, rootfs: Path) -> None:
        """Start no more tasks in containers of an image that is about to be removed."""
        for kept in list(self._kept.values()):  # it comes from another thread
            kept.last = kept.last or rootfs in (kept.spec.rootfs, *kept.spec.bases)

    def clear(self) -> None:
        self._kept.clear()

    async def recover(self, recovered: Iterable[Recovered]) -> list[Recovered]:
        """Return all containers that are not kept, after a restart. Kept ones go on only while a task uses them."""
        others = [each for each in recovered if not each.name.startswith(PREFIX)]
        guests = {each.spec.within: each.name for each in others if each.running and each.spec is not None}
        for each in recovered:
            if not each.name.startswith(PREFIX):
                continue
            if each.name in guests and each.spec is not None:
                guest = guests[each.name]
                self._kept[each.name] = self._guests[guest] = Kept(
                    each.name, each.spec, keeper=1, used_by=guest, last=True
                )
            else:
                await self._maker.remove(each.name)
        return others

    def _end_littered(self) -> None:
        """Of what tasks write over the image nothing goes before the container does. In a thread."""
        for kept in list(self._kept.values()):
            kept.last = kept.last or self._maker.is_littered(kept.name)

    async def _end_idle(self) -> None:
        while self._kept:
            await trio.sleep(LOOK_S)
            await trio.to_thread.run_sync(self._end_littered)
            since_s = trio.current_time() - max(IDLE_S, WORTH * self._set_up_s)
            idle = [
                name for name, each in self._kept.items() if not each.used_by and (each.last or each.since_s < since_s)
            ]
            for name in idle:
                del self._kept[name]  # before the first wait, so that no task enters one that goes
            for name in idle:
                try:
                    await self._maker.remove(name)
                except Exception as error:  # its directory stays, and the next start of the agent clears it away
                    log.exception("cannot remove a warm container", container=name, why=str(error))
        self._looking = False


def may_share(spec: ContainerSpec) -> bool:
    """Whether a task may run where others ran: its set-up is not special, and all that it leaves can be removed.

    A user of the host who sees the host's own files can leave nothing but temporary ones there.
    """
    own = (spec.network, spec.files.scratch, spec.files.secrets)
    if any(each is not None for each in own) or spec.files.configs:
        return False
    plan = mounts.plan(spec)
    folders = dict(plan.in_memory)
    if plan.over_image or any(map(plan.within, folders)):
        return False
    if spec.session is not None:
        return spec.host_folders is not None and spec.host_folders.system and spec.host_network
    return mounts.TEMPORARY in folders and not (spec.host_folders or spec.host_network or spec.script)


def _left_by(spec: ContainerSpec) -> tuple[str, ...]:
    """Return what `keep` has to know to clear up after each task."""
    folders = [QUEUES, *(target for target, _ in mounts.plan(spec).in_memory)]
    if spec.session is None:
        return "0", "", *folders
    return str(spec.session.uid), launcher.ORDERS, mounts.TEMPORARY, *folders


def _whose(session: Session | None) -> Session | None:
    """Return what all tasks of a user have in common."""
    return session and Session(session.uid, session.gid, session.groups)


def _have_look(line: Line) -> None:
    """Have waiting tasks check whether it is time to set up another container."""
    for each in line.waiting:
        each.told.set()


NOBODYS: dict[str, Any] = {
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
OWN = {"name", "argv", "within", "session", *NOBODYS} - {"reuse"}
_shared = attrgetter("reuse", *(each.name for each in fields(ContainerSpec) if each.name not in {*OWN, "reuse"}))


def _common(spec: ContainerSpec) -> object:
    return _shared(spec), _whose(spec.session)
