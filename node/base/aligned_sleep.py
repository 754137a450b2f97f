"""Aligns an agent's periodic tasks, so that an idle agent wakes up less often.

Each time a process wakes costs more than the little that it does then. So tasks that need no exact time sleep here, and
wake together.
"""

from __future__ import annotations

import math

import trio


async def aligned_sleep(seconds: float) -> None:
    """Sleep for this time or up to a second less, until a whole second on trio's clock."""
    now_s = trio.current_time()
    until_s = math.floor(now_s + seconds)
    await trio.sleep_until(until_s if until_s > now_s else now_s + seconds)
