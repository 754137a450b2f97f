"""Choose the GPUs for a request. Placement, backfill, admission and the simulator all use the same rule.

A part goes to the fullest GPU that its group already shares, and otherwise to the smallest idle GPU that is large
enough. Whole GPUs are the smallest idle ones that qualify.

A node's free vector counts its GPUs by size and type, and has a negative amount for each shared GPU. A request that was
subtracted from it, such as a claim or a hold, has no GPU yet. It is packed first. If it does not fit, no GPU is free.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from operator import attrgetter
from typing import NamedTuple

from scheduler.model.gpu_links import closest_gpus
from scheduler.model.gpus import GPU, PARTS, Dimension, Extra, Gpu, Role, is_internal, parse_dimension
from scheduler.model.resources import GPU_MEMORY, GPU_SHARE, MIB, Resources

CACHED_MAX = 1 << 15
UNKNOWN_DISTANCE = 1000
_KINDS = (Role.DEVICE, Role.UNSHAREABLE, Role.SLICE)

type Needs = tuple[tuple[Dimension, int], ...]


@dataclass(slots=True, eq=False)
class Device:
    """A GPU that no task has as a whole. `group` is None while it is idle."""

    kind: Dimension
    used_mib: int = 0
    group: str | None = None
    id: str = ""
    distances: Mapping[str, int] = frozendict()

    @property
    def free_mib(self) -> int:
        return self.kind.size - self.used_mib

    def suits(self, need: Dimension) -> bool:
        """Return whether the need may use this GPU, regardless of sizes."""
        if need.type not in ("", self.kind.type):
            return False
        if need.role in PARTS:
            return self.kind.role is Role.DEVICE and self.group in (None, need.group)
        return self.group is None and (self.kind.role is not Role.SLICE or bool(need.type))


def kind_of(gpu: Gpu) -> Dimension:
    mib = gpu.memory_bytes // MIB
    role = Role.SLICE if gpu.is_slice else Role.DEVICE if gpu.is_shareable and mib else Role.UNSHAREABLE
    return Dimension(role, mib, gpu.type)


def describe_gpus(gpus: Iterable[Gpu]) -> Resources:
    """Return the dimensions that a node with these GPUs has besides `gpu` and `gpu/TYPE`."""
    return Resources(extra=tuple(sorted(Counter(kind_of(gpu).name for gpu in gpus).items())))


def needed_mib(need: Dimension, size_mib: int) -> int:
    """Return the memory that a need requires on a GPU of this size."""
    return max(1, size_mib * need.size // 1000) if need.role is Role.FRACTION else need.size


@lru_cache(maxsize=CACHED_MAX)
def needs_of(request: Extra) -> Needs:
    """Return the whole GPUs and the parts of a request, with the most selective first."""
    needs: Counter[Dimension] = Counter()
    unsized: Counter[str] = Counter()
    for name, count in request:
        if count <= 0:
            continue
        if dimension := parse_dimension(name):
            if dimension.role is Role.AT_LEAST:
                unsized[dimension.type] -= count
            if dimension.role is Role.AT_LEAST or dimension.role in PARTS:
                needs[dimension] = count
        elif name == GPU:
            unsized[""] += count
        elif name.startswith(f"{GPU}/"):
            unsized[name.removeprefix(f"{GPU}/")] += count
            unsized[""] -= count
    needs.update({Dimension(Role.AT_LEAST, 0, type): count for type, count in unsized.items() if count > 0})
    return tuple(sorted(needs.items(), key=lambda item: (item[0].role in PARTS, not item[0].type, -item[0].size)))


def take(devices: list[Device], needs: Needs) -> list[Device] | None:
    """Take the needs out of `devices`. Return the chosen GPUs, or None if some need does not fit."""
    chosen: list[Device] = []
    for need, count in needs:
        taken = _take_parts(devices, need, count) if need.role in PARTS else _take_whole(devices, need, count)
        if taken is None:
            return None
        chosen += taken
    return chosen


def _fitting(devices: Iterable[Device], need: Dimension) -> list[Device]:
    return [one for one in devices if one.suits(need) and needed_mib(need, one.kind.size) <= one.free_mib]


def _take_parts(devices: list[Device], need: Dimension, count: int) -> list[Device] | None:
    chosen = []
    while count and (fitting := _fitting(devices, need)):
        device = min(fitting, key=lambda one: (one.group is None, one.free_mib, one.kind))
        if device.group is None:
            (device,) = _closest([one for one in fitting if one.kind == device.kind], 1)
        mib = needed_mib(need, device.kind.size)
        times = min(count, device.free_mib // mib)  # The GPU remains the fullest.
        device.used_mib += times * mib
        device.group = need.group
        chosen.append(device)
        count -= times
    return None if count else chosen


def _take_whole(devices: list[Device], need: Dimension, count: int) -> list[Device] | None:
    by_kind: dict[Dimension, list[Device]] = {}
    for device in _fitting(devices, need):
        by_kind.setdefault(device.kind, []).append(device)
    chosen: list[Device] = []
    # A program runs at the pace of its slowest GPU, so equal GPUs come before small ones.
    for kind in sorted(by_kind, key=lambda kind: (len(by_kind[kind]) < count, kind.size, -len(by_kind[kind]), kind)):
        chosen += _closest(by_kind[kind], count - len(chosen))
    devices[:] = (device for device in devices if device not in chosen)
    return chosen if len(chosen) == count else None


def _closest(idle: list[Device], count: int) -> list[Device]:
    if not any(device.distances for device in idle):
        return idle[:count]
    return closest_gpus(idle, count, lambda one, other: one.distances.get(other.id, UNKNOWN_DISTANCE))


def _devices_in(free: Extra) -> list[Device] | None:
    """Return the GPUs of a free vector after its requests are packed, or None if it does not describe its GPUs."""
    dimensions = [(dimension, count) for name, count in free if (dimension := parse_dimension(name))]
    kinds = [(kind, count) for kind, count in dimensions if kind.role in _KINDS]
    if not kinds:
        return None
    devices = [Device(kind) for kind, count in kinds for _ in range(count)]
    pending = Counter({name: -count for name, count in free if name.partition("/")[0] == GPU or is_internal(name)})
    for kind, count in kinds:
        pending[GPU] += count
        if kind.type:
            pending[f"{GPU}/{kind.type}"] += count
    if pending[GPU] < 0:
        devices += _returned(pending, [kind for kind, _ in kinds])
    for shared, count in dimensions:
        if shared.role is Role.SHARED and count < 0:
            kind = Dimension(Role.DEVICE, shared.size, shared.type)
            device = next((one for one in devices if one.kind == kind and one.group is None), None)
            if device is None:
                return []
            device.used_mib, device.group = -count, shared.group
    return devices if take(devices, needs_of(tuple(pending.items()))) is not None else []


def idle_gpus(free: Resources) -> tuple[Gpu, ...]:
    """Return the idle GPUs that a vector describes. For a node's capacity, this reverses `describe_gpus`."""
    kinds = (device.kind for device in _devices_in(free.extra) or () if device.group is None)
    return tuple(
        Gpu(
            str(index),
            kind.type,
            kind.size * MIB,
            is_slice=kind.role is Role.SLICE,
            is_shareable=kind.role is Role.DEVICE,
        )
        for index, kind in enumerate(kinds)
    )


