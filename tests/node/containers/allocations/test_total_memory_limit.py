"""Tests that the limit of all tasks together follows a node whose memory was lowered."""

from types import SimpleNamespace

import trio

from node.containers.allocations.monitoring.memory_watch import MemoryWatch


async def test_lower_limit_is_set_once_the_tasks_fit(nursery, autojump_clock):
    used_bytes = 500
    limits = []
    throttler = SimpleNamespace(used_bytes=lambda: used_bytes, set_total_limit=limits.append)
    nursery.start_soon(MemoryWatch(throttler, 400, lambda: 400, {}.get).run, list, [].append)
    await trio.sleep(5)
    assert limits == []
    used_bytes = 250
    await trio.sleep(5)
    assert limits == [400]
