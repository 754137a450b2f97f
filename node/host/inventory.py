"""Measure the host's capacity, usage and resource pressure.

A sample takes about 0.1 ms, so it can run on the event loop. psutil reads the CPU and memory counters. It has no
reader for pressure, so this module parses those files.

Usage here covers the whole host, including other programs. The usage of the node's containers comes from their cgroups
instead. Pressure stall information (PSI) is described in the kernel's Documentation/accounting/psi.rst.
"""

import os
import platform
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec
import psutil

from node.base.affinity import usable_cores
from node.host.agent_limits import AgentLimits, read_agent_limits
from node.host.durable_file import closing_fd
from node.host.errors import HostError
from scheduler.model.gpus import Gpu
from scheduler.model.report import Withdrawal
from scheduler.model.resources import Resources, format_amount


class Inventory(msgspec.Struct, frozen=True):
    """The capacity and platform of a node. Only its devices can change while the agent runs."""

    capacity: Resources
    allocatable: Resources
    labels: tuple[tuple[str, str], ...]
    """The sorted labels kernel, arch, cgroup (v1, v2, hybrid or none) and runtime."""
    withdrawn: tuple[tuple[str, int], ...] = ()
    withdrawals: tuple[Withdrawal, ...] = ()
    """See `Report` for both fields."""
    gpus: tuple[Gpu, ...] = ()


@dataclass(frozen=True, slots=True)
class Pressure:
    """The percentage of the last ten seconds in which at least one task waited for each resource."""

    cpu: float
    memory: float
    io: float


PRESSURE = Path("/proc/pressure")
PRESSURE_FILE_BYTES = 256


def take_inventory(
    configured: Resources,
    reserve: Resources,
    extra: Mapping[str, int],
    runtime: str,
    agent_limits: AgentLimits | None = None,
) -> Inventory:
    """Return the host's inventory. Amounts that are 0 in `configured` are measured, and `extra` is added.

    Raises HostError if the reserve leaves nothing allocatable.
    """
    agent_limits = agent_limits or read_agent_limits()
    capacity = Resources(
        configured.cpu_milli or _apply_limit(len(usable_cores()) * 1000, agent_limits.cpu_milli),
        configured.memory_bytes or _apply_limit(psutil.virtual_memory().total, agent_limits.memory_bytes),
        tuple(sorted((name, amount) for name, amount in extra.items() if amount)),
    )
    allocatable = capacity - reserve
    for name, offered in allocatable.items():
        if offered <= 0:
            raise HostError(
                f"The {name} reserve ({format_amount(name, reserve.get(name))}) leaves nothing of the capacity "
                f"({format_amount(name, capacity.get(name))}). Lower the reserve in [resources]."
            )
    labels = {
        "kernel": platform.release(),
        "arch": platform.machine(),
        "cgroup": agent_limits.layout,
        "runtime": runtime,
    }
    return Inventory(capacity, allocatable, tuple(sorted(labels.items())))


def _apply_limit(measured: int, limit: int | None) -> int:
    return measured if limit is None else min(measured, limit)


class UsageSampler:
    """Samples the host's usage. The first CPU sample covers the time since the sampler was created."""

    def __init__(self) -> None:
        self._busy_s = _busy_s()
        self._at_s = time.monotonic()
        self._cpu_milli = 0

    def sample(self) -> Resources:
        """Return the current usage. CPU is the average since the previous sample."""
        memory = psutil.virtual_memory()
        return Resources(self._sample_cpu_milli(), memory.total - memory.available)

    def _sample_cpu_milli(self) -> int:
        busy_s = _busy_s()
        at_s = time.monotonic()
        # The kernel counts in hundredths of a second, so very short intervals give meaningless results.
        if at_s - self._at_s >= 0.1:
            self._cpu_milli = max(0, round((busy_s - self._busy_s) / (at_s - self._at_s) * 1000))
            self._busy_s = busy_s
            self._at_s = at_s
        return self._cpu_milli


def read_pressure(directory: Path = PRESSURE, suffix: str = "") -> Pressure | None:
    """Return the resource pressure of the host or of a cgroup, or None if the kernel does not report it."""
    try:
        return Pressure(*(_some_avg10(f"{directory}/{name}{suffix}") for name in ("cpu", "memory", "io")))
    except OSError:
        return None  # PSI is disabled or not built in


def swap_bytes() -> int:
    """Return the host's total swap space."""
    return int(psutil.swap_memory().total)


def available_bytes() -> int:
    """Return the host's available memory plus its free swap."""
    return int(psutil.virtual_memory().available + psutil.swap_memory().free)


def _busy_s() -> float:
    """Return the total busy time of the host's CPUs. The kernel includes time spent running guests in `user`."""
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system + times.irq + times.softirq + times.steal)


def _some_avg10(path: str) -> float:
    """Return avg10 of a line like `some avg10=0.12 avg60=0.05 avg300=0.01 total=1234`."""
    with closing_fd(os.open(path, os.O_RDONLY | os.O_CLOEXEC)) as descriptor:
        line = os.read(descriptor, PRESSURE_FILE_BYTES).decode("ascii")
    return float(line.split(maxsplit=2)[1].removeprefix("avg10="))
