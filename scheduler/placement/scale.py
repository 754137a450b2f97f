"""Normalize free amounts by the cluster's largest node in each dimension, rounded up to a power of two.

The rounding keeps all levels stable when one node has slightly more memory.
"""

from scheduler.model.gpus import without_internal
from scheduler.model.resources import Resources
from scheduler.placement.bucket_index import FRACTION_BITS


class Scale:
    """Tracks the largest node size in each dimension. `version` increases whenever the scale changes."""

    def __init__(self, steps: int) -> None:
        self._steps = steps
        self._sizes: dict[str, dict[int, int]] = {}
        """For each dimension, the number of nodes by the bit length of their size."""
        self.version = 0
        self.whole: dict[str, int] = {}
        """For each dimension, the power of two above the largest node's size."""
        # The score of one unit of each resource (see `growth`).
        self.cpu = self.memory = 0
        self.extra: dict[str, int] = {}

    def replace_size(self, old: Resources | None, new: Resources | None) -> None:
        """Update the largest node size in each resource after a node joined, left or changed its capacity.

        `old` is None for a node that joined, and `new` is None for a node that left.
        """
        if old != new:
            for amounts, sign in ((old, -1), (new, 1)):
                if amounts is not None:
                    for dimension, amount in without_internal(amounts).items():
                        self._count(dimension, amount.bit_length() if amount > 0 else 0, sign)
            self._measure()

    def _count(self, dimension: str, bits: int, sign: int) -> None:
        if bits:
            sizes = self._sizes.setdefault(dimension, {})
            sizes[bits] = sizes.get(bits, 0) + sign
            if not sizes[bits]:
                del sizes[bits]

    def _measure(self) -> None:
        whole = {dimension: 1 << max(sizes) for dimension, sizes in sorted(self._sizes.items()) if sizes}
        if whole == self.whole:
            return
        self.whole = whole
        self.version += 1
        growth = {
            dimension: (self._steps << FRACTION_BITS) // (amount * len(whole)) for dimension, amount in whole.items()
        }
        self.cpu = growth.pop("cpu", 0)
        self.memory = growth.pop("memory", 0)
        self.extra = growth

    def level(self, amount: Resources) -> int:
        """Return the best-fit score of `amount`, which measures its size relative to the cluster's largest node.

        Each resource is divided by its largest node capacity, rounded up to a power of two. The mean of these fractions
        is multiplied by the constructor's `steps`, the number of distinct scores. The result is a fixed-point integer
        with `FRACTION_BITS` fractional bits.
        """
        cpu = amount.cpu_milli
        memory = amount.memory_bytes
        total = cpu * self.cpu if cpu > 0 else 0
        if memory > 0:
            total += memory * self.memory
        for name, count in amount.extra:
            if count > 0:
                total += count * self.extra.get(name, 0)
        return total

    def growth(self, dimension: str) -> int:
        """Return how much one unit of a resource adds to the best-fit score that `level` computes."""
        if dimension == "cpu":
            return self.cpu
        if dimension == "memory":
            return self.memory
        return self.extra.get(dimension, 0)

    def shares(self, amount: Resources) -> tuple[float, ...]:
        """Return an amount as fractions of the largest node: CPU, memory, and then the extra resources by name."""
        whole = self.whole
        extra = dict(amount.extra)
        return (
            amount.cpu_milli / whole.get("cpu", 1),
            amount.memory_bytes / whole.get("memory", 1),
            *(extra.get(name, 0) / whole[name] for name in self.extra),
        )
