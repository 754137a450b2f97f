"""Limit concurrent notification deliveries per receiver, per owner and in total.

An unresponsive receiver therefore delays only its own notifications. An owner with many such receivers does not delay
other owners.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager

import trio

AT_ONCE_MAX = 64
OWNER_AT_ONCE_MAX = 8
RECEIVER_AT_ONCE_MAX = 2


class DeliveryLimiter:
    """The concurrency limits for deliveries. Each limiter exists only while a delivery holds it or waits for it."""

    def __init__(self) -> None:
        self._limits: dict[Hashable, trio.CapacityLimiter] = {}

    @asynccontextmanager
    async def slot(self, owner: str, receiver: str) -> AsyncIterator[None]:
        """Hold a delivery slot while the block runs.

        The receiver's limit is acquired first, so that a notification waiting for it does not occupy a shared slot.
        """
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
