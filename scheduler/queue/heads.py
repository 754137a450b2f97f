"""Find the heads of the queue. A *head* is the best-ranked waiting job for at least one node of its scope.

A cluster of equal nodes with one partition has a single head, as in EASY backfilling. Jobs with the same scope form a
lane, and only the first job of a lane that can start may be a head. The search therefore merges the fronts of the
lanes, and its cost does not depend on the number of waiting jobs.
"""

from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush

from scheduler.queue.equivalence import ANY_QOS
from scheduler.queue.priority_queue import Lane
from scheduler.queue.scopes import NodeSet, Scope

SKIPPED_MAX = 50
"""The number of classes without a start time that the search passes in one lane. It bounds the duration of a pass."""


class HeadSearch:
    """Yields the key and the scope of each possible head, in rank order.

    After each job, the caller must call `protect`, `defer` or `skip`, or else place or remove the job.
    """

    def __init__(self, lanes: Iterable[Lane], usable: NodeSet, *, preempts: bool) -> None:
        # Each entry is (rank of the lane's next job, position of its class in the lane, lane).
        self._heap = [(lane.first, 0, lane) for lane in lanes if lane.first is not None]
        heapify(self._heap)
        self._usable = usable
        self._preempts = preempts
        self.protected: NodeSet = 0
        """The nodes that have a head so far."""
        self.contested: NodeSet = 0
        """The nodes that have a head or a deferred job so far."""
        self._protected_by_victims: dict[tuple[str, ...], NodeSet] = {}
        self._position = 0
        """The position of the next class to visit in the current lane."""

    def __iter__(self) -> Iterator[tuple[int, Scope]]:
        while self._heap:
            rank, self._position, lane = heappop(self._heap)
            if not self._unprotected(lane.scope):
                continue
            if lane.front(self._position) == rank:  # A job that starts leaves the lanes of all its partitions.
                yield rank.job, lane.scope
            if self._position < SKIPPED_MAX:
                next_rank = lane.front(self._position)
                if next_rank is not None:
                    heappush(self._heap, (next_rank, self._position, lane))

    def protect(self, scope: Scope, nodes: NodeSet) -> None:
        """Make the current job the head for `nodes`, which ends the search in its lane."""
        self.protected |= nodes
        self.contested |= nodes
        if scope.victims:
            self._protected_by_victims[scope.victims] = self._protected_by_victims.get(scope.victims, 0) | nodes
        self._position = SKIPPED_MAX

    def defer(self, nodes: NodeSet) -> None:
        """End the search in a deferred job's lane. Its `nodes` can have another head for the time until it starts."""
        self.contested |= nodes
        self._position = SKIPPED_MAX

    def skip(self) -> None:
        """Continue behind the current job and its class, because they have no start time."""
        self._position += 1

    def _unprotected(self, scope: Scope) -> NodeSet:
        """Return the nodes on which a job could use capacity that no better-ranked job is waiting for."""
        if not (scope.victims and self._preempts):
            return scope.nodes & self._usable & ~self.protected
        # The capacity of a job's victims is of no use to a head that may preempt only other QOS.
        if scope.victims == ANY_QOS:
            protected = self.protected
        else:
            protected = self._protected_by_victims.get(scope.victims, 0)
        return scope.by_preemption & self._usable & ~protected
