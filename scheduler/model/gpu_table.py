"""Record which tasks have each GPU of one node, and express that as the amounts that the node commits."""

from collections import Counter
from collections.abc import Hashable
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.model.gpu_packing import Device, describe_gpus, kind_of, needed_mib, needs_of, take, whole_names
from scheduler.model.gpus import GPU, Extra, Gpu, Role, is_internal, part_of, without_internal
from scheduler.model.resources import MIB, Resources


class GpuChoice(NamedTuple):
    """The GPUs of one task. `Allocation` describes the fields."""

    gpus: tuple[str, ...] = ()
    part_bytes: int = 0
    group: str = ""


NO_GPUS = GpuChoice()


class _Holding(NamedTuple):
    choice: GpuChoice
    requested: Extra


class GpuTable:
    """The GPUs of one node and their holders. A holder keeps its GPU while that is withdrawn or missing."""

    def __init__(self) -> None:
        self.gpus: tuple[Gpu, ...] = ()
        self._describes = True
        self._holdings: dict[Hashable, _Holding] = {}

    def set_gpus(self, gpus: tuple[Gpu, ...], *, describes: bool = True) -> bool:
        """Replace the node's GPUs, and return whether that may have changed the results of `bound`.

        Unless it `describes` them, no amount has internal dimensions, and slices count as ordinary GPUs.
        """
        if not describes:
            gpus = tuple(replace(gpu, is_slice=False) for gpu in gpus)
        if (gpus, describes) == (self.gpus, self._describes):
            return False
        self.gpus, self._describes = gpus, describes
        for key, holding in self._holdings.items():
            if not holding.choice.gpus:
                held = tuple(gpu.id for gpu in gpus if gpu.holder == str(key))
                self._holdings[key] = holding._replace(choice=GpuChoice(held))
        return True

    def described(self, *, withdrawn: bool) -> Resources:
        """Return the internal dimensions of the offered or of the withdrawn GPUs."""
        return describe_gpus(gpu for gpu in self.gpus if self._describes and gpu.is_withdrawn == withdrawn)

    def choose(self, request: Resources, *, takes_all: bool = False) -> GpuChoice | None:
        """Return the GPUs for one task, or None if they are not free. `takes_all` adds all other idle GPUs."""
        needs = needs_of(request.extra)
        part = part_of(request)
        if not self.gpus or not (needs or takes_all):
            return None if any(is_internal(name) for name, _ in request.extra) else NO_GPUS
        devices = self._devices()
        chosen = take(devices, needs)
        if chosen is None:
            return None
        if part is not None:
            return GpuChoice((chosen[0].id,), needed_mib(part, chosen[0].kind.size) * MIB, part.group)
        if takes_all:
            chosen += (device for device in devices if device.group is None)
        ids = {device.id for device in chosen}
        return GpuChoice(tuple(gpu.id for gpu in self.gpus if gpu.id in ids))

    def _devices(self) -> list[Device]:
        offered = (gpu for gpu in self.gpus if not gpu.is_withdrawn)
        devices = {gpu.id: Device(kind_of(gpu), id=gpu.id, distances=gpu.distances) for gpu in offered}
        for choice, _ in self._holdings.values():
            for id_ in devices.keys() & choice.gpus:
                if choice.part_bytes and devices[id_].kind.role is Role.DEVICE:
                    devices[id_].used_mib += choice.part_bytes // MIB
                    devices[id_].group = choice.group
                else:
                    del devices[id_]
        return list(devices.values())

    def add(self, key: Hashable, request: Resources, choice: GpuChoice) -> None:
        if choice.gpus or needs_of(request.extra):
            self._holdings[key] = _Holding(choice, tuple(entry for entry in request.extra if _is_gpu(entry[0])))

    def remove(self, key: Hashable) -> None:
        self._holdings.pop(key, None)

    def holders(self) -> list[Hashable]:
        return list(self._holdings)

    def bound(self, key: Hashable, request: Resources) -> Resources:
        """Return a holder's request with its actual GPUs. Withdrawn ones are left out, as in the allocatable amount."""
        holding = self._holdings.get(key)
        if holding is None:
            return request
        choice, requested = holding
        extra = Counter({name: count for name, count in request.extra if not _is_gpu(name)})
        if not (choice.gpus and self.gpus):
            extra.update(dict(requested))
        for position, gpu in enumerate(self.gpus):
            if gpu.is_withdrawn or gpu.id not in choice.gpus:
                continue
            kind = kind_of(gpu)
            if choice.part_bytes:
                shared = kind._replace(role=Role.SHARED, position=str(position), group=choice.group)
                extra[shared.name] = choice.part_bytes // MIB
            else:
                extra.update(whole_names(kind))
        amount = Resources(request.cpu_milli, request.memory_bytes, tuple(sorted(extra.items())))
        return amount if self._describes else without_internal(amount)


def _is_gpu(name: str) -> bool:
    return name.partition("/")[0] == GPU or is_internal(name)
