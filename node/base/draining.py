"""Let a server finish its requests after it has been cancelled."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio


@asynccontextmanager
async def open_draining_nursery(drain_s: float) -> AsyncIterator[trio.Nursery]:
    """Open a nursery whose tasks may run for `drain_s` after the block, even after an error or a cancellation."""
    left = trio.Event()

    async def shield_tasks(task_status: trio.TaskStatus[trio.Nursery]) -> None:
        async with trio.open_nursery() as shielded:
            shielded.cancel_scope.shield = True
            task_status.started(shielded)
            await left.wait()
            shielded.cancel_scope.relative_deadline = drain_s

    async with trio.open_nursery() as nursery:
        with trio.CancelScope(shield=True):  # A cancelled `start` would wait for the shielded task forever.
            tasks = await nursery.start(shield_tasks)
        try:
            yield tasks
        finally:
            left.set()
