"""Track the cluster-wide usage of quotas at the queue leader. `scheduler/settings/quotas.py` defines the quotas.

A home reports the usage of its jobs on every change, always before its other messages about the same jobs. The leader
adds the directives that are in flight. A job with a quota always goes through the queue, so with a single leader a
limit can be exceeded only by messages in flight. While a home has not reported, its usage is unknown, and no job with a
quota starts.

Quotas provide fairness, and safety does not depend on them.
"""

from math import inf
from typing import NamedTuple

from scheduler.model.messages import Draws, QuotaUsage
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.settings import TASKS
from scheduler.queue.rank import Rank, job_of
from scheduler.settings.quotas import HELD, UNBOUNDED, UNKNOWN_USAGE, quota_limits, units_within
from scheduler.settings.store import ClusterSettings


class LicenceHold(NamedTuple):
    """The units of a licence that must stay free for the job with `rank` (see `licences.py`)."""

    rank: Rank
    shadow_s: float
    units: int


class _HomeUsage(NamedTuple):
    """One home's usage of one quota. `version` is the (boot epoch, version) of its report."""

    version: tuple[int, int]
    amount: Resources


class QuotaTracker:
    """Tracks the usage of every quota, and computes how many more units of a job may start."""

    def __init__(self, settings: ClusterSettings) -> None:
        self._settings = settings
        self._usage: dict[str, dict[str, _HomeUsage]] = {}
        self._releases: dict[str, dict[str, list[tuple[float, int]]]] = {}
        """The expected releases as (time, count), by licence and home."""
        self.holds: dict[str, LicenceHold] = {}
        self._planned_s = 0.0
        self._unconfirmed: dict[str, set[str]] = {}
        self._in_flight_by_job: dict[int, tuple[Draws, int]] = {}
        self.totals: dict[str, Resources] = {}
        """The usage of each quota by all homes, including placements in flight."""
        self.is_complete = True
        """Whether every home that may use a quota has reported."""
        self.relaxed: dict[str, None] = {}
        """The quotas whose usage has decreased since the waitlist last checked the jobs that they block."""

    def clear(self) -> None:
        """Discard all quota usage when this node becomes the queue leader or steps down. The homes report it again."""
        self._usage.clear()
        self._releases.clear()
        self.holds.clear()
        self._unconfirmed.clear()
        self._in_flight_by_job.clear()
        self.totals.clear()
        self.relaxed.clear()

    def on_forgotten(self, home: str) -> None:
        """Release the usage of a home that gossip has dropped.

        Until then, its tasks could still be running on other nodes.
        """
        for name in self._usage:
            self._release(name, home)

    def on_up(self, home: str) -> None:
        """Mark the quota usage of a home node that is reachable again as unconfirmed.

        The usage is released in `on_sync_done` unless the home has reported it again by then.
        """
        self._unconfirmed[home] = {name for name, homes in self._usage.items() if home in homes}

    def on_sync_done(self, home: str) -> None:
        """Release the quota usage that a returning home did not report again when it resent its state."""
        for name in sorted(self._unconfirmed.pop(home, ())):
            self._release(name, home)

    def on_quota_usage(self, home: str, usage: QuotaUsage, now: float = 0.0) -> None:
        """Record a home's usage of a quota. A report that is older than the stored one is ignored."""
        homes = self._usage.setdefault(usage.quota, {})
        version = (usage.boot_epoch, usage.version)
        old_usage = homes.get(home)
        if home in self._unconfirmed:
            self._unconfirmed[home].discard(usage.quota)
        if old_usage is None or old_usage.version < version:
            homes[home] = _HomeUsage(version, usage.amount)
            if usage.releases or usage.quota in self._releases:
                releases = [(now + in_s, count) for in_s, count in usage.releases]
                self._releases.setdefault(usage.quota, {})[home] = releases
            change = usage.amount if old_usage is None else usage.amount - old_usage.amount
            self._add(usage.quota, change)

    def replace_usage(self, home: str, draws: Draws) -> None:
        """Replace all usage of a source that sends no reports."""
        self.on_forgotten(home)
        for name, amount in draws:
            self._usage.setdefault(name, {})[home] = _HomeUsage(version=(0, 0), amount=amount)
            self._add(name, amount)

    def set_in_flight(self, job: int, draws: Draws, units: int) -> None:
        """Count the quota usage of a job's tasks that were placed but that its home has not reported yet.

        `units` is the number of tasks or whole gangs, and `draws` lists the (quota, amount) pairs that each one uses.
        """
        former_draws, former_units = self._in_flight_by_job.pop(job, ((), 0))
        if units and draws:
            self._in_flight_by_job[job] = (draws, units)
        if former_draws == draws:
            # Add only the difference, because every subtraction marks the quota as relaxed.
            former_draws = ()
            units = units - former_units
        for name, amount in former_draws:
            self._add(name, amount * -former_units)
        if units:
            for name, amount in draws:
                self._add(name, amount * units)

    def units_left(self, draws: Draws, rank: Rank | None = None, run_s: float = inf) -> int:
        """Return how many more tasks or gangs the quotas allow, if each uses the (quota, amount) pairs in `draws`.

        With a `rank`, the licences that better-ranked jobs need within `run_s` count as used.
        """
        if not draws:
            return UNBOUNDED
        units, _, _ = self.headroom(draws, rank, run_s)
        return units

    def units_beside(self, first: Draws, draws: Draws, rank: Rank, run_s: float) -> int:
        """Return how many times `draws` fits once `first` has been drawn."""
        drawn = dict(first)
        used = {}
        for name, _ in draws:
            used[name] = self.totals.get(name, NOTHING) + self._held(name, rank, run_s) + drawn.get(name, NOTHING)
        units, _, _ = units_within(self._settings, used, draws)
        return units

    def headroom(self, draws: Draws, rank: Rank | None = None, run_s: float = inf) -> tuple[int, str, str]:
        """Return `units_left`, followed by the quota and the dimension that limit it."""
        used = self.totals
        if self.holds and rank is not None:
            used = {name: self.totals.get(name, NOTHING) + self._held(name, rank, run_s) for name, _ in draws}
        units, quota, dimension = units_within(self._settings, used, draws)
        if not units and used is not self.totals:
            units_without_holds, _, _ = units_within(self._settings, self.totals, draws)
            if units_without_holds:
                return 0, quota, HELD
        if units and draws and not self.is_complete:
            first_quota, _ = draws[0]
            return 0, first_quota, UNKNOWN_USAGE
        return units, quota, dimension

    # --- Licences

    def set_holds(self, now: float, holds: dict[str, LicenceHold]) -> None:
        for name, old in self.holds.items():
            if holds.get(name) != old:
                self.relaxed[name] = None
        self.holds = holds
        self._planned_s = now

    def earliest_free_s(self, licence: str, count: int) -> float:
        """Return when `count` units are expected to be free: -inf for now, and inf for never.

        Placements in flight have no release time yet. They are ignored, so that they cannot cancel a hold.
        """
        used = sum(amount.get(TASKS) for _, amount in self._usage.get(licence, {}).values())
        missing = used + count - quota_limits(self._settings, licence)[TASKS]
        if missing <= 0:
            return -inf
        for time_s, released in sorted(self._releases_of(licence)):
            missing -= released
            if missing <= 0:
                return time_s
        return inf

    def released_by(self, licence: str, now: float, until_s: float) -> int:
        """Return the units that will be released by `until_s`. Overdue tasks may never exit, and do not count."""
        return sum(count for time_s, count in self._releases_of(licence) if now < time_s <= until_s)

    def _releases_of(self, licence: str) -> list[tuple[float, int]]:
        return [release for releases in self._releases.get(licence, {}).values() for release in releases]

    def _held(self, name: str, rank: Rank, run_s: float) -> Resources:
        hold = self.holds.get(name)
        if hold is None or rank < hold.rank or job_of(rank.job) == job_of(hold.rank.job):
            return NOTHING
        if self._planned_s + run_s > hold.shadow_s:
            return Resources(extra=((TASKS, hold.units),))
        return NOTHING

    # --- Totals

    def _release(self, name: str, home: str) -> None:
        self._releases.get(name, {}).pop(home, None)
        usage = self._usage[name].pop(home, None)
        if usage is not None:
            self._add(name, usage.amount * -1)

    def _add(self, name: str, change: Resources) -> None:
        self.totals[name] = self.totals.get(name, NOTHING) + change
        if change.cpu_milli < 0 or change.memory_bytes < 0 or any(amount < 0 for _, amount in change.extra):
            self.relaxed[name] = None
