"""Plan the copies of immutable content, such as images, uploads and artifacts. This module is pure.

There is no index and no coordinator. A node that needs an item counts its holders, and requests copies until there are
enough. Targets are chosen by rendezvous hashing, so nodes that need the same item choose the same hosts. The planner
never removes a copy.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

COPIES = 2
"""The default number of copies, with which content survives the loss of any one host."""
FAILURES_PER_ROUND_MAX = 5
RETRY_S = 10.0
"""The pause after a round in which no host took a copy. It doubles with each further one."""


class Goal(NamedTuple):
    """Where copies belong, and how many.

    `hosts`: the reachable nodes that have a permanent disk of their own. Only their copies count.
    `leaving`: the drained hosts, which may be removed next. They must not have all copies of an item.
    """

    hosts: frozenset[str]
    leaving: frozenset[str] = frozenset()
    copies: int = COPIES

    def targets(self, holders: Iterable[str]) -> frozenset[str]:
        """Return the hosts on which another copy would bring an item closer to the goal."""
        counted = self.hosts.intersection(holders)
        if len(counted) < self.copies:
            return self.hosts - counted
        if counted <= self.leaving:
            return self.hosts - self.leaving
        return frozenset()


@dataclass(slots=True)
class _State:
    due_s: float
    holders: frozenset[str] = frozenset()
    failed: frozenset[str] = frozenset()
    """The hosts that did not take a copy in the current round."""
    failures: Counter[str] = field(default_factory=Counter)
    """The failures of each host since the item last had enough copies."""
    retry_s: float = RETRY_S


def preferred_hosts(item: str, hosts: Iterable[str]) -> list[str]:
    """Return hosts in rendezvous order, which spreads the copies evenly and lets readers guess them."""
    return sorted(hosts, key=lambda host: hashlib.sha256(f"{item}{host}".encode()).digest())


def counted_holders(holders: Collection[str], diskless: Collection[str]) -> list[str]:
    """Return the holders that a report counts. Copies that exist only on diskless hosts count as a single one."""
    return [host for host in holders if host not in diskless] or sorted(holders)[:1]


class CopyPlanner:
    """One node's plan for one kind of content.

    An item's round starts with `on_counted`, and then alternates `next_target` and `on_copied` until there is no
    target. A new item is first counted after `first_check_s`. It is counted again every `recheck_s`, because a copy can
    be evicted, and whenever a host fails.
    """

    def __init__(self, first_check_s: float, recheck_s: float) -> None:
        self._first_check_s = first_check_s
        self._recheck_s = recheck_s
        self._goal = Goal(frozenset())
        self._items: dict[str, _State] = {}
        self._has_started = False

    def set_goal(self, goal: Goal) -> None:
        if goal == self._goal:
            return
        has_lost_host = not self._goal.hosts <= goal.hosts
        self._goal = goal
        for state in self._items.values():
            if has_lost_host or self._goal.targets(state.holders):
                state.due_s = -inf

    def set_needed(self, items: Iterable[str], now_s: float) -> None:
        """Replace the set of items. Those of the first call are due at once, as hosts may have failed before it."""
        due_s = now_s + self._first_check_s if self._has_started else now_s
        self._has_started = True
        self._items = {item: self._items.get(item) or _State(due_s) for item in items}

    def due(self, now_s: float) -> list[str]:
        """Return the items whose holders must be counted."""
        return [item for item, state in self._items.items() if state.due_s <= now_s]

    def holders(self, item: str) -> frozenset[str]:
        """Return the reachable hosts that have confirmed a copy since the start of the item's latest round."""
        state = self._items.get(item)
        return frozenset() if state is None else state.holders & self._goal.hosts

    def on_counted(self, item: str, holders: Iterable[str], now_s: float) -> None:
        """Start a round. Call this only when the item's previous round is over."""
        state = self._items.setdefault(item, _State(now_s))
        state.holders = frozenset(holders)
        state.due_s = now_s + self._recheck_s
        if not self._goal.targets(state.holders):
            state.failures.clear()
            state.retry_s = RETRY_S
        elif state.failed:
            state.retry_s = min(2 * state.retry_s, self._recheck_s)
        state.failed = frozenset()

    def next_target(self, item: str) -> str | None:
        """Return the host that should store the next copy, or None if no copy is needed or possible now."""
        state = self._items.get(item)
        if state is None or not state.holders or len(state.failed) >= FAILURES_PER_ROUND_MAX:
            return None
        candidates = preferred_hosts(item, self._goal.targets(state.holders) - state.failed)
        return min(candidates, key=lambda host: (state.failures[host], host in self._goal.leaving), default=None)

    def on_copied(self, item: str, host: str, now_s: float, *, succeeded: bool) -> None:
        state = self._items.get(item)
        if state is None:
            return
        if succeeded:
            state.holders |= {host}
        else:
            state.failed |= {host}
            state.failures[host] += 1
            state.due_s = min(state.due_s, now_s + state.retry_s)
