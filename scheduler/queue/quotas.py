"""Track the cluster-wide usage of user, account and licence quotas at the queue leader.

Each task of a job counts against the quotas of its user, its account and its licences. A home reports the usage of its
live attempts on every change, always before its other messages about the same jobs. The leader adds the directives that
are in flight. A job with a quota always goes through the queue, so with a single leader a limit can be exceeded only by
messages in flight.

Amounts are `Resources`, with tasks and licences as extra resources. Quotas provide fairness, and safety does not depend
on them.
"""

from __future__ import annotations

from scheduler.model.messages import Draws, QuotaUsage
from scheduler.model.resources import Resources
from scheduler.settings.quotas import quota_limit
from scheduler.settings.store import ClusterSettings

UNBOUNDED = 1 << 60


class QuotaTracker:
    """Tracks the usage of every quota, and computes how many more units of a job may start."""

    def __init__(self, settings: ClusterSettings) -> None:
        self._settings = settings
        self._usage: dict[str, dict[str, tuple[tuple[int, int], Resources]]] = {}
        self._unconfirmed: dict[str, set[str]] = {}
        self._in_flight_by_job: dict[int, tuple[Draws, int]] = {}
        self._in_flight: dict[str, Resources] = {}
        self.version = 0

    def clear(self) -> None:
        """Discard all quota usage when this node becomes the queue leader or steps down. The homes report it again."""
        self._usage.clear()
        self._unconfirmed.clear()
        self._in_flight_by_job.clear()
        self._in_flight.clear()
        self.version += 1

    def on_forgotten(self, home: str) -> None:
        """Release the usage of a home that gossip has dropped.

        Until then, its tasks could still be running on other nodes.
        """
        for homes in self._usage.values():
            if homes.pop(home, None) is not None:
                self.version += 1

    def on_up(self, home: str) -> None:
        """Mark the quota usage of a home node that is reachable again as unconfirmed.

        The usage is released in `on_sync_done` unless the home has reported it again by then.
        """
        self._unconfirmed[home] = {name for name, homes in self._usage.items() if home in homes}

    def on_sync_done(self, home: str) -> None:
        """Release the quota usage that a returning home did not report again when it resent its state."""
        for name in self._unconfirmed.pop(home, ()):
            if self._usage[name].pop(home, None) is not None:
                self.version += 1

    def on_quota_usage(self, home: str, usage: QuotaUsage) -> None:
        """Record a home's usage of a quota. A report that is older than the stored one is ignored."""
        homes = self._usage.setdefault(usage.quota, {})
        version = (usage.boot_epoch, usage.version)
        self._unconfirmed.get(home, set()).discard(usage.quota)
        if home not in homes or homes[home][0] < version:
            homes[home] = (version, usage.amount)
            self.version += 1

    def set_in_flight(self, job: int, draws: Draws, units: int) -> None:
        """Count the quota usage of a job's tasks that were placed but that its home has not reported yet.

        `units` is the number of tasks or whole gangs, and `draws` lists the (quota, amount) pairs that each one uses.
        """
        former = self._in_flight_by_job.pop(job, ((), 0))
        if former[1] > units:
            self.version += 1  # Other jobs can use the released quota.
        for old, sign in ((former, -1), ((draws, units), 1)):
            for name, amount in old[0]:
                in_flight = self._in_flight.get(name, Resources())
                self._in_flight[name] = in_flight + amount * (sign * old[1])
        if draws and units:
            self._in_flight_by_job[job] = (draws, units)

    def units_left(self, draws: Draws) -> int:
        """Return how many more tasks or gangs the quotas allow, if each uses the (quota, amount) pairs in `draws`."""
        return min([self._units_left(name, amount) for name, amount in draws]) if draws else UNBOUNDED

    def exhausted_quota(self, draws: Draws) -> str:
        """Return the name of the first exhausted quota, or "" if there is none."""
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
