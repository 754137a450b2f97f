"""Counts the cluster-wide use of quotas: of users, accounts and licences.

A job has demands on quotas: its user's, its account's, and the licences it names, each with an amount for each of its
tasks. A home counts what its live attempts use and reports it to the leader with every change, always before what else
it sends of the same jobs; the leader adds the homes' usage to the orders on their way. So with one leader nothing
passes a limit by more than messages in flight, and a job with a quota always goes through the queue. The amounts are
`Resources`, in which tasks (and licences) are extras. Safety does not rest on it, fairness does.
"""

from __future__ import annotations

from scheduler.model.messages import Draws, QuotaUsage
from scheduler.model.resources import Resources
from scheduler.settings.quotas import quota_limit
from scheduler.settings.store import ClusterSettings

UNBOUNDED = 1 << 60


class QuotaTracker:
    """For the queue leader: the use of every quota, and how much more a job may have."""

    def __init__(self, settings: ClusterSettings) -> None:
        self._settings = settings
        self._usage: dict[str, dict[str, tuple[tuple[int, int], Resources]]] = {}
        self._unconfirmed: dict[str, set[str]] = {}
        self._in_flight_by_job: dict[int, tuple[Draws, int]] = {}
        self._in_flight: dict[str, Resources] = {}
        self.version = 0

    def clear(self) -> None:
        """An epoch begins or ends: all is reported anew."""
        self._usage.clear()
        self._unconfirmed.clear()
        self._in_flight_by_job.clear()
        self._in_flight.clear()
        self.version += 1

    def on_forgotten(self, home: str) -> None:
        """A home is forgotten: free what it used. Until now its containers could still run elsewhere."""
        for homes in self._usage.values():
            if homes.pop(home, None) is not None:
                self.version += 1

    def on_up(self, home: str) -> None:
        """A home is back, maybe without knowing what it reported before: it is asked for everything."""
        self._unconfirmed[home] = {name for name, homes in self._usage.items() if home in homes}

    def on_sync_done(self, home: str) -> None:
        """It has reported everything: what it did not mention is not in use any more."""
        for name in self._unconfirmed.pop(home, ()):
            if self._usage[name].pop(home, None) is not None:
                self.version += 1

    def on_quota_usage(self, home: str, usage: QuotaUsage) -> None:
        """A home reports what its attempts use; a report older than the one known is ignored."""
        homes = self._usage.setdefault(usage.quota, {})
        version = (usage.boot_epoch, usage.version)
        self._unconfirmed.get(home, set()).discard(usage.quota)
        if home not in homes or homes[home][0] < version:
            homes[home] = (version, usage.amount)
            self.version += 1

    def set_in_flight(self, job: int, draws: Draws, units: int) -> None:
        """So many units (tasks, or whole gangs) of a job are ordered and not reported by its home yet."""
        former = self._in_flight_by_job.pop(job, ((), 0))
        if former[1] > units:
            self.version += 1  # others may have what it gives back
        for old, sign in ((former, -1), ((draws, units), 1)):
            for name, amount in old[0]:
                in_flight = self._in_flight.get(name, Resources())
                self._in_flight[name] = in_flight + amount * (sign * old[1])
        if draws and units:
            self._in_flight_by_job[job] = (draws, units)

    def units_left(self, draws: Draws) -> int:
        """Return how many units more may start."""
        return min([self._units_left(name, amount) for name, amount in draws]) if draws else UNBOUNDED

    def exhausted_quota(self, draws: Draws) -> str:
        """Return the first exhausted quota, "" if none."""
        return next((name for name, amount in draws if self._units_left(name, amount) <= 0), "")

    def _units_left(self, name: str, amount: Resources) -> int:
        limit = quota_limit(self._settings, name)
        if limit is None:
            return UNBOUNDED
        used = self._in_flight.get(name, Resources())
        for _, amount_used in self._usage.get(name, {}).values():
            used = used + amount_used
        licence = name.startswith("licence/")
        units = [
            (maximum - used.get(dimension)) // need
            for dimension, need in amount.items()
            if need and ((maximum := limit.get(dimension)) or licence)
        ]
        return max(0, min(units, default=UNBOUNDED))
