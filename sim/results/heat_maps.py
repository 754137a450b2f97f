"""Where work was, and when: the figures behind the report's heat maps.

A machine of equal processors has no places of its own; here each job takes the lowest processors that are free when it
starts, which shows how much of the machine was ever needed. Where nodes ran the work, what they ran is counted. Owns
the counting; how it is drawn, the report's page does. Sizes are bounded: rows stand for several processors where there
are many, columns for equal stretches of time.
"""

from __future__ import annotations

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
    """Busy shares from 0 to 1: `shares[row][column]`; `edges` are the rows' first places, and the end of the last."""

    start_s: float
    end_s: float
    edges: list[int]
    shares: list[list[float]]


def busy_nodes(ran: Iterable[RunInterval], count: int) -> Grid | None:
    """Return how busy each of `count` nodes of one processor was over time; None where nothing ran."""
    return _grid([(each.start_s, each.end_s, [(each.node, each.node + 1)]) for each in ran], count)


def busy_processors(jobs: Sequence[Outcome], processors: int) -> Grid | None:
    """Return how busy the processors were over time, each job on the lowest free ones; None where nothing ran."""
    assignments = assign_processors(sorted(jobs, key=lambda job: job.start_s), processors)
    return _grid([(job.start_s, job.end_s, pieces) for job, pieces in assignments], processors)


def assign_processors(jobs: Iterable[Outcome], processors: int) -> Iterator[tuple[Outcome, ProcessorRanges]]:
    """Give each job, in order of their starts, the lowest processors that are free: (from, to) of each stretch."""
    pool = _Pool(processors)
    held: list[tuple[float, int, ProcessorRanges]] = []
    for index, job in enumerate(jobs):
        while held and held[0][0] <= job.start_s:
            pool.release(heappop(held)[2])
        pieces = pool.take(job.need)
        heappush(held, (job.end_s, index, pieces))
        yield job, pieces


class _Pool:
    """Free processors as stretches, the lowest first."""

    def __init__(self, processors: int) -> None:
        self._lows, self._highs = [0], [processors]

    def take(self, need: int) -> ProcessorRanges:
        pieces: ProcessorRanges = []
        used = 0
        for low, high in zip(self._lows, self._highs, strict=True):
            if not need:
                break
            upto = min(high, low + need)
            need -= upto - low
            pieces.append((low, upto))
            if upto == high:
                used += 1
            else:
                self._lows[used] = upto
        del self._lows[:used], self._highs[:used]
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
    start_s, end_s = min(each[0] for each in assignments), max(each[1] for each in assignments)
    if end_s <= start_s:
        return None
    rows, width_s = min(count, ROWS_MAX), (end_s - start_s) / COLUMNS
    edges = [-(-row * count // rows) for row in range(rows + 1)]
    areas = [[0.0] * COLUMNS for _ in range(rows)]
    for from_s, to_s, pieces in assignments:
        overlaps = _columns(from_s - start_s, to_s - start_s, width_s)
        for low, high in pieces:
            for row in range(low * rows // count, (high - 1) * rows // count + 1):
                share = (min(high, edges[row + 1]) - max(low, edges[row])) / (edges[row + 1] - edges[row])
                area = areas[row]
                for column, part in overlaps:
                    area[column] += share * part
    shares = [[round(min(1.0, each), 2) for each in area] for area in areas]
    return Grid(start_s, end_s, edges, shares)


def _columns(from_s: float, to_s: float, width_s: float) -> list[tuple[int, float]]:
    """Return which columns a stretch of time covers, and what part of each."""
    first, last = int(from_s / width_s), min(COLUMNS - 1, int(to_s / width_s))
    return [
        (column, (min(to_s, (column + 1) * width_s) - max(from_s, column * width_s)) / width_s)
        for column in range(min(first, last), last + 1)
    ]
