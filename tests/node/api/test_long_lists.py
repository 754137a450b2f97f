"""Tests that listing very many jobs does not block the event loop."""

from collections import Counter

import trio

from node.api.jobs.list_rows import collect


async def test_concurrent_readers_share_one_batch_per_turn_of_the_event_loop():
    turn = 0
    batches_by_turn = Counter()

    def batches():
        for _ in range(5):
            batches_by_turn[turn] += 1
            yield []

    building = trio.Lock()
    async with trio.open_nursery() as readers:
        for _ in range(10):
            readers.start_soon(collect, batches(), building, 0)
        while readers.child_tasks:
            turn += 1
            await trio.lowlevel.checkpoint()
    assert batches_by_turn.total() == 50
    assert max(batches_by_turn.values()) <= 2, "trio runs ready tasks in random order, so two may be consecutive"
