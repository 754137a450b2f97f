"""A failing background task does not stop its siblings."""

import trio

from node.base.supervision import RESTART_S, start_supervised


async def test_task_restarts_until_it_returns(autojump_clock):
    async def fail_twice(starts):
        starts.append(trio.current_time())
        if len(starts) < 3:
            raise KeyError

    starts = []
    async with trio.open_nursery() as nursery:
        start_supervised(nursery, fail_twice, starts)
    assert starts == [0, RESTART_S, 2 * RESTART_S]
