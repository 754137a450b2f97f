"""Compute the data for the report's heat maps of utilisation by processor and time.

A replay on a processor pool does not assign specific processors. For the heat map, each job takes the lowest-numbered
processors that are free at its start, which shows how much of the pool was ever needed. If nodes were simulated, their
actual runs are used.

The grid has a bounded size. A row can represent several processors, and columns are equal time intervals. The report's
page draws the grid.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from heapq import heappop, heappush
from typing import NamedTuple

from sim.replay.jobs import RunInterval
from sim.results.measures import Outcome

ROWS_MAX = 48
COLUMNS = 120

ProcessorRanges = list[tuple[int, int]]


class Grid(NamedTuple):
    """Busy fractions from 0 to 1, indexed as `shares[row][column]`.

    `edges` holds the first processor of each row, followed by the end of the last row.
    """

    start_s: float
    end_s: float
    edges: list[int]
    shares: list[list[float]]


def busy_nodes(ran: Iterable[RunInterval], count: int) -> Grid | None:
    """Return the utilisation grid of `count` single-processor nodes, or None if nothing ran."""
    return _grid([(interval.start_s, interval.end_s, [(interval.node, interval.node + 1)]) for interval in ran], count)


def busy_processors(jobs: Sequence[Outcome], processors: int) -> Grid | None:
    """Return the utilisation grid of a processor pool, or None if nothing ran."""
    assignments = assign_processors(sorted(jobs, key=lambda job: job.start_s), processors)
    return _grid([(job.start_s, job.end_s, pieces) for job, pieces in assignments], processors)


def assign_processors(jobs: Iterable[Outcome], processors: int) -> Iterator[tuple[Outcome, ProcessorRanges]]:
    """Assign the lowest free processors to each job, as half-open ranges. `jobs` must be sorted by start time."""
    pool = _Pool(processors)
    held: list[tuple[float, int, ProcessorRanges]] = []
    for index, job in enumerate(jobs):
        while held and held[0][0] <= job.start_s:
            _, _, released = heappop(held)
            pool.release(released)
        pieces = pool.take(job.need)
        heappush(held, (job.end_s, index, pieces))
        yield job, pieces


class _Pool:
    """The free processors, as sorted half-open ranges."""

    def __init__(self, processors: int) -> None:
        self._lows = [0]
        self._highs = [processors]

    def take(self, need: int) -> ProcessorRanges:
        pieces: ProcessorRanges = []
        exhausted_ranges = 0
        for low, high in zip(self._lows, self._highs, strict=True):
            if not need:
                break
            upto = min(high, low + need)
            need -= upto - low
            pieces.append((low, upto))
            if upto == high:
                exhausted_ranges += 1
            else:
                self._lows[exhausted_ranges] = upto
        del self._lows[:exhausted_ranges], self._highs[:exhausted_ranges]
        return pieces

    def release(self, pieces: ProcessorRanges) -> None:
        for low, high in pieces:
            index = bisect_left(self._lows, low)
            if index < len(self._lows) and self._lows[index] == high:
                self._lows[index] = low
            else:
                self._lows.insert(index, low)
                self._highs.insert(index, high)
            if index and self._highs[index - 1] == low:
                self._highs[index - 1] = self._highs[index]
                del self._lows[index], self._highs[index]


def _grid(assignments: Sequence[tuple[float, float, ProcessorRanges]], count: int) -> Grid | None:
    if not assignments:
        return None
    start_s = min(from_s for from_s, _, _ in assignments)
    end_s = max(to_s for _, to_s, _ in assignments)
    if end_s <= start_s:
        return None
    rows = min(count, ROWS_MAX)
    width_s = (end_s - start_s) / COLUMNS
    edges = [-(-row * count // rows) for row in range(rows + 1)]  # The division rounds up.
    areas = [[0.0] * COLUMNS for _ in range(rows)]
    for from_s, to_s, pieces in assignments:
        overlaps = _columns(from_s - start_s, to_s - start_s, width_s)
        for low, high in pieces:
            for row in range(low * rows // count, (high - 1) * rows // count + 1):
                share = (min(high, edges[row + 1]) - max(low, edges[row])) / (edges[row + 1] - edges[row])
                area = areas[row]
                for column, part in overlaps:
                    area[column] += share * part
    shares = [[round(min(1.0, cell), 2) for cell in area] for area in areas]
    return Grid(start_s, end_s, edges, shares)


def _columns(from_s: float, to_s: float, width_s: float) -> list[tuple[int, float]]:
    """Return the columns that a time interval overlaps, with the covered fraction of each."""
    first = int(from_s / width_s)
    last = min(COLUMNS - 1, int(to_s / width_s))
    return [
        (column, (min(to_s, (column + 1) * width_s) - max(from_s, column * width_s)) / width_s)
        for column in range(min(first, last), last + 1)
    ]
