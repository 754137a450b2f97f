"""Check whether a request fits into free capacity, and whether labels satisfy constraints.

The home, the leader, the executing node, the simulator and dry runs all use these functions, so they always agree.
"""

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from scheduler.model.gpu_packing import gpu_shortage, gpus_fit
from scheduler.model.gpus import GPU, is_internal
from scheduler.model.job import Constraint, Operator
from scheduler.model.resources import NOTHING, WHOLE, WHOLE_NODE, Resources
from scheduler.placement.affinity import is_satisfied


class Shortage(msgspec.Struct, frozen=True, array_like=True):
    """An insufficient resource, with the needed and free amounts in millicores, bytes or units."""

    dimension: str
    need: int
    free: int


def shortages(request: Resources, free: Resources) -> Iterator[Shortage]:
    """Yield every dimension in which `request` exceeds `free`."""
    lacks_gpus = False
    for dimension, need in request.items():
        available = free.get(dimension)
        if need > available and need > 0 and not is_internal(dimension):
            lacks_gpus |= dimension.partition("/")[0] == GPU
            yield Shortage(dimension, need, available)
    if request.extra and not lacks_gpus and (missing := gpu_shortage(request.extra, free.extra)):
        yield Shortage(*missing)


def shortage(request: Resources, free: Resources) -> Shortage | None:
    """Return the first insufficient dimension, or None if the request fits."""
    return next(shortages(request, free), None)


def fits(request: Resources, free: Resources) -> bool:
    """Return whether `request` fits into `free` in every dimension."""
    # A request of 0 fits even if the free amount is negative.
    if 0 < request.cpu_milli > free.cpu_milli or 0 < request.memory_bytes > free.memory_bytes:
        return False
    if not request.extra:
        return True
    for name, need in request.extra:
        if 0 < need > free.get(name) and not is_internal(name):
            return False
    return gpus_fit(request.extra, free.extra)


def free_beside(held: Resources, free: Resources) -> Resources:
    """Return what a job that requests `held` leaves of a node's `free` capacity.

    An exclusive job leaves nothing, however little it requests. No job leaves enough for an exclusive one.
    """
    if held.get(WHOLE_NODE):
        return NOTHING
    left = free - held
    return left - WHOLE if left.get(WHOLE_NODE) > 0 else left


def needed_beside(held: Sequence[Resources], request: Resources) -> Resources:
    """Return the free capacity that a node needs for `request` and all of `held`.

    If an exclusive job would have to share the node, the result fits on no node.
    """
    total = sum(held, request)
    return total + WHOLE if held and total.get(WHOLE_NODE) else total


def has_headroom(request: Resources, headroom: Resources) -> bool:
    """Return whether `headroom` covers the CPU and memory of `request`."""
    return fits(Resources(request.cpu_milli, request.memory_bytes), headroom)


def first_unmet(constraints: tuple[Constraint, ...], labels: Mapping[str, str]) -> Constraint | None:
    """Return the first mandatory constraint that the labels do not satisfy, or None."""
    for constraint in constraints:
        if not constraint.soft and not meets(constraint, labels):
            return constraint
    return None


def meets(constraint: Constraint, labels: Mapping[str, str]) -> bool:
    """Return whether a node's labels satisfy a constraint or a preference."""
    if constraint.others and any(meets(alternative, labels) for alternative in constraint.others):
        return True
    value = labels.get(constraint.label)
    match constraint.operator:
        case Operator.EXISTS:
            return value is not None
        case Operator.ABSENT:
            return value is None
        case Operator.IN | Operator.EVEN:
            return value in constraint.values
        case Operator.STORES:
            return value == constraint.values[0]
        case Operator.DOMAINS | Operator.SIZES | Operator.SHAPE:
            return True
        case Operator.NOT_IN:
            return value not in constraint.values
        case Operator.HAS:
            return value is not None and set(constraint.values) <= set(value.split(","))
        case Operator.WITHIN:
            if value is None:
                return True  # The node has no maximum.
            return value.isdecimal() and all(int(minimum) <= int(value) for minimum in constraint.values)
        case Operator.NEAR | Operator.AT_MOST:
            return is_satisfied(constraint, value or "")
