"""Named timers on one heap: set, move, cancel, do what is due. Owns no clock.

Lazy deletion: a moved or cancelled alarm stays in the heap until it surfaces, so every operation is O(log n).
"""

from __future__ import annotations

import heapq
from collections.abc import Callable

from scheduler.core.effects import Effects

Key = tuple[str, object]
Handler = Callable[..., object]
"""Does what a kind of timer is for; takes the detail, too, where there is one."""


class Timers:
    """One time for each key (kind, detail)."""

    def __init__(self) -> None:
        self._at: dict[Key, tuple[float, int]] = {}
        self._heap: list[tuple[float, int, Key]] = []
        self.mark = 0
        """Tells timers set before now from those set later."""
        self._handlers: dict[str, Handler] = {}

    def handle(self, **handlers: Handler) -> None:
        """Say what timers of these kinds do."""
        self._handlers.update(handlers)

    def fire(self, fx: Effects, key: Key) -> None:
        """Do what a timer that was due is for; a kind that nobody handles is a bug where it was set."""
        kind, detail = key
        self._handlers[kind](fx) if detail is None else self._handlers[kind](fx, detail)

    def set(self, key: Key, at: float) -> None:
        """Ring at `at`, instead of any earlier setting of this key."""
        self.mark += 1
        self._at[key] = (at, self.mark)
        heapq.heappush(self._heap, (at, self.mark, key))
        if len(self._heap) > 64 + 4 * len(self._at):
            self._compact()

    def set_if_unset(self, key: Key, at: float) -> None:
        """Ring at `at` unless the key has a time already."""
        if key not in self._at:
            self.set(key, at)

    def cancel(self, key: Key) -> None:
        self._at.pop(key, None)

    def due_s(self, key: Key) -> float | None:
        return self._at[key][0] if key in self._at else None

    def next(self) -> float | None:
        self._drop_stale()
        return self._heap[0][0] if self._heap else None

    def pop_due(self, now: float, mark: int) -> Key | None:
        """Remove and return the earliest key that is due at `now`, or None.

        A timer set after `mark` is left for the next call, so that one which sets itself again at once can't loop for
        ever.
        """
        self._drop_stale()
        if not self._heap or self._heap[0][0] > now or self._heap[0][1] > mark:
            return None
        key = heapq.heappop(self._heap)[2]
        del self._at[key]
        return key

    def _drop_stale(self) -> None:
        while self._heap and self._at.get(self._heap[0][2]) != self._heap[0][:2]:
            heapq.heappop(self._heap)

    def _compact(self) -> None:
        self._heap = [(at, count, key) for key, (at, count) in self._at.items()]
        heapq.heapify(self._heap)
