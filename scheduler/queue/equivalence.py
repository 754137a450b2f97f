"""Describe a waiting job by its rank and by its equivalence class, which it shares with all identical requests."""

from collections.abc import Iterable
from itertools import repeat
from math import inf
from typing import NamedTuple

from scheduler.model.job import Constraint
from scheduler.model.messages import PendingJob
from scheduler.model.resources import Resources
from scheduler.placement.components import Members, members_in
from scheduler.placement.flexible import LayoutSearch, search_in, shape_in
from scheduler.queue.rank import Rank

ANY_QOS = ("",)


class EquivalenceClass(NamedTuple):
    """The request that the jobs of one class share.

    `amount` is needed on one node or, for a gang, on each of `nodes` different nodes. `nodes` is 0 for other jobs.
    For a flexible gang, both are minimums.
    """

    amount: Resources
    constraints: tuple[Constraint, ...]
    nodes: int
    estimate_s: float
    victims: tuple[str, ...] = ()
    """The QOS whose lower-tier tasks the jobs may preempt, or `ANY_QOS`."""
    not_before_s: float = -inf
    """For deferred jobs, the end of the operator's reservation that they wait for."""
    in_reservation: bool = False

    @property
    def is_deferred(self) -> bool:
        """Whether the jobs are only planned. Their homes report them again when they may start."""
        return self.not_before_s > -inf

    @property
    def overtakes_deferred(self) -> bool:
        """Whether the jobs ignore deferred jobs, which would block them for a whole reservation."""
        return self.in_reservation or self.estimate_s == inf

    @property
    def members(self) -> Members:
        """The different requests of a heterogeneous gang's nodes. `amount` is a lower bound for them."""
        return members_in(self.constraints) if self.nodes else ()

    @property
    def search(self) -> LayoutSearch | None:
        """The search for a flexible gang's layout."""
        return search_in(self.constraints) if self.nodes else None

    @property
    def untimed(self) -> EquivalenceClass:
        """The same request without its run time."""
        return self._replace(estimate_s=0.0)

    def amounts_on(self, nodes: Iterable[str]) -> dict[str, Resources]:
        """Map the nodes that were chosen for a job, in rank order, to the amount that it needs on each."""
        return dict(zip(nodes, self.members or repeat(self.amount), strict=False))


def equivalence_class(pending: PendingJob) -> EquivalenceClass:
    amount = pending.request
    if pending.nodes:
        shape = shape_in(pending.constraints)
        amount = amount * pending.per_node if shape is None else shape.amount(shape.smallest_share)
    victims = ANY_QOS if pending.victims is None else pending.victims
    if pending.tier <= 0:
        victims = ()
    return EquivalenceClass(
        amount, pending.constraints, pending.nodes, pending.estimate_s, victims, in_reservation=pending.in_reservation
    )


class QueuedJob(NamedTuple):
    """A job as it waits in one partition."""

    job: int
    rank: Rank
    eq_class: EquivalenceClass
    images: tuple[bytes, ...] = ()
    has_sizes: bool = False
    """Whether the job's other entries are other rows of a sweep, which this entry must not delay."""

    @property
    def key(self) -> int:
        """The `queue_key` of the job in this partition."""
        return self.rank.job
