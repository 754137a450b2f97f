"""Bounds how many notifications are sent at once: to one receiver, for one owner, and in all.

So a receiver that does not answer delays only its own notifications, and an owner who has many of these only their own.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager

import trio

AT_ONCE_MAX, OWNER_AT_ONCE_MAX, RECEIVER_AT_ONCE_MAX = 64, 8, 2


class DeliveryLimiter:
    """A limit exists only while something waits for it."""

    def __init__(self) -> None:
        self._limits: dict[Hashable, trio.CapacityLimiter] = {}

    @asynccontextmanager
    async def slot(self, owner: str, receiver: str) -> AsyncIterator[None]:
        """Wait for the receiver first, so that a waiting notification takes no place from others."""
        async with (
            self._limit((owner, receiver), RECEIVER_AT_ONCE_MAX),
            self._limit(owner, OWNER_AT_ONCE_MAX),
            self._limit(None, AT_ONCE_MAX),
        ):
            yield

    @asynccontextmanager
    async def _limit(self, key: Hashable, count_max: int) -> AsyncIterator[None]:
        limit = self._limits.setdefault(key, trio.CapacityLimiter(count_max))
        try:
            async with limit:
                yield
        finally:
            if not limit.borrowed_tokens and not limit.statistics().tasks_waiting:
                self._limits.pop(key, None)
