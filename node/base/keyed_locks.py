"""Locks by name: of the tasks that use the same name only one goes on at a time, first come, first served.

A name takes memory only while it is locked or waited for.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import trio


class _Entry(msgspec.Struct):
    lock: trio.Lock = msgspec.field(default_factory=trio.Lock)
    users: int = 0


class KeyedLocks:
    """A lock for each name; `name in locks` while it is held or waited for."""

    def __init__(self) -> None:
        self._locks: dict[str, _Entry] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._locks

    @asynccontextmanager
    async def acquire(self, name: str, deadline_s: float = math.inf) -> AsyncIterator[None]:
        """Wait for the lock of a name. After the deadline (on trio's clock), go on without it."""
        entry = self._locks.setdefault(name, _Entry())
        entry.users += 1
        held = False
        try:
            with trio.move_on_at(deadline_s):
                await entry.lock.acquire()
                held = True
            yield
        finally:
            if held:
                entry.lock.release()
            entry.users -= 1
            if not entry.users:
                self._locks.pop(name, None)
