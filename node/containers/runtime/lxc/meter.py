"""Measure LXC containers through their cgroups."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from node.base.host.cgroups import Demand, read_demand
from node.base.host.inventory import Pressure, read_pressure
from node.containers.runtime.lxc.parts import LxcParts
from node.containers.runtime.meter import Meter
from node.containers.runtime.protocol import Usage


class CgroupMeter(Meter):
    def __init__(self, parts: LxcParts) -> None:
        super().__init__(parts.index)
        self._cgroups = parts.cgroups
        self._warm = parts.warm

    async def disk_usage(self, *, files: bool = False) -> Mapping[str, int]:
        amounts = await super().disk_usage(files=files)
        return {name: amount + amounts.get(self._warm.occupied_container(name), 0) for name, amount in amounts.items()}

    def pressure(self) -> Pressure | None:
        unified = self._cgroups.layout.unified
        return read_pressure(unified.mount / self._cgroups.root, ".pressure") if unified is not None else None

    def _sample(self, name: str) -> Usage:
        usage = Usage(*self._cgroups.usage(self._warm.container_of(name)))
        if not usage.pids:
            raise ProcessLookupError(name)
        if self._warm.runner_pid_of(name):
            return replace(usage, cpu_ns=max(0, usage.cpu_ns - self._index.existing(name).previous_cpu_ns()))
        return usage

    def _demand(self, name: str) -> Demand:
        return read_demand(self._cgroups, self._warm.container_of(name))
