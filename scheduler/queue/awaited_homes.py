"""Decide whether a new queue leader lacks the quota usage of a home whose tasks may be running."""

from collections.abc import Iterable

from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Membership


class AwaitedHomes:
    """The homes that have not reported to this leader.

    One that stays unreachable counts for only `wait_s`, so that a dead host cannot block all jobs with a quota.
    """

    def __init__(self, view: ClusterView, wait_s: float) -> None:
        self._view = view
        self._wait_s = wait_s
        self._unreachable_since_s: dict[str, float] = {}
        self._unreported: dict[str, float] = {}
        self._with_tasks: set[str] = set()

    def on_unreachable(self, now: float, home: str) -> None:
        self._unreachable_since_s.setdefault(home, now)

    def on_up(self, home: str) -> None:
        self._unreachable_since_s.pop(home, None)

    def begin(self, now: float) -> None:
        """Await all known homes, because this node has become the leader."""
        since_s = self._unreachable_since_s
        self._unreported = {node.name: since_s.get(node.name, now) + self._wait_s for node in self._view.nodes()}
        self._with_tasks.clear()

    def on_reported(self, home: str, homes_of_its_tasks: Iterable[str] = ()) -> None:
        """Stop waiting for a home that has reported or was removed."""
        self._unreported.pop(home, None)
        self._with_tasks.update(homes_of_its_tasks)

    def until_s(self, now: float) -> float:
        """Return the time until which usage is unknown, or `now` if it is known."""
        deadlines_s = [due_s for home, due_s in self._unreported.items() if self._may_have_tasks(home)]
        return max([now, *deadlines_s])

    def _may_have_tasks(self, home: str) -> bool:
        node = self._view.get(home)
        if node is None or (home in self._view.removed and not node.alive):
            return False
        if node.alive or home in self._with_tasks:
            return True
        host_may_be_up = node.membership in (Membership.DOWN, Membership.LEFT)
        return host_may_be_up and node.report is not None and node.report.committed.cpu_milli > 0
