"""Count the usage of ledgers that no agent serves, from the copies of their daily totals in the cluster store.

Every home copies its daily totals to the store. A copy counts only while its ledger is not available, because the host
has failed, was removed or has lost its disk. A ledger is recognized by its timelines (see `model/timeline.py`), so its
usage counts once even if the host returns, is renamed or is replaced by a host with the same name.
"""

from collections.abc import Collection, Iterable, Mapping
from math import inf

import msgspec

from scheduler.components import Components
from scheduler.core.effects import Effects
from scheduler.core.steps import SteppedWork, Steps
from scheduler.home.usage import (
    ALL_DAYS,
    DAY_S,
    RETENTION_DAYS,
    UsageRow,
    count_charges,
    daily_rows,
)
from scheduler.home.usage_days import Day, DaySums, UsageSum, rows_of
from scheduler.model.events import CollectUsage, UsageStored
from scheduler.model.resources import Resources
from scheduler.model.timeline import Timeline
from scheduler.model.usage import UsageDay, UsageTotals, encode_rows

KIND = "usage"
"""The name of the table in the cluster store. Its keys are LEDGER/DAY."""


def _ids(timelines: Iterable[Timeline]) -> tuple[str, ...]:
    return tuple(timeline.id for timeline in timelines if timeline.id)


def merged(stored: UsageDay | None, new: UsageDay) -> UsageDay:
    """Return a day's totals with the greater value of each row, so that a delayed write cannot lower them."""
    if stored is None or stored.encoded_rows == new.encoded_rows:
        return new
    stored_rows = stored.rows()
    rows = new.rows()
    higher = {
        key: used
        for key, used in stored_rows.items()
        if key not in rows or (used != rows[key] and _rank(used) > _rank(rows[key]))
    }
    rows |= higher
    if rows == stored_rows and new.timelines == stored.timelines:
        return stored
    return UsageDay(new.timelines, msgspec.Raw(encode_rows(rows))) if higher else new


def _rank(totals: UsageTotals) -> tuple[int, int, int]:
    return totals.attempts, totals.cpu_ms, totals.run_ms


