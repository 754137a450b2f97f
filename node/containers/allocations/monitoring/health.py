"""Run the health checks of this node's containers when they are due, and report changes.

scheduler/executor/task_health.py holds the health logic, and node/containers/allocations/monitoring/probes.py performs
the checks. This module provides the timing. At most CHECKS_AT_ONCE_MAX checks run concurrently on a node, and the wait
for a slot does not count towards a check's time. Frozen containers are not checked.
"""

from collections.abc import Awaitable, Callable

import trio

from node.base import logs
from node.containers.allocations.monitoring.conditions import Conditions
from node.containers.allocations.monitoring.host_ports import foreign_port_failure
from node.containers.allocations.monitoring.probes import probe
from node.containers.allocations.write_leases import is_expired
from node.containers.runtime.runtime import Runtime
from node.containers.runtime.spec import Feature
from scheduler.executor.task_health import TaskHealth
from scheduler.model.condition import HealthState
from scheduler.model.spec.health import Health
from scheduler.model.task import AllocationId
from scheduler.services.instances import WARM_UP_S

CHECKS_AT_ONCE_MAX = 8
FROZEN_POLL_S = 1.0
COMMAND_POLL_S = 0.1
LOOPBACK = "127.0.0.1"
"""The address of containers that share the host's network."""

Probe = Callable[[Runtime, str, str, Health], Awaitable[str]]

log = logs.get("health")


def supported_checks(features: frozenset[Feature], *, addressed: bool) -> str:
    """Return the label that lists the kinds of checks a node supports.

    `addressed` is whether containers have addresses.
    """
    kinds = ["command", "image"] if "enter" in features else []
    if addressed or "network" not in features:
        kinds.append("tcp")
    return ",".join(kinds)


class HealthChecker:
    def __init__(self, runtime: Runtime, conditions: Conditions, run_probe: Probe = probe) -> None:
        self._runtime = runtime
        self._run_probe = run_probe
        self._conditions = conditions
        self._limiter = trio.CapacityLimiter(CHECKS_AT_ONCE_MAX)

    async def watch(
        self, id: AllocationId, health: Health, address: str, host_uid: int | None = None, lease_home: str = ""
    ) -> None:
        """Check a task until cancelled.

        `host_uid` is the account of a task on the host's network.
        `lease_home` is the home node of a task with a write lease.
        """
        task = TaskHealth(health, trio.current_time())
        self._report(id, task)
        while True:
            await trio.sleep_until(task.next_s)
            if self._is_frozen(id, lease_home):
                await trio.sleep(FROZEN_POLL_S)
                task.resume(trio.current_time())
                continue
            async with self._limiter:
                started_s = trio.current_time()
                failure = ""
                if host_uid is not None and health.connects:
                    port = health.tcp if health.http is None else health.http.port
                    failure = await trio.to_thread.run_sync(foreign_port_failure, port, host_uid)
                failure = failure or await self._run_probe(self._runtime, str(id), address, health)
            if self._is_frozen(id, lease_home):  # frozen during the check, so discard the result
                continue
            if task.on_result(started_s, trio.current_time(), failure):
                self._report(id, task)

    def _is_frozen(self, id: AllocationId, lease_home: str) -> bool:
        if lease_home and is_expired(self._runtime.write_leases, lease_home):
            return True
        return self._runtime.freezer.is_frozen(str(id))

    async def watch_start(self, id: AllocationId) -> None:
        """Keep an instance without a health check in the starting state until its command has run for WARM_UP_S."""
        previous_pids: set[int] = set()
        while True:
            pids = self._runtime.access.command_processes(str(id))
            if previous_pids & pids:  # A process has survived the whole pause.
                break
            previous_pids = pids
            await trio.sleep(WARM_UP_S if pids else COMMAND_POLL_S)
        self._conditions.set(id, health=HealthState.NONE)

    def _report(self, id: AllocationId, task: TaskHealth) -> None:
        if task.state is HealthState.UNHEALTHY:
            log.warning("unhealthy", allocation=str(id), why=task.reason)
        else:
            log.info(task.state.value, allocation=str(id))
        self._conditions.set(id, health=task.state, why=task.reason)
