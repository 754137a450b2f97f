"""Tests that listing very many jobs does not block the event loop."""

from __future__ import annotations

from typing import Any

import trio

from node.api.jobs.job_list import local_jobs
from scheduler.job_list import JobFilter


async def test_listing_many_jobs_yields_to_the_event_loop_between_batches() -> None:
    turns, seen = 0, []

    async def take_turns() -> None:
        nonlocal turns
        while True:
            turns += 1
            await trio.lowlevel.checkpoint()

    class Jobs:
        def jobs_in_batches(self, _: JobFilter) -> Any:
            for _part in range(5):
                seen.append(turns)
                yield []

    jobs: Any = Jobs()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_turns)
        await trio.lowlevel.checkpoint()
        await local_jobs(jobs, JobFilter())
        nursery.cancel_scope.cancel()
    assert len(set(seen)) >= 3, "trio runs ready tasks in random order, so two batches may be consecutive"