def _returned(pending: Counter[str], kinds: list[Dimension]) -> Iterator[Device]:
    """Yield the GPUs of the requests that were added to a free vector, as when a rebalance plans to move a task."""
    for need, count in needs_of(tuple((name, -count) for name, count in pending.items())):
        suitable = _fitting(map(Device, kinds), need) if need.role is Role.AT_LEAST else []
        if suitable:
            yield from (Device(min(device.kind for device in suitable)) for _ in range(count))


def _fits_linearly(request: Extra, free: Extra) -> bool:
    available = dict(free)
    return all(need <= available.get(name, 0) for name, need in request if need > 0 and is_internal(name))


@lru_cache(maxsize=CACHED_MAX)
def gpus_fit(request: Extra, free: Extra) -> bool:
    """Return whether a request's GPUs and parts fit. The caller compares the resources that are not internal."""
    needs = needs_of(request)
    if not needs:
        return True
    devices = _devices_in(free)
    return _fits_linearly(request, free) if devices is None else take(devices, needs) is not None


@lru_cache(maxsize=CACHED_MAX)
def gpu_fit_count(request: Extra, free: Extra, count_max: int) -> int:
    """Return how many times, up to `count_max`, a request fits according to `gpus_fit`."""
    if not needs_of(request):
        return count_max
    amount = Resources(extra=request)
    return bisect_left(range(1, count_max + 1), True, key=lambda count: not gpus_fit((amount * count).extra, free))


