"""Named timers on one heap. The caller supplies the current time.

Deletion is lazy. A rescheduled or cancelled timer stays in the heap until it reaches the top, so every operation takes
O(log n).
"""

import heapq
from collections.abc import Callable

from scheduler.core.effects import Effects

Key = tuple[str, object]
Handler = Callable[..., object]
"""The callback for one kind of timer. It receives the effects, and the key's detail if that is not None."""


class Timers:
    """A set of timers, with at most one deadline for each (kind, detail) key."""

    def __init__(self) -> None:
        self._at: dict[Key, tuple[float, int]] = {}
        """The current deadline and mark of each timer."""
        self._heap: list[tuple[float, int, Key]] = []
        """Entries of (deadline, mark, key). An entry that differs from `_at` is stale."""
        self.mark = 0
        """A counter that increases with each `set`. It distinguishes existing timers from those that are set later."""
        self._handlers: dict[str, Handler] = {}

    def handle(self, **handlers: Handler) -> None:
        """Register the handlers for the given kinds of timers."""
        self._handlers.update(handlers)

    def fire(self, fx: Effects, key: Key) -> None:
        """Run the handler of an expired timer. A kind without a handler is a bug in the code that set the timer."""
        kind, detail = key
        if detail is None:
            self._handlers[kind](fx)
        else:
            self._handlers[kind](fx, detail)

    def set(self, key: Key, at: float) -> None:
        """Set a timer's deadline, replacing any previous deadline for this key."""
        self.mark += 1
        self._at[key] = (at, self.mark)
        heapq.heappush(self._heap, (at, self.mark, key))
        if len(self._heap) > 64 + 4 * len(self._at):  # Most entries are stale.
            self._compact()

    def set_if_unset(self, key: Key, at: float) -> None:
        """Set a timer's deadline unless the key already has one."""
        if key not in self._at:
            self.set(key, at)

    def cancel(self, key: Key) -> None:
        self._at.pop(key, None)

    def due_s(self, key: Key) -> float | None:
        if key not in self._at:
            return None
        due_s, _ = self._at[key]
        return due_s

    def next(self) -> float | None:
        self._drop_stale()
        if not self._heap:
            return None
        due_s, _, _ = self._heap[0]
        return due_s

    def pop_due(self, now: float, mark: int) -> Key | None:
        """Remove and return the earliest key that is due at `now`, or None.

        Timers that were set after `mark` are left for a later event. This prevents an infinite loop if a handler sets
        its own timer to expire immediately.
        """
        self._drop_stale()
        if not self._heap:
            return None
        due_s, timer_mark, key = self._heap[0]
        if due_s > now or timer_mark > mark:
            return None
        heapq.heappop(self._heap)
        del self._at[key]
        return key

    def _drop_stale(self) -> None:
        while self._heap:
            due_s, mark, key = self._heap[0]
            if self._at.get(key) == (due_s, mark):
                return
            heapq.heappop(self._heap)

    def _compact(self) -> None:
        self._heap = [(due_s, mark, key) for key, (due_s, mark) in self._at.items()]
        heapq.heapify(self._heap)
