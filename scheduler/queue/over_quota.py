"""Store the waiting jobs that an exhausted quota blocks, and release them as the quota becomes free.

Jobs with the same quota amounts and the same request form a group. If the first job of a group cannot start, neither
can the others. A group therefore releases only as many jobs as its quotas allow, best rank first, and it is checked
only when its blocking quota is relaxed or one of its released jobs leaves the queue. The cost of a finished task does
not depend on the number of blocked jobs.
"""

from collections.abc import Iterator

from sortedcontainers import SortedList

from scheduler.model.messages import Draws
from scheduler.queue.equivalence import EquivalenceClass
from scheduler.queue.quotas import QuotaTracker
from scheduler.queue.rank import Rank

GroupKey = tuple[Draws, EquivalenceClass]
NOT_BLOCKED = "", ""


class _Group:
    __slots__ = ("key", "limit", "ranks")

    def __init__(self, key: GroupKey) -> None:
        self.key = key
        self.limit = NOT_BLOCKED
        """The quota and dimension that blocked the group most recently."""
        self.ranks: SortedList[Rank] = SortedList()


class OverQuota:
    """The blocked jobs, indexed by the quota that blocks them."""

    def __init__(self, quotas: QuotaTracker) -> None:
        self._quotas = quotas
        self._jobs: dict[int, tuple[_Group, Rank]] = {}
        self._groups: dict[GroupKey, _Group] = {}
        self._by_quota: dict[str, dict[_Group, None]] = {}
        self._due: dict[_Group, None] = {}

    def __len__(self) -> int:
        return len(self._jobs)

    def __iter__(self) -> Iterator[int]:
        return iter(self._jobs)

    def __contains__(self, job: int) -> bool:
        return job in self._jobs

    @property
    def has_work(self) -> bool:
        """Whether `release` may return any jobs."""
        return bool(self._due or self._quotas.relaxed)

    @property
    def is_blocking_relaxed(self) -> bool:
        """Whether a quota that blocks a job has been relaxed since the last `release`."""
        return any(name in self._by_quota for name in self._quotas.relaxed)

    def waits_for(self, draws: Draws) -> bool:
        """Return whether one of these quotas blocks a job."""
        return any(name in self._by_quota for name, _ in draws)

    def limit_of(self, job: int) -> tuple[str, str]:
        """Return the quota and the dimension that block a job. Both are empty if the job is not blocked."""
        if job not in self._jobs:
            return NOT_BLOCKED
        group, _ = self._jobs[job]
        return group.limit

    def add(self, key: GroupKey, rank: Rank, limit: tuple[str, str]) -> None:
        """Block a job, which must not be blocked already."""
        group = self._groups.get(key)
        if group is None:
            group = self._groups[key] = _Group(key)
        group.ranks.add(rank)
        self._jobs[rank.job] = group, rank
        self._set_limit(group, limit)

    def remove(self, job: int) -> None:
        entry = self._jobs.pop(job, None)
        if entry is None:
            return
        group, rank = entry
        group.ranks.remove(rank)
        if not group.ranks:
            self._set_limit(group, NOT_BLOCKED)
            self._due.pop(group, None)
            del self._groups[group.key]

    def recheck(self, key: GroupKey) -> None:
        """Check a group again, because a job that it may have released has left the queue or changed."""
        group = self._groups.get(key)
        if group is not None:
            self._due[group] = None

    def recheck_all(self) -> None:
        self._due = dict.fromkeys(self._groups.values())

    def release(self) -> Iterator[int]:
        """Remove and yield the jobs that their quotas now allow to start."""
        due, self._due = self._due, {}
        for name in self._quotas.relaxed:
            due.update(self._by_quota.get(name, ()))
        self._quotas.relaxed.clear()
        for group in due:
            draws, eq_class = group.key
            units, quota, dimension = self._quotas.headroom(draws, group.ranks[0], eq_class.estimate_s)
            if units < len(group.ranks):
                self._set_limit(group, (quota, dimension))
            if units:
                for rank in group.ranks[:units]:
                    self.remove(rank.job)
                    yield rank.job

    def _set_limit(self, group: _Group, limit: tuple[str, str]) -> None:
        if limit == group.limit:
            return
        old_quota, _ = group.limit
        blocked_groups = self._by_quota.get(old_quota)
        if blocked_groups is not None:
            del blocked_groups[group]
            if not blocked_groups:
                del self._by_quota[old_quota]
        group.limit = limit
        new_quota, _ = limit
        if new_quota:
            self._by_quota.setdefault(new_quota, {})[group] = None
