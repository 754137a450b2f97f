"""Resource amounts (CPU, memory and extra resources), and the names of the built-in extra resources."""

from collections.abc import Iterator, Mapping

import msgspec

MIB = 1 << 20
GIB = 1 << 30
GPU_MEMORY = "gpu-memory"
GPU_SHARE = "gpu-share"
"""The dimensions of a shortage on one GPU, in bytes and in thousandths. No vector has them."""
_WEIGHT_UNITS = {"cpu": 1000, "memory": GIB}


def format_amount(dimension: str, value: int) -> str:
    if dimension == "cpu":
        return "1 core" if value == 1000 else f"{value / 1000:g} cores"
    if dimension == GPU_SHARE:
        return f"{value / 10:g}%"
    if dimension not in ("memory", GPU_MEMORY):
        return str(value)
    if value >= 10_000 * GIB:  # Four significant digits would switch to scientific notation.
        return f"{value / GIB:.0f}G"
    return f"{value / MIB:.0f}M" if value < GIB else f"{value / GIB:.4g}G"


class Resources(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A resource vector: millicores, bytes, and extra resources as sorted (name, count) pairs."""

    cpu_milli: int = 0
    memory_bytes: int = 0
    extra: tuple[tuple[str, int], ...] = ()

    def items(self) -> Iterator[tuple[str, int]]:
        """Yield (dimension, amount) pairs, starting with cpu and memory. The dimension names are shown to users."""
        yield "cpu", self.cpu_milli
        yield "memory", self.memory_bytes
        yield from self.extra

    def get(self, dimension: str) -> int:
        """Return the amount in one dimension, or 0 if the dimension is absent."""
        if dimension == "cpu":
            return self.cpu_milli
        if dimension == "memory":
            return self.memory_bytes
        for name, amount in self.extra:
            if name == dimension:
                return amount
        return 0

    def weighted_sum(self, weights: Mapping[str, float]) -> float:
        """Return the sum of the amounts times their weights, which are per core, per GiB or per unit."""
        return sum(weight * self.get(name) / _WEIGHT_UNITS.get(name, 1) for name, weight in weights.items())

    def __add__(self, other: Resources) -> Resources:
        if not other.extra:
            return Resources(self.cpu_milli + other.cpu_milli, self.memory_bytes + other.memory_bytes, self.extra)
        return self._combine(other, 1)

    def __sub__(self, other: Resources) -> Resources:
        if not other.extra:
            return Resources(self.cpu_milli - other.cpu_milli, self.memory_bytes - other.memory_bytes, self.extra)
        return self._combine(other, -1)

    def __mul__(self, count: int) -> Resources:
        return Resources(
            self.cpu_milli * count, self.memory_bytes * count, tuple((name, n * count) for name, n in self.extra)
        )

    def _combine(self, other: Resources, sign: int) -> Resources:
        extra = self.extra
        if len(extra) == 1 and len(other.extra) == 1 and extra[0][0] == other.extra[0][0]:
            # Both sides have the same single resource, so no dict and no sorting are needed.
            name, own_amount = extra[0]
            _, amount = other.extra[0]
            extra = ((name, own_amount + sign * amount),)
        else:
            amounts = dict(extra)
            for name, amount in other.extra:
                amounts[name] = amounts.get(name, 0) + sign * amount
            extra = tuple(sorted(amounts.items()))
        return Resources(
            self.cpu_milli + sign * other.cpu_milli,
            self.memory_bytes + sign * other.memory_bytes,
            extra,
        )


def without_zeros(amount: Resources) -> Resources:
    """Return `amount` without the custom resources whose quantity is zero."""
    if not amount.extra:
        return amount
    extra = tuple((name, quantity) for name, quantity in amount.extra if quantity)
    return Resources(amount.cpu_milli, amount.memory_bytes, extra)


WHOLE_NODE = "whole-node"
"""The extra resource that exclusive jobs request. An empty node has one unit of it, and any other node has none."""
EXCLUSIVE_CORES = "exclusive-cores"
"""The extra resource that counts exclusively pinned cores."""


WHOLE = Resources(extra=((WHOLE_NODE, 1),))
NOTHING = Resources()
