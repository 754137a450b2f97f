"""Locks that are identified by name.

Only one task at a time holds the lock for a name, and waiters acquire it in FIFO order. A lock uses memory only while a
task holds it or waits for it.
"""

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import trio


class _Entry(msgspec.Struct):
    lock: trio.Lock = msgspec.field(default_factory=trio.Lock)
    users: int = 0


class KeyedLocks:
    """A collection of named locks. `name in locks` is true while a task holds that lock or waits for it."""

    def __init__(self) -> None:
        self._locks: dict[str, _Entry] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._locks

    @asynccontextmanager
    async def acquire(self, name: str, deadline_s: float = math.inf) -> AsyncIterator[None]:
        """Hold the lock for `name` during the block.

        If the lock is not acquired by `deadline_s` (on trio's clock), the block runs without the lock.
        """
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
