"""Hold each licence for the best-ranked job that is waiting for it, by the same rule as the capacity of a node.

The job's shadow time is the earliest time at which both its licences and its nodes can be free. Another job may take
the licence if it finishes by then, or if enough units remain at that time. A job that has no such time, or that another
quota blocks, holds nothing. While a job lacks a licence, it holds no nodes.
"""

from collections.abc import Callable
from math import inf

from sortedcontainers import SortedList

from scheduler.model.messages import Draws
from scheduler.model.settings import TASKS
from scheduler.queue.equivalence import EquivalenceClass, QueuedJob
from scheduler.queue.quotas import LicenceHold, QuotaTracker
from scheduler.queue.rank import Rank
from scheduler.settings.licence_releases import is_licence

_Demand = tuple[Draws, EquivalenceClass]


class LicencePlanner:
    """The waiting jobs that need licences, grouped by their demand. It sets the holds in `quotas`."""

    def __init__(self, quotas: QuotaTracker) -> None:
        self._quotas = quotas
        self._jobs: dict[int, tuple[_Demand, Rank]] = {}
        self._groups: dict[_Demand, SortedList[Rank]] = {}

    @property
    def is_idle(self) -> bool:
        return not self._jobs and not self._quotas.holds

    def __contains__(self, key: int) -> bool:
        return key in self._jobs

    def add(self, queued: QueuedJob, draws: Draws) -> None:
        """Add or update a waiting job. It is ignored if it needs no licence or is deferred."""
        self.remove(queued.key)
        if draws and not queued.eq_class.is_deferred and any(is_licence(name) for name, _ in draws):
            demand = draws, queued.eq_class.untimed
            self._jobs[queued.key] = demand, queued.rank
            self._groups.setdefault(demand, SortedList()).add(queued.rank)

    def remove(self, key: int) -> None:
        if key in self._jobs:
            demand, rank = self._jobs.pop(key)
            self._groups[demand].remove(rank)
            if not self._groups[demand]:
                del self._groups[demand]

    def plan(self, now: float, nodes_free_s: Callable[[EquivalenceClass], float]) -> None:
        """Choose the job that each licence is held for. `nodes_free_s` returns when a job's nodes can be free."""
        holds: dict[str, LicenceHold] = {}
        group_heads = sorted((ranks[0], demand) for demand, ranks in self._groups.items())
        for rank, (draws, eq_class) in group_heads:
            counts = {name: amount.get(TASKS) for name, amount in draws if is_licence(name)}
            if counts.keys() <= holds.keys():
                continue
            other_draws = tuple((name, amount) for name, amount in draws if name not in counts)
            if not self._quotas.units_left(other_draws):
                continue
            licences_free_s = max(self._quotas.earliest_free_s(name, count) for name, count in counts.items())
            shadow_s = max(licences_free_s, nodes_free_s(eq_class))
            if shadow_s == inf:
                continue
            for name, count in counts.items():
                released = self._quotas.released_by(name, now, shadow_s)
                holds.setdefault(name, LicenceHold(rank, shadow_s, max(0, count - released)))
        self._quotas.set_holds(now, holds)
