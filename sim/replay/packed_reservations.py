"""Plan the starts of the heads of `FastQueue`, as `scheduler.queue.reservation` does for the agents' queue."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from math import inf

from sim.replay.packed_nodes import PackedNodes

NO_NODES: frozenset[int] = frozenset()


class PackedReservation:
    """The shadow time and the held nodes of a request for `count` nodes."""

    __slots__ = ("_ahead", "_count", "_mask", "_nodes", "_times", "amount", "held", "is_stale", "run_s", "shadow_s")

    def __init__(self, nodes: PackedNodes, amount: int, mask: int, count: int, partition: str) -> None:
        self._nodes = nodes
        self.amount = amount
        self._mask = mask
        self._count = count
        self._times = nodes.earliest_times(amount, mask, partition)
        """The time at which the request fits on each node, regardless of holds."""
        self._ahead: Sequence[PackedReservation] = ()
        self.is_stale = True
        self.run_s = 0.0
        self.shadow_s = inf
        self.held = NO_NODES

    def update_times(self, changed: Iterable[int]) -> None:
        for index in changed:
            old_s = self._times.get(index)
            if old_s is not None:
                new_s = self._times[index] = self._nodes.earliest_s(index, self.amount, self._mask)
                if (new_s <= self.shadow_s or old_s <= self.shadow_s) and (new_s != old_s or self._ahead):
                    self.is_stale = True

    def is_current(self, ahead: Sequence[PackedReservation], run_s: float) -> bool:
        return not self.is_stale and ahead == self._ahead and run_s == self.run_s

    def plan(self, now_s: float, run_s: float, ahead: Sequence[PackedReservation]) -> frozenset[int]:
        """Plan the start around the better-ranked reservations `ahead`. Return the nodes whose holds were relaxed."""
        was_held = self.held
        old_shadow_s = self.shadow_s
        self.is_stale = False
        self.run_s = run_s
        self._ahead = ahead
        times = self._times.copy() if ahead else self._times
        self.shadow_s, self.held = _shadow_window(times, self._count)
        while ahead and self._postpone(times, max(now_s, self.shadow_s)):
            self.shadow_s, self.held = _shadow_window(times, self._count)
        return was_held if self.shadow_s > old_shadow_s else was_held - self.held

    def _postpone(self, times: dict[int, float], start_s: float) -> bool:
        """Postpone the nodes on which a start at `start_s` would delay a better job. Return whether there were any."""
        has_changed = False
        for other in self._ahead:
            if start_s + self.run_s <= other.shadow_s:
                continue
            for index in other.held & times.keys():
                if times[index] <= start_s:
                    both_fit_s = self._nodes.earliest_s(index, self.amount + other.amount, self._mask)
                    time_s = min(both_fit_s, other.shadow_s + other.run_s)
                    if time_s > times[index]:
                        times[index] = time_s
                        has_changed = True
        return has_changed


def _shadow_window(times: dict[int, float], count: int) -> tuple[float, frozenset[int]]:
    """Return the time at which `count` nodes are free, and the nodes that become free last before that time."""
    if count == 1:
        index = min(times, key=times.__getitem__)
        return times[index], frozenset((index,))
    order = sorted(times, key=times.__getitem__)
    shadow_s = times[order[count - 1]]
    end = bisect_right(order, shadow_s, key=times.__getitem__)
    return shadow_s, frozenset(order[end - count : end])