class StoredUsage:
    """One node's replica of the stored totals. While the node is the queue leader, it adds them to the queue's sums."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._days: dict[str, dict[int, UsageDay]] = {}
        self._timelines: dict[str, set[str]] = {}
        """The timelines of each ledger."""
        self._sums: dict[str, DaySums] = {}
        self._counted: set[str] = set()
        """The ledgers that the queue leader counts from the store."""
        self._epoch = 0
        self._must_check = self._must_recount = False
        self._spent: dict[str, Resources] = {}
        self._spent_until_s = -inf
        self._spent_recount = SteppedWork(parts.timers, parts.clock, "spent_recount", self._count_spent)
        self._absent_recount = SteppedWork(parts.timers, parts.clock, "absent_recount", self._count_absent)
        parts.job_policy.spent_budgets = self._spent_budgets
        parts.timers.handle(stored_usage=lambda _fx: self.recount())

    def on_stored(self, _fx: Effects, event: UsageStored) -> None:
        for key, value in event.changes.items():
            ledger, _, day = key.rpartition("/")
            self._must_check |= ledger not in self._days
            days = self._days.setdefault(ledger, {})
            if value is not None:
                days[int(day)] = value
                self._timelines.setdefault(ledger, set()).update(value.timelines)
            else:
                days.pop(int(day), None)
            if not days:
                del self._days[ledger]
                self._timelines.pop(ledger, None)
                self._sums.pop(ledger, None)
            if ledger in self._counted:
                self.recount()

    # --- Writing

    def on_collect(self, _fx: Effects, _event: CollectUsage) -> dict[int, Day]:
        return self._parts.home.usage.take_changed_days()

    def copies(self, timelines: Iterable[Timeline], days: Mapping[int, Day]) -> dict[str, UsageDay]:
        """Return the entries for a ledger's days that differ from those in the store, by their keys in the store."""
        ids = _ids(timelines)
        if not ids:
            return {}
        matching_ledgers = (name for name, stored_ids in self._timelines.items() if not stored_ids.isdisjoint(ids))
        ledger = min(matching_ledgers, default=ids[0])
        stored = self._days.get(ledger, {})
        copies = {number: UsageDay(ids, msgspec.Raw(encode_rows(day.rows()))) for number, day in days.items()}
        return {f"{ledger}/{number}": copy for number, copy in copies.items() if copy != stored.get(number)}

    def expired(self, unix_s: float) -> list[str]:
        """Return the keys of the entries that are older than the retention period."""
        first_retained_day = unix_s // DAY_S - RETENTION_DAYS
        return [f"{ledger}/{day}" for ledger, days in self._days.items() for day in days if day < first_retained_day]

    # --- Reading

    def rows_without(self, homes: Collection[str], days: range = ALL_DAYS, user: str = "") -> list[UsageRow]:
        """Return the daily usage of all ledgers except the current ledgers of `homes`, for one user or for all.

        This can take long, and may be called in a thread.
        """
        ledgers = [self._days.get(ledger, {}).copy() for ledger in sorted(self._ledgers_without(homes))]
        selected = (day for ledger in ledgers for number, day in ledger.items() if number in days)
        return daily_rows(rows_of(selected, user))

    def _ledgers_without(self, homes: Iterable[str]) -> set[str]:
        served = {timeline.id for home in homes for timeline in self._parts.view.timelines(home)}
        return {ledger for ledger, ids in self._timelines.copy().items() if served.isdisjoint(ids)}

    def _sums_of(self, ledgers: Collection[str]) -> Steps[list[UsageSum]]:
        parts = self._parts
        sums: list[UsageSum] = []
        for ledger in sorted(ledgers):
            if ledger in self._days:  # Its last day can expire between two steps.
                day_sums = self._sums.setdefault(ledger, DaySums(parts.job_policy.settings))
                sums += yield from day_sums.sums(self._days[ledger], parts.clock.unix_s(parts.clock.now))
        return sums

    # --- Budgets and fair share

    def on_members(self) -> None:
        self._must_check = True

    def recount(self) -> None:
        """Compute the sums again at the end of this event, because they decay and depend on the settings."""
        self._must_recount = True
        self._spent_until_s = -inf

    def _spent_budgets(self) -> Mapping[str, Resources]:
        """Return the spent part of each budget over all ledgers. The sums can be one recount old."""
        parts = self._parts
        now = parts.job_policy.wall.now
        if now >= self._spent_until_s:
            self._spent_until_s = now + parts.config.usage_interval_s
            self._spent_recount.start()
        return self._spent

    def _count_spent(self) -> Steps[None]:
        sums = yield from self._sums_of(self._days)
        self._spent = yield from self._parts.home.quotas.spent_budgets(sums)

    def flush(self, fx: Effects) -> None:
        """Give the queue leader the usage of the ledgers whose homes do not report to it."""
        parts = self._parts
        leader = self._parts.leader
        if not leader.leading or not (self._must_check or self._must_recount or self._epoch != leader.epoch):
            return
        if self._days:
            absent = self._ledgers_without({*parts.view.alive_nodes(), *leader.reported_homes})
        else:
            absent = set()
        sums_are_stale = self._must_recount or self._epoch != leader.epoch
        is_outdated = absent != self._counted or (absent and sums_are_stale)
        self._counted = absent
        self._epoch = leader.epoch
        self._must_check = False
        self._must_recount = False
        if is_outdated:
            self._absent_recount.start()
            parts.timers.set(("stored_usage", None), fx.now + parts.config.usage_interval_s)

    def _count_absent(self) -> Steps[None]:
        parts = self._parts
        sums = yield from self._sums_of(self._counted)
        spent = yield from parts.home.quotas.spent_budgets(sums)
        charges = yield from count_charges(parts.job_policy.settings, sums, parts.clock.unix_s(parts.clock.now))
        if parts.leader.leading:
            parts.leader.set_absent_usage(tuple(spent.items()), charges)
