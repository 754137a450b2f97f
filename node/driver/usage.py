"""Measure this node's capacity and usage periodically, and post them to the scheduler.

If the node has only a part of its host, `used` covers only this node's containers. Otherwise it covers the whole host.
Both include short tasks and exclude reclaimable caches (see node/host/cgroups/usage.py).
"""

import time
from collections.abc import Callable, Mapping
from math import inf

import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.containers.runtime.meter import Meter
from node.driver.task_sampler import PERIOD_S, TaskSampler
from node.host.inventory import Inventory, Pressure, UsageSampler, available_bytes, read_pressure, swap_bytes
from scheduler.model.events import Event, ResourcesMeasured
from scheduler.model.resources import Resources

INTERVAL_S = 2.0
RATE_INTERVAL_MIN_S = 0.1
DISK_TIMEOUT_S = 10.0
"""How long the disk check may hang before the node stops accepting new work."""

log = logs.get("measuring")


class _CpuRate:
    """Converts readings of a CPU counter into the mean millicores between them."""

    def __init__(self, now_s: float, counter_ns: int) -> None:
        self._read_s = now_s
        self._counter_ns = counter_ns
        self._milli = 0

    def update(self, now_s: float, counter_ns: int) -> int:
        elapsed_s = now_s - self._read_s
        if elapsed_s >= RATE_INTERVAL_MIN_S:
            self._milli = round(max(0, counter_ns - self._counter_ns) / elapsed_s / 1e6)
            self._read_s = now_s
            self._counter_ns = counter_ns
        return self._milli


class UsageMeter:
    """Measures the resources of this node.

    `host` is None if the node has only a part of its host's memory. `has_all_cores` is false if it has only a part of
    the CPU. `check_fault` returns the reason why the node cannot take new work. `period_s` is the time between samples
    that list the tasks. `dynamic_labels` returns the labels that can change while the agent runs. `startup_fault` is
    like `check_fault`, but must not block.
    """

    def __init__(
        self,
        inventory: Inventory,
        labels: Mapping[str, str],
        host: UsageSampler | None,
        containers: Meter,
        check_fault: Callable[[], str] = lambda: "",
        period_s: float = PERIOD_S,
        dynamic_labels: Callable[[], Mapping[str, str]] = dict,
        startup_fault: Callable[[], str] = lambda: "",
        *,
        has_all_cores: bool = True,
    ) -> None:
        self._inventory = inventory
        self._post: Callable[[Event], None] | None = None
        self._labels = {**dict(inventory.labels), **labels}
        self._dynamic_labels = dynamic_labels
        self._host = host
        self._containers = containers
        self._check_fault = check_fault
        self._fault = check_fault()
        self._check_started_s = inf
        self._startup_fault = startup_fault
        self._has_all_cores = has_all_cores
        now_s = trio.current_time()
        counter_ns = containers.total().cpu_ns
        self._recent_cpu = _CpuRate(now_s, counter_ns)
        self._period_cpu = _CpuRate(now_s, counter_ns)
        self.tasks = TaskSampler(containers.usage, period_s, now_s)
        self.history = self.tasks.history

    def set_inventory(self, inventory: Inventory) -> None:
        """Report this capacity immediately, so that the tasks of a failed GPU are not placed on it again."""
        self._inventory = inventory
        self._report()

    async def run(self, post: Callable[[Event], None]) -> None:
        """Post a `ResourcesMeasured` now and every `INTERVAL_S` until cancelled. A failed measurement is skipped."""
        self._post = post
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_faults)
            while True:
                self._report()
                await aligned_sleep(INTERVAL_S)

    def _report(self) -> None:
        try:
            if self._post is not None:
                self._post(self.sample())
        except OSError as error:
            log.warning("cannot measure this node's resource usage", why=str(error))

    async def _watch_faults(self) -> None:
        """Check for faults periodically. The check runs in a thread, because a hung disk must not block the agent."""
        while True:
            self._check_started_s = trio.current_time()
            self._fault = await trio.to_thread.run_sync(self._check_fault, abandon_on_cancel=True)
            self._check_started_s = inf
            await aligned_sleep(INTERVAL_S)

    def sample(self) -> ResourcesMeasured:
        """Take one measurement. CPU usage is the mean since the previous one."""
        now_s = trio.current_time()
        total = self._containers.total()
        used = Resources(self._recent_cpu.update(now_s, total.cpu_ns), total.memory_bytes)
        free_bytes = max(0, self._inventory.allocatable.memory_bytes - total.memory_bytes)
        if self._host is not None:
            host_used = self._host.sample()
            used = host_used if self._has_all_cores else Resources(used.cpu_milli, host_used.memory_bytes)
            free_bytes = min(free_bytes, available_bytes())
        tasks = self.tasks.sample(now_s)
        tasks_total = None
        if tasks is not None:
            tasks_total = Resources(self._period_cpu.update(now_s, total.cpu_ns), total.memory_bytes)
        return ResourcesMeasured(
            capacity=self._inventory.capacity,
            allocatable=self._inventory.allocatable,
            withdrawn=self._inventory.withdrawn,
            withdrawals=self._inventory.withdrawals,
            gpus=self._inventory.gpus,
            used=used,
            labels=tuple(sorted({**self._labels, **self._dynamic_labels()}.items())),
            fault=self._current_fault(),
            unix_s=time.time(),
            swap_bytes=swap_bytes() if self._host else 0,
            pressure=_percent(read_pressure()),
            tasks=tasks,
            free_memory_bytes=free_bytes,
            tasks_total=tasks_total,
        )

    def _current_fault(self) -> str:
        if trio.current_time() - self._check_started_s > DISK_TIMEOUT_S:
            return "its disk is not responding"
        return self._fault or self._startup_fault()


def _percent(pressure: Pressure | None) -> tuple[int, ...]:
    if pressure is None:
        return ()
    return (round(pressure.cpu), round(pressure.memory), round(pressure.io))
