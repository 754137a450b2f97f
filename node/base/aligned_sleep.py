"""Align the wakeups of an agent's periodic tasks, so that an idle agent wakes up less often.

Waking a process costs more than the little work that these tasks do. Tasks that need no exact timing therefore use
`aligned_sleep` and wake up together.
"""

import math

import trio


async def aligned_sleep(seconds: float) -> None:
    """Sleep for `seconds`, or up to one second less, so as to wake up on a whole second of trio's clock."""
    now_s = trio.current_time()
    until_s = math.floor(now_s + seconds)
    await trio.sleep_until(until_s if until_s > now_s else now_s + seconds)
