"""Runs the health checks of this node's containers when they are due, and reports changes.

A thin shell around scheduler/executor/task_health.py: time, the checks themselves
(node/containers/allocations/monitoring/probes.py) and
their bound are here. At most CHECKS_AT_ONCE_MAX run at once on a node; the others wait for a moment, which is not
counted as their own time. Frozen containers are left alone.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from node.base import logs
from node.containers.allocations.monitoring.conditions import Conditions
from node.containers.allocations.monitoring.probes import probe
from node.containers.runtime.runtime import Runtime
from node.containers.runtime.spec import Feature
from scheduler.executor.task_health import TaskHealth
from scheduler.model.condition import HealthState
from scheduler.model.spec.health import Health
from scheduler.model.task import AllocationId
from scheduler.services.instances import STEADY_S

CHECKS_AT_ONCE_MAX = 8
FROZEN_LOOK_S = 1.0
COMMAND_LOOK_S = 0.1
LOOPBACK = "127.0.0.1"
"""Where containers are that share the network of their host."""

Look = Callable[[Runtime, str, str, Health], Awaitable[str]]

log = logs.get("health")


def checks(features: frozenset[Feature], *, addressed: bool) -> str:
    """Return which checks a node can make, as it advertises them. `addressed`: its containers have addresses."""
    kinds = ["command", "image"] if "enter" in features else []
    return ",".join([*kinds, *(["tcp"] if addressed or "network" not in features else [])])


class HealthChecker:
    def __init__(self, runtime: Runtime, conditions: Conditions, look: Look = probe) -> None:
        self._runtime = runtime
        self._look = look
        self._conditions = conditions
        self._at_once = trio.CapacityLimiter(CHECKS_AT_ONCE_MAX)

    async def watch(self, id: AllocationId, health: Health, address: str) -> None:
        task = TaskHealth(health, trio.current_time())
        self._tell(id, task)
        while True:
            await trio.sleep_until(task.next_s)
            if self._runtime.is_frozen(str(id)):
                await trio.sleep(FROZEN_LOOK_S)
                task.resume(trio.current_time())
                continue
            async with self._at_once:
                began_s = trio.current_time()
                failure = await self._look(self._runtime, str(id), address, health)
            if self._runtime.is_frozen(str(id)):  # in the middle of the check, which says nothing then
                continue
            if task.on_result(began_s, trio.current_time(), failure):
                self._tell(id, task)

    async def watch_start(self, id: AllocationId) -> None:
        """Have an instance without a check be starting until its command has been seen to last for a moment."""
        seen: set[int] = set()
        while not seen & (there := self._runtime.command_processes(str(id))):
            seen = there
            await trio.sleep(STEADY_S if there else COMMAND_LOOK_S)
        self._conditions.set(id, health=HealthState.NONE)

    def _tell(self, id: AllocationId, task: TaskHealth) -> None:
        if task.state is HealthState.UNHEALTHY:
            log.warning("unhealthy", allocation=str(id), why=task.why)
        else:
            log.info(task.state.value, allocation=str(id))
        self._conditions.set(id, health=task.state, why=task.why)
