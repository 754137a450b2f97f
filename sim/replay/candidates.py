"""An ordered collection of backfill candidates that can be searched by size and duration.

The EASY planner in `backfill.py` supplies the limits for each search. Jobs are stored in bounded blocks. Each block
caches its smallest processor count and shortest estimate, so a pass over thousands of waiting jobs inspects only a few.
"""

from bisect import bisect_left
from typing import NamedTuple

BLOCK_MAX = 64

Key = tuple[float, int]


class WaitingJob(NamedTuple):
    """A waiting job with its processor count, run time estimate and arrival sequence number."""

    job: int
    need: int
    estimate_s: float
    arrival: int


class _Block:
    """Up to `BLOCK_MAX` waiting jobs in order. Parallel lists are used because a pass mostly reads the numbers."""

    __slots__ = ("estimates", "jobs", "keys", "min_need", "needs", "shortest_s")

    def __init__(self, keys: list[Key], jobs: list[WaitingJob]) -> None:
        self.keys = keys
        self.jobs = jobs
        self.needs = [job.need for job in jobs]
        self.estimates = [job.estimate_s for job in jobs]
        self.summarise()

    def summarise(self) -> None:
        self.min_need = min(self.needs)
        self.shortest_s = min(self.estimates)

    def insert(self, position: int, key: Key, job: WaitingJob) -> None:
        self.keys.insert(position, key)
        self.jobs.insert(position, job)
        self.needs.insert(position, job.need)
        self.estimates.insert(position, job.estimate_s)
        self.min_need = min(self.min_need, job.need)
        self.shortest_s = min(self.shortest_s, job.estimate_s)

    def remove(self, position: int) -> None:
        del self.keys[position], self.jobs[position], self.needs[position], self.estimates[position]


class Candidates:
    """Waiting jobs sorted by (order, arrival).

    The caller chooses `order`. Use the same value for all jobs to sort by arrival.
    """

    __slots__ = ("_blocks", "_firsts", "count")

    def __init__(self) -> None:
        self._blocks: list[_Block] = []
        self._firsts: list[Key] = []
        self.count = 0

    def add(self, order: float, job: WaitingJob) -> None:
        key = (order, job.arrival)
        self.count += 1
        if not self._blocks:
            self._blocks.append(_Block([key], [job]))
            self._firsts.append(key)
            return
        index = max(0, bisect_left(self._firsts, key) - 1)
        block = self._blocks[index]
        block.insert(bisect_left(block.keys, key), key, job)
        self._firsts[index] = block.keys[0]
        if len(block.keys) > BLOCK_MAX:
            half = BLOCK_MAX // 2
            self._blocks[index : index + 1] = [
                _Block(block.keys[:half], block.jobs[:half]),
                _Block(block.keys[half:], block.jobs[half:]),
            ]
            self._firsts[index : index + 1] = [block.keys[0], block.keys[half]]

    def remove(self, order: float, job: WaitingJob) -> None:
        key = (order, job.arrival)
        index = bisect_left(self._firsts, key)
        if index == len(self._firsts) or self._firsts[index] != key:
            index -= 1
        block = self._blocks[index]
        block.remove(bisect_left(block.keys, key))
        self._refresh_block(index)
        self.count -= 1

    def has_job_within(self, free: int) -> bool:
        """Return whether any job needs at most `free` processors."""
        for block in self._blocks:  # noqa: SIM110 - hot path; a generator is three times slower
            if block.min_need <= free:
                return True
        return False

    def pick(self, now_s: float, free: int, shadow_s: float, extra: int) -> list[WaitingJob]:
        """Remove and return, in order, the jobs that may start now.

        A job may start if it needs at most `free` processors, and either is estimated to finish by `shadow_s` or needs
        at most `extra`. Each selected job reduces the amounts available to later jobs.
        """
        picked: list[WaitingJob] = []
        index = 0
        while index < len(self._blocks) and free > 0:
            block = self._blocks[index]
            min_need = block.min_need
            if min_need > free or (min_need > extra and now_s + block.shortest_s > shadow_s):
                index += 1
                continue
            chosen = []
            for position, need in enumerate(block.needs):
                if need > free:
                    continue
                if now_s + block.estimates[position] > shadow_s:
                    if need > extra:
                        continue
                    extra -= need
                free -= need
                chosen.append(position)
            if not chosen:
                index += 1
                continue
            picked += [block.jobs[position] for position in chosen]
            for position in reversed(chosen):
                block.remove(position)
            if not self._refresh_block(index):
                index += 1
        self.count -= len(picked)
        return picked

    def _refresh_block(self, index: int) -> bool:
        """Update a block's summary after removals. Return whether the block was deleted because it is empty."""
        block = self._blocks[index]
        if block.keys:
            block.summarise()
            self._firsts[index] = block.keys[0]
            return False
        del self._blocks[index], self._firsts[index]
        return True