def gpu_shortage(request: Extra, free: Extra) -> tuple[str, int, int] | None:
    """Return the (dimension, need, free amount) to show to users if a request fails `gpus_fit`."""
    if gpus_fit(request, free):
        return None
    devices = _devices_in(free) or []
    for need, count in needs_of(request):
        suitable = sorted((one for one in devices if one.suits(need)), key=attrgetter("free_mib"), reverse=True)
        if take(devices, ((need, count),)) is not None:
            continue
        if need.role is Role.FRACTION:
            shares = (1000 * one.free_mib // one.kind.size for one in suitable)
            return GPU_SHARE, need.size * count, max(shares, default=0)
        if need.role is Role.PART:
            return GPU_MEMORY, need.size * count * MIB, suitable[0].free_mib * MIB if suitable else 0
        if len(suitable) < count:
            return f"{GPU}/{need.type}" if need.type else GPU, count, len(suitable)
        return GPU_MEMORY, need.size * MIB, suitable[count - 1].free_mib * MIB
    raise AssertionError("a request that does not fit has a need that does not fit")


class GpuRoom(NamedTuple):
    """The free GPUs of a node."""

    idle: int
    """The number of GPUs and slices that no task uses."""
    shared: tuple[tuple[int, int], ...]
    """The free MiB and the size of each shared GPU."""


@lru_cache(maxsize=CACHED_MAX)
def gpu_room(free: Extra) -> GpuRoom:
    """Return the GPUs of a free vector. Its `gpu` is too high for this purpose, because parts do not reduce it."""
    devices = _devices_in(free)
    if devices is None:
        return GpuRoom(max(0, dict(free).get(GPU, 0)), ())
    shared = tuple((device.free_mib, device.kind.size) for device in devices if device.group is not None)
    return GpuRoom(len(devices) - len(shared), shared)


def fits_beside_other_group(part: Dimension, free: Extra) -> bool:
    """Return whether only its sharing group keeps a part off one of a node's GPUs."""
    others = (device for device in _devices_in(free) or () if device.group not in (None, part.group))
    return bool(_fitting((Device(device.kind, device.used_mib) for device in others), part))


def without_idle_gpus(free: Resources) -> Resources:
    """Return a free vector in which only the parts fit that need no idle GPU."""
    idle = (device for device in _devices_in(free.extra) or () if device.group is None)
    return free - Resources(
        extra=tuple(sorted(Counter(name for one in idle for name in whole_names(one.kind)).items()))
    )


def as_whole_gpus(committed: Resources) -> Resources:
    """Return a node's committed amount in which each shared GPU counts as a whole one."""
    extra: Counter[str] = Counter()
    for name, count in committed.extra:
        shared = parse_dimension(name)
        if shared is not None and shared.role is Role.SHARED:
            extra.update(whole_names(Dimension(Role.DEVICE, shared.size, shared.type)))
        else:
            extra[name] += count
    return Resources(committed.cpu_milli, committed.memory_bytes, tuple(sorted(extra.items())))


def as_gpu_fractions(committed: Resources) -> dict[str, float]:
    """Return `gpu` and each `gpu/TYPE` of a node's committed amount, in which a part counts as a fraction."""
    amounts: dict[str, float] = {}
    for name, count in committed.extra:
        shared = parse_dimension(name)
        if shared is not None and shared.role is Role.SHARED:
            for whole in (GPU, f"{GPU}/{shared.type}") if shared.type else (GPU,):
                amounts[whole] = amounts.get(whole, 0) + count / shared.size
        elif name.partition("/")[0] == GPU:
            amounts[name] = amounts.get(name, 0) + count
    return {name: round(amount, 3) for name, amount in amounts.items() if amount}


def whole_names(kind: Dimension) -> tuple[str, ...]:
    """Return the dimensions in which one whole GPU counts."""
    return (GPU, kind.name, f"{GPU}/{kind.type}") if kind.type else (GPU, kind.name)
