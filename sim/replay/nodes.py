"""Nodes and resource demands for replays that place tasks on individual nodes.

A demand requests CPU, memory and `gpus` devices with `gpu_milli` thousandths of each. It uses either a fraction of one
device or several whole devices, and it can be restricted to certain GPU models. Amounts are integers and always stay
between zero and the node's capacity.
"""

from collections.abc import Sequence
from typing import NamedTuple

WHOLE_MILLI = 1000

Placement = tuple[int, list[int]]
"""A node's number, and the GPUs that a task uses on it."""


class Demand(NamedTuple):
    """The resources that one task requests. `models` lists the acceptable GPU models, and is empty if any will do."""

    cpu_milli: int
    memory_mib: int
    gpus: int = 0
    gpu_milli: int = 0
    models: tuple[str, ...] = ()

    @property
    def is_part(self) -> bool:
        return self.gpus == 1 and self.gpu_milli < WHOLE_MILLI

    @property
    def kind(self) -> int:
        """The type of GPU request: 0 for none, -1 for a fraction of one device, or else the number of whole devices."""
        return self.gpus if self.gpu_milli >= WHOLE_MILLI or not self.gpus else -1


class NodeSpec(NamedTuple):
    name: str
    cpu_milli: int
    memory_mib: int
    gpus: int = 0
    model: str = ""
    labels: tuple[tuple[str, str], ...] = ()


class Node:
    """The free resources of a node.

    `devices` holds the free capacity of each GPU. `kinds` counts the GPU tasks by `Demand.kind`.
    """

    __slots__ = ("cpu_milli", "devices", "kinds", "memory_mib", "spec")

    def __init__(self, spec: NodeSpec) -> None:
        self.spec = spec
        self.cpu_milli = spec.cpu_milli
        self.memory_mib = spec.memory_mib
        self.devices = [WHOLE_MILLI] * spec.gpus
        self.kinds: dict[int, int] = {}

    def fits(self, demand: Demand) -> bool:
        if demand.cpu_milli > self.cpu_milli or demand.memory_mib > self.memory_mib:
            return False
        if not demand.gpus:
            return True
        if demand.models and self.spec.model not in demand.models:
            return False
        if demand.gpus == 1:
            return bool(self.devices) and max(self.devices) >= demand.gpu_milli
        return sum([free >= demand.gpu_milli for free in self.devices]) >= demand.gpus

    def take(self, demand: Demand, devices: Sequence[int]) -> None:
        """Allocate a demand that fits, using the given GPUs."""
        self._change(demand, devices, sign=1)

    def release(self, demand: Demand, devices: Sequence[int]) -> None:
        self._change(demand, devices, sign=-1)

    def _change(self, demand: Demand, devices: Sequence[int], sign: int) -> None:
        self.cpu_milli -= sign * demand.cpu_milli
        self.memory_mib -= sign * demand.memory_mib
        for device in devices:
            self.devices[device] -= sign * demand.gpu_milli
        if demand.gpus:
            count = self.kinds.pop(demand.kind, 0) + sign
            if count:
                self.kinds[demand.kind] = count
