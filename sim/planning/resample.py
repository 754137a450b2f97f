"""Resample a trace by days, to estimate how robust a simulation result is.

This is a block bootstrap (Künsch, Annals of Statistics 17, 1989). The trace is split into one-day blocks, which are
drawn with replacement until the original length is reached. Each job keeps its time of day, size and owner. Bursts
within a day are preserved, so a busy day can occur twice or not at all. A trace shorter than two weeks is split into 14
equal blocks instead. The same seed always produces the same resample.
"""

import random
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from math import ceil

from sim.replay.tasks import Visit
from sim.replay.workload import DAY_S, Workload

BLOCKS_MIN = 14


def resample_jobs(workload: Workload, seed: int) -> Workload:
    """Return a resampled workload with the same time span and about the same number of jobs."""
    blocks = _blocks(workload.submit_s, seed)
    jobs = [(job, shift_s) for start, end, shift_s in blocks for job in range(start, end)]
    drawn = workload.select([job for job, _ in jobs])
    drawn.name = f"{workload.name}, resample {seed}"
    drawn.submit_s = [workload.submit_s[job] + shift_s for job, shift_s in jobs]
    drawn.recorded_waits_s = []
    return drawn


def resample_visits(visits: Sequence[Visit], seed: int) -> list[Visit]:
    """Return resampled visits with the same time span. Each visit keeps its duration."""
    times = [visit.arrive_s for visit in visits]
    return [
        visit._replace(arrive_s=visit.arrive_s + shift_s, leave_s=visit.leave_s + shift_s)
        for start, end, shift_s in _blocks(times, seed)
        for visit in visits[start:end]
    ]


def _blocks(times: Sequence[float], seed: int) -> Iterator[tuple[int, int, float]]:
    """Yield (start index, end index, time shift) for each drawn block, in the new chronological order."""
    if not times:
        return
    first = times[0]
    span_s = times[-1] - times[0]
    block_s = DAY_S if span_s >= BLOCKS_MIN * DAY_S else (span_s / BLOCKS_MIN or 1.0)
    # A job that is submitted a whole number of days after the first one starts a day of its own.
    count = int(span_s // DAY_S) + 1 if block_s == DAY_S else max(1, ceil(span_s / block_s))
    cuts = [bisect_left(times, first + index * block_s) for index in range(count)] + [len(times)]
    rng = random.Random(f"resample {seed}")
    for index in range(count):
        drawn = rng.randrange(count)
        yield cuts[drawn], cuts[drawn + 1], (index - drawn) * block_s
