"""A node's GPUs, and the dimensions that describe GPU memory in a `Resources` vector.

Vectors are added and subtracted everywhere, so each of these dimensions is a plain count. Only the test whether a
request fits interprets them (see `gpu_packing.py`). Users never see or type their names.
"""

import enum
from collections.abc import Mapping
from contextlib import suppress
from fractions import Fraction
from functools import lru_cache
from typing import NamedTuple

import msgspec

from scheduler.model.resources import EXCLUSIVE_CORES, MIB, WHOLE_NODE, Resources

GPU = "gpu"
MILLION = 1_000_000
ANY_USER = ""
"""The sharing group of the parts whose partitions let different users share a GPU."""
_PREFIX = f"{GPU}:"

type Extra = tuple[tuple[str, int], ...]


class Gpu(msgspec.Struct, frozen=True, gc=False):
    """One GPU or MIG slice of this node."""

    id: str
    """A name that is unique on the node and survives restarts, such as the UUID."""
    type: str = ""
    memory_bytes: int = 0
    """The size of the memory, or 0 if it is unknown. Only a GPU of known size can be shared."""
    is_withdrawn: bool = False
    is_slice: bool = False
    """Whether this is a MIG slice, which is never shared, and is given only to requests for its type."""
    is_shareable: bool = True
    """Whether the node can keep a part within its size."""
    distances: Mapping[str, int] = frozendict()
    """The distance to other GPUs by ID. It is 0 for NVLink, and larger for a more remote common PCI ancestor."""
    has_memory_limit: bool = False
    """Whether the kernel refuses a part's allocations beyond its size."""
    holder: str = ""
    """The allocation that had the GPU when the agent started. It matters only if `Allocation.gpus` is empty."""


class GpuNeed(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True):
    """A job's request for GPU memory. A job that requests no whole GPU gets a part of one."""

    memory_bytes: int = 0
    """The size of the part, or the least memory of each whole GPU."""
    milli: int = 0
    """The size of the part in thousandths of its GPU, instead of `memory_bytes`."""
    type: str = ""
    """The type of the GPU that the part must be on."""
    shards: int = 0
    """The number of Slurm's shards that `milli` stands for, or 0."""


NO_NEED = GpuNeed()


class Role(enum.StrEnum):
    """The meaning of a dimension."""

    DEVICE = "d"  # A node's GPUs of one size and type.
    UNSHAREABLE = "w"  # The same for GPUs that give no parts.
    SLICE = "s"  # A node's MIG slices of one size and type.
    SHARED = "u"  # The MiB that parts use on one GPU.
    AT_LEAST = "m"  # Requested whole GPUs of a minimum size. They also count as `gpu`.
    PART = "p"  # Requested parts of one size.
    FRACTION = "f"  # Requested parts whose size is in thousandths of any GPU.
    COUNTED = "c"  # The millionths of a GPU with which parts count in quotas and charges.


PARTS = (Role.PART, Role.FRACTION)


class Dimension(NamedTuple):
    """The parsed name of a dimension."""

    role: Role
    size: int
    """In MiB, except for a `FRACTION`."""
    type: str = ""
    position: str = ""
    """The position of a shared GPU on its node."""
    group: str = ANY_USER
    """Only parts of the same group share a GPU. It is a user's name, or `ANY_USER`."""

    @property
    def name(self) -> str:
        return _PREFIX + ":".join(map(str, self)).rstrip(":")


@lru_cache(maxsize=4096)
def parse_dimension(name: str) -> Dimension | None:
    """Return the meaning of a resource's name, or None for an ordinary resource."""
    with suppress(ValueError):  # A job that is not validated yet can have any name.
        prefix, role, size, *others = name.split(":", 5)
        if prefix == GPU:
            return Dimension(Role(role), int(size), *others)
    return None


def is_internal(name: str) -> bool:
    """Return whether a resource is one of this module's dimensions, which no output shows."""
    return name.startswith(_PREFIX)


def without_internal(amount: Resources) -> Resources:
    if not amount.extra:
        return amount
    return Resources(amount.cpu_milli, amount.memory_bytes, tuple(e for e in amount.extra if not is_internal(e[0])))


def visible_extra(amount: Resources) -> dict[str, int]:
    """Return the custom resources of an amount that users see."""
    return {name: count for name, count in without_internal(amount).extra if name not in (WHOLE_NODE, EXCLUSIVE_CORES)}


def with_gpu_need(request: Resources, need: GpuNeed, group: str = ANY_USER) -> Resources:
    """Return a request with the dimensions that stand for `need`. A part shares its GPU only within `group`."""
    request = without_internal(request)
    if need == NO_NEED:
        return request
    mib = -(-need.memory_bytes // MIB)
    if not request.get(GPU):
        role, size = (Role.FRACTION, need.milli) if need.milli else (Role.PART, mib)
        return request + Resources(extra=((Dimension(role, size, need.type, group=group).name, 1),))
    by_type = {name.removeprefix(f"{GPU}/"): count for name, count in request.extra if name.startswith(f"{GPU}/")}
    by_type[""] = request.get(GPU) - sum(by_type.values())
    sized = ((Dimension(Role.AT_LEAST, mib, type).name, count) for type, count in by_type.items() if count > 0)
    return request + Resources(extra=tuple(sorted(sized)))


def part_of(request: Resources) -> Dimension | None:
    """Return the part of a GPU that one task requests, or None."""
    for name, _ in request.extra:
        dimension = parse_dimension(name)
        if dimension is not None and dimension.role in PARTS:
            return dimension
    return None


def part_on(request: Resources, node: Resources) -> Resources:
    """Return a request whose part counts as its share of the smallest GPU of a node that it fits on."""
    part = part_of(request)
    if part is None or part.role is not Role.PART:
        return request
    kinds = filter(None, (parse_dimension(name) for name, _ in node.extra))
    suitable = (kind for kind in kinds if kind.role is Role.DEVICE and part.type in ("", kind.type))
    size = min((kind.size for kind in suitable if kind.size >= part.size), default=part.size)
    return without_internal(request) + Resources(extra=((counted_name(part.type), part.size * MILLION // size),))


def counted_name(type: str) -> str:
    return Dimension(Role.COUNTED, 0, type).name


def counted_parts(amount: Resources) -> dict[str, Fraction]:
    """Return how much of `gpu` and `gpu/TYPE` the parts in an amount are. One without a node counts as a whole GPU."""
    counted: dict[str, Fraction] = {}
    for name, count in amount.extra:
        part = parse_dimension(name)
        if part is None or part.role not in (*PARTS, Role.COUNTED):
            continue
        millionths = {Role.COUNTED: 1, Role.FRACTION: 1000 * part.size}.get(part.role, MILLION)
        for resource in (GPU, f"{GPU}/{part.type}") if part.type else (GPU,):
            counted[resource] = counted.get(resource, 0) + Fraction(count * millionths, MILLION)
    return counted
