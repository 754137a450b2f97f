"""A model of unsynced commits on a virtual disk, some of which a power failure can lose.

A commit is synced, together with all earlier commits, unless it touches only host-local tables. Those tables describe
state that is lost with the host anyway.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from scheduler.core.records import HOST_LOCAL_TABLES
from scheduler.model.actions import Change, Put

UNSYNCED_MAX = 1000
"""The maximum number of commits that a power failure can lose. A real system writes its pages back much earlier."""

Tables = dict[str, dict[str, bytes]]
Undo = tuple[str, str, bytes | None]
"""A table, a key and the previous value, or None if the key was absent."""


@dataclass(slots=True)
class CommitLog:
    """An undo log of the commits since the last sync, oldest first."""

    lost: int = 0
    _unsynced: list[list[Undo]] = field(default_factory=list)

    def commit(self, disk: Tables, changes: Sequence[Change], before_change: Callable[[Change], None]) -> None:
        """Apply `changes` as one commit, calling `before_change` before each change is applied."""
        undo: list[Undo] = []
        for change in changes:
            before_change(change)
            undo.append((change.table, change.key, disk[change.table].get(change.key)))
            if isinstance(change, Put):
                disk[change.table][change.key] = change.value
            else:
                disk[change.table].pop(change.key, None)
        if any(change.table not in HOST_LOCAL_TABLES for change in changes):
            self._unsynced.clear()
        elif undo:
            self._unsynced = [*self._unsynced[-UNSYNCED_MAX + 1 :], undo]

    def lose_power(self, disk: Tables, rng: random.Random) -> int:
        """Undo a random number of the most recent unsynced commits, and return that number."""
        surviving = rng.randint(0, len(self._unsynced))
        lost = self._unsynced[surviving:]
        self._unsynced = []
        for commit in reversed(lost):
            for table, key, previous_value in reversed(commit):
                if previous_value is None:
                    disk[table].pop(key, None)
                else:
                    disk[table][key] = previous_value
        self.lost += len(lost)
        return len(lost)

    def clear(self) -> None:
        """Discard the undo log after the disk has been lost or replaced."""
        self._unsynced.clear()
