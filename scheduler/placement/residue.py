"""Estimate a node's *residue*, the part of its free capacity that the expected jobs cannot use.

The mix of requests is learned from past placements. For the most common request sizes, a table over free CPU and memory
stores the most that any combination of them can fill. This is an unbounded knapsack in two dimensions, as Gilmore and
Gomory (1966) use for cutting patterns. The remainder is residue.

Placing a task where the residue grows least leaves gaps that later tasks can fill completely. This is online packing by
the distribution of sizes, like Sum-of-Squares in one dimension (Csirik et al., J. ACM 2006) and fragmentation gradient
descent for GPUs (Weng et al., ATC 2023).

The model is deterministic and bounded. It counts up to `KINDS_MAX` request sizes, and the `COMMON` sizes with the
highest demand enter a table of `CELLS` by `CELLS`. The table is first built after 64 requests, and is rebuilt at
doubling intervals of at most `REBUILD_INTERVAL_MAX` requests.
"""

from collections.abc import Iterable
from operator import itemgetter

KINDS_MAX = 256
COMMON = 24
CELLS = 128
FIRST_BUILD = 64
REBUILD_INTERVAL_MAX = 65_536

Size = tuple[int, int]
Kind = tuple[int, int, float]


class Residue:
    """A model of the expected requests in a cluster whose largest node has `cpu` and `memory`, in any units."""

    def __init__(self, cpu: int, memory: int) -> None:
        self._counts: dict[Size, int] = {}
        self._seen = 0
        self._due = FIRST_BUILD
        self.resize(cpu, memory)

    def resize(self, cpu: int, memory: int) -> None:
        """Set the CPU and memory of the cluster's largest node, and rebuild the table of unusable free capacity.

        The recorded counts of request sizes are retained.
        """
        self._cpu = max(cpu, 1)
        self._memory = max(memory, 1)
        # The cell sizes are rounded up, so that the table covers the whole node.
        self._cpu_unit = -(-self._cpu // CELLS)
        self._memory_unit = -(-self._memory // CELLS)
        self._table: list[list[float]] = []
        if self._counts:
            self._build_table()

    def learn(self, cpu: int, memory: int, count: int) -> None:
        """Record `count` requests of this size."""
        counts = self._counts
        counts[(cpu, memory)] = counts.get((cpu, memory), 0) + count
        self._seen += count
        if self._seen >= self._due:
            self._build_table()
            self._due = self._seen + min(self._seen, REBUILD_INTERVAL_MAX)
        if len(counts) > KINDS_MAX or self._seen > 4 * REBUILD_INTERVAL_MAX:
            self._decay()

    def residue_of(self, cpu: int, memory: int) -> float:
        """Return how much of a free amount the common request sizes cannot fill.

        The result is the sum of the unusable CPU and memory, each as a fraction of the largest node, so it is 0 to 2.
        """
        whole = cpu / self._cpu + memory / self._memory
        if not self._table:
            return whole
        row = self._table[min(cpu // self._cpu_unit, CELLS)]
        return max(0.0, whole - row[min(memory // self._memory_unit, CELLS)])

    def growth(self, request: Size, free: Size) -> float:
        """Return how much a node's unusable free capacity (residue) grows if `request` is placed into `free`.

        The result is 0 until enough requests have been seen to build the table.
        """
        if not self._table:
            return 0.0
        cpu, memory = request
        free_cpu, free_memory = free
        return self.residue_of(free_cpu - cpu, free_memory - memory) - self.residue_of(free_cpu, free_memory)

    def _decay(self) -> None:
        """Halve all counts and drop the rarest request sizes."""
        ranked = sorted(self._counts, key=lambda size: (-self._counts[size], size))
        self._counts = {size: (self._counts[size] + 1) // 2 for size in ranked[: KINDS_MAX // 2]}
        self._due -= self._seen // 2
        self._seen -= self._seen // 2

    def _build_table(self) -> None:
        kinds = list(self._common())
        table: list[list[float]] = []
        for cpu in range(CELLS + 1):
            row = list(table[-1]) if table else [0.0] * (CELLS + 1)
            for cpu_cells, memory_cells, value in kinds:
                if cpu_cells <= cpu:
                    source = row if cpu_cells == 0 else table[cpu - cpu_cells]
                    filled = [value + base_value for base_value in source[: CELLS + 1 - memory_cells]]
                    row[memory_cells:] = map(max, row[memory_cells:], filled)
            table.append(row)
        self._table = table

    def _common(self) -> Iterable[Kind]:
        """Yield the requests that account for the most demand (count times size), as (CPU, memory, size).

        CPU and memory are given in units of 1/`CELLS` of the largest node. The size is the sum of their fractions of
        that node.
        """
        demand = (
            (count * (cpu / self._cpu + memory / self._memory), (cpu, memory))
            for (cpu, memory), count in self._counts.items()
        )
        for _, (cpu, memory) in sorted(demand, key=itemgetter(0, 1), reverse=True)[:COMMON]:
            cells = (round(cpu / self._cpu_unit), round(memory / self._memory_unit))
            if any(cells) and max(cells) <= CELLS:
                yield *cells, cpu / self._cpu + memory / self._memory
