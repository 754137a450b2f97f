"""Measure this node's capacity and usage periodically, and post them to the scheduler.

If the capacity is configured, several nodes may share a machine, so `used` covers only this node's containers.
Otherwise it covers the whole host.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from math import inf

import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.host.inventory import Inventory, Pressure, UsageSampler, read_pressure, swap_bytes
from node.containers.runtime.protocol import Usage
from scheduler.model.events import Event, ResourcesMeasured, TaskUse
from scheduler.model.resources import Resources

INTERVAL_S = 2.0
DISK_TIMEOUT_S = 10.0
"""How long the disk check may hang before the node stops accepting new work."""

log = logs.get("measuring")


class UsageMeter:
    """Measures the resources of this node.

    `containers` returns the usage of each running container. `check_fault` returns the reason why the node cannot take
    new work. `demand` returns a demand sample when one is due. `dynamic_labels` returns the labels that can change
    while the agent runs. `startup_fault` is like `check_fault`, but must not block.
    """

    def __init__(
        self,
        inventory: Inventory,
        labels: Mapping[str, str],
        host: UsageSampler | None,
        containers: Callable[[], Mapping[str, Usage]],
        check_fault: Callable[[], str] = lambda: "",
        demand: Callable[[], tuple[TaskUse, ...] | None] = lambda: None,
        dynamic_labels: Callable[[], Mapping[str, str]] = dict,
        startup_fault: Callable[[], str] = str,
    ) -> None:
        self._inventory = inventory
        self._labels = {**dict(inventory.labels), **labels}
        self._dynamic_labels = dynamic_labels
        self._host = host
        self._containers = containers
        self._check_fault = check_fault
        self._fault = check_fault()
        self._check_started_s = inf
        self._startup_fault = startup_fault
        self._demand = demand
        self._cpu_ns: dict[str, int] = {}
        self._sampled_s = trio.current_time()

    def set_inventory(self, inventory: Inventory) -> None:
        """Report this capacity from the next sample on."""
        self._inventory = inventory

    async def run(self, post: Callable[[Event], None]) -> None:
        """Post a `ResourcesMeasured` now and every `INTERVAL_S` until cancelled. A failed measurement is skipped."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_faults)
            while True:
                try:
                    post(self.sample())
                except OSError as error:
                    log.warning("cannot measure this node's resource usage", why=str(error))
                await aligned_sleep(INTERVAL_S)

    async def _watch_faults(self) -> None:
        """Check for faults periodically. The check runs in a thread, because a hung disk must not block the agent."""
        while True:
            self._check_started_s = trio.current_time()
            self._fault = await trio.to_thread.run_sync(self._check_fault, abandon_on_cancel=True)
            self._check_started_s = inf
            await aligned_sleep(INTERVAL_S)

    def sample(self) -> ResourcesMeasured:
        """Take one measurement. CPU usage is the mean since the previous one."""
        return ResourcesMeasured(
            capacity=self._inventory.capacity,
            allocatable=self._inventory.allocatable,
            used=self._host.sample() if self._host else self._sample_containers(),
            labels=tuple(sorted({**self._labels, **self._dynamic_labels()}.items())),
            fault="its disk is not responding"
            if trio.current_time() - self._check_started_s > DISK_TIMEOUT_S
            else self._fault or self._startup_fault(),
            unix_s=time.time(),
            swap_bytes=swap_bytes() if self._host else 0,
            pressure=_percent(read_pressure()),
            tasks=self._demand(),
        )

    def _sample_containers(self) -> Resources:
        usage = self._containers()
        elapsed_s = max(trio.current_time() - self._sampled_s, 0.001)
        used_ns = sum(max(0, now.cpu_ns - self._cpu_ns.get(name, 0)) for name, now in usage.items())
        self._cpu_ns = {name: now.cpu_ns for name, now in usage.items()}
        self._sampled_s += elapsed_s
        return Resources(round(used_ns / elapsed_s / 1e6), sum(now.memory_bytes for now in usage.values()))


def _percent(pressure: Pressure | None) -> tuple[int, ...]:
    return (round(pressure.cpu), round(pressure.memory), round(pressure.io)) if pressure is not None else ()
