"""Freeze and thaw containers, either at their owner's request or for preemption.

An owner cannot thaw a preempted container, and preemption does not take over a container that its owner froze. The
gateway freezes sites in the same way as an owner.

This module executes the FreezeContainer and ThawContainer actions of `scheduler/executor/freezing.py`, and posts the
outcome that the kernel reports. Operations on the same container are serialized.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from math import inf

import trio

from node.base import logs
from node.base.errors import CallerError, NotFound, NotPermitted
from node.base.keyed_locks import KeyedLocks
from node.containers.runtime.errors import ContainerError, UnknownContainerError
from node.containers.runtime.runtime import Runtime
from node.host.cgroups import CgroupError
from scheduler.model.actions import FreezeContainer, ThawContainer
from scheduler.model.condition import NODE_PRESSURE, SUSPENDED
from scheduler.model.events import ContainerEvent, ContainerFrozen, ContainerThawed
from scheduler.model.task import Allocation, AllocationId

log = logs.get("freezer")

THAW_RETRY_S = 1.0
_FREEZE_ERRORS = (ContainerError, CgroupError, OSError)


@dataclass(eq=False)
class Freezer:
    """Freezes and thaws the containers of one node.

    `live` returns whether a container is still running. `frozen` is called whenever a container is frozen or thawed.
    `apply_time_limit` sets a container's time limit to that of `time_limit_s`, and returns the reason for a failure.
    """

    runtime: Runtime
    post: Callable[[ContainerEvent], None]
    live: Callable[[AllocationId], bool]
    frozen: Callable[[str, bool], None]
    nursery: trio.Nursery
    apply_time_limit: Callable[[AllocationId], Awaitable[str]]

    def __post_init__(self) -> None:
        self._preempted: dict[AllocationId, int] = {}
        self._suspended_s: dict[AllocationId, float] = {}
        self._locks = KeyedLocks()

    def recover(self, preempted: Mapping[AllocationId, int], suspended_s: Mapping[AllocationId, float]) -> None:
        """Restore which containers are frozen by preemption, and for which jobs. Call this before any other method."""
        self._preempted = dict(preempted)
        self._suspended_s = dict(suspended_s)

    def time_limit_s(self, allocation: Allocation) -> float | None:
        """Return a container's time limit from its start. Only a freeze by its owner counts towards the limit."""
        limit_s = (allocation.spec.time_limit_s or inf) + self._suspended_s.get(allocation.id, 0.0)
        return limit_s if limit_s < inf else None

    async def set_frozen(self, container: str, frozen: bool) -> None:
        """Freeze or thaw a container at its owner's request. Raises NotFound or CallerError."""
        async with self._locks.acquire(container):
            job = self._preempted.get(AllocationId.parse(container))
            if job == SUSPENDED:
                raise NotPermitted(f"An operator has suspended container {container}. Only an operator can resume it.")
            if job is not None:
                if job != NODE_PRESSURE:
                    cause = f"because job {job} preempted it"
                else:
                    cause = "because its node is low on resources"
                raise CallerError(
                    f"Container {container} was frozen {cause}. It resumes automatically when its CPU is free."
                )
            try:
                if frozen:
                    await self.runtime.freezer.freeze(container)
                else:
                    await self.runtime.freezer.thaw(container)
            except UnknownContainerError as error:
                raise NotFound(str(error)) from None
            except ContainerError as error:
                raise CallerError(str(error)) from None
            self.frozen(container, frozen)
        log.info("frozen" if frozen else "thawed", container=container)

    def perform(self, action: FreezeContainer | ThawContainer) -> None:
        if isinstance(action, FreezeContainer):
            self.nursery.start_soon(self._freeze, action)
        else:
            self.nursery.start_soon(self._thaw, action.id, action.suspended_s)

    async def _freeze(self, action: FreezeContainer) -> None:
        name = str(action.id)
        self._preempted = {id: job for id, job in self._preempted.items() if self.live(id)}
        self._suspended_s = {id: suspended_s for id, suspended_s in self._suspended_s.items() if self.live(id)}
        async with self._locks.acquire(name):
            reason = await self._try_freeze(name, action)
            if reason:
                log.warning("cannot freeze a container for preemption", container=name, job=action.job, why=reason)
            else:
                log.info("container frozen for preemption", container=name, job=action.job)
                self.frozen(name, True)
        self.post(ContainerFrozen(action.id, reason))

    async def _try_freeze(self, name: str, action: FreezeContainer) -> str:
        """Freeze a container for preemption. Return the reason if that fails, and otherwise ""."""
        if not action.recovering and self.runtime.freezer.is_frozen(name):
            return "its owner froze it"
        self._preempted[action.id] = action.job
        try:
            await self.runtime.freezer.freeze(name)
        except _FREEZE_ERRORS as error:
            del self._preempted[action.id]
            return str(error)
        await self._extend_time_limit(action.id, inf)
        return ""

    async def _extend_time_limit(self, id: AllocationId, suspended_s: float) -> None:
        self._suspended_s[id] = suspended_s
        if reason := await self.apply_time_limit(id):
            log.warning("cannot change the time limit of a suspended container", container=str(id), why=reason)

    async def _thaw(self, id: AllocationId, suspended_s: float) -> None:
        """Thaw a container, retrying until it succeeds or the container has exited."""
        name = str(id)
        async with self._locks.acquire(name):
            while self.live(id):
                try:
                    await self.runtime.freezer.thaw(name)
                    break
                except _FREEZE_ERRORS as error:
                    log.warning("cannot thaw a container, retrying", container=name, why=str(error))
                    await trio.sleep(THAW_RETRY_S)
            if self._preempted.pop(id, None) is not None:
                await self._extend_time_limit(id, suspended_s)
            self.frozen(name, False)
        log.info("container resumed after preemption", container=name)
        self.post(ContainerThawed(id))
