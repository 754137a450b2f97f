"""Count the usage of ledgers that no agent serves, from the copies of their daily totals in the cluster store.

Every home copies its daily totals to the store. A copy counts only while its ledger is not available, because the host
has failed, was removed or has lost its disk. A ledger is recognized by its timelines (see `model/timeline.py`), so its
usage counts once even if the host returns, is renamed or is replaced by a host with the same name.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from math import inf

from scheduler.components import Components
from scheduler.core.effects import Effects
from scheduler.home.usage import DAY_S, RETENTION_DAYS, UsageKey, UsageRow, charges_s, daily_rows
from scheduler.model.events import CollectUsage, UsageStored
from scheduler.model.resources import Resources
from scheduler.model.timeline import Timeline
from scheduler.model.usage import UsageDay, UsageTotals

KIND = "usage"
"""The name of the table in the cluster store. Its keys are LEDGER/DAY."""


def _ids(timelines: Iterable[Timeline]) -> tuple[str, ...]:
    return tuple(timeline.id for timeline in timelines if timeline.id)


def merged(stored: UsageDay | None, new: UsageDay) -> UsageDay:
    """Return a day's totals with the greater value of each row, so that a delayed write cannot lower them."""
    rows = dict(stored.rows) if stored is not None else {}
    for key, used in new.rows.items():
        rows[key] = max(used, rows.get(key, used), key=lambda totals: (totals.attempts, totals.cpu_ms, totals.run_ms))
    return UsageDay(new.timelines, rows)


class StoredUsage:
    """One node's replica of the stored totals. While the node is the queue leader, it adds them to the queue's sums."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._days: dict[str, dict[int, UsageDay]] = {}
        self._timelines: dict[str, set[str]] = {}
        """The timelines of each ledger."""
        self._counted: set[str] = set()
        """The ledgers that the queue leader counts from the store."""
        self._epoch = 0
        self._must_check = self._must_recount = False
        self._spent: dict[str, Resources] = {}
        self._spent_until_s = -inf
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
            if ledger in self._counted:
                self.recount()

    # --- Writing

    def on_collect(self, _fx: Effects, _event: CollectUsage) -> dict[str, UsageDay]:
        home = self._parts.home
        days = home.usage.changed_days
        if not days:
            return {}
        home.usage.changed_days = set()
        changed = ((key, used) for key, used in home.usage.items() if key.day in days)
        return self.copies(home.job_ids.timelines, changed)

    def copies(
        self, timelines: Iterable[Timeline], totals: Iterable[tuple[UsageKey, UsageTotals]]
    ) -> dict[str, UsageDay]:
        """Return the entries that the store lacks of a ledger's daily totals, by their keys in the store."""
        ids = _ids(timelines)
        if not ids:
            return {}
        matching_ledgers = (name for name, stored_ids in self._timelines.items() if not stored_ids.isdisjoint(ids))
        ledger = min(matching_ledgers, default=ids[0])
        days: dict[int, UsageDay] = {}
        for key, used in totals:
            days.setdefault(key.day, UsageDay(ids, {})).rows[key.encode()] = used
        stored = self._days.get(ledger, {})
        return {f"{ledger}/{day}": new for day, new in days.items() if merged(stored.get(day), new) != stored.get(day)}

    def expired(self, unix_s: float) -> list[str]:
        """Return the keys of the entries that are older than the retention period."""
        first_retained_day = unix_s // DAY_S - RETENTION_DAYS
        return [f"{ledger}/{day}" for ledger, days in self._days.items() for day in days if day < first_retained_day]

    # --- Reading

    def rows_without(self, homes: Collection[str]) -> list[UsageRow]:
        """Return the daily usage of all ledgers except the current ledgers of `homes`."""
        return daily_rows(self._totals(self._ledgers_without(homes)))

    def _ledgers_without(self, homes: Iterable[str]) -> set[str]:
        served = {timeline.id for home in homes for timeline in self._parts.view.timelines(home)}
        return {ledger for ledger, ids in self._timelines.items() if served.isdisjoint(ids)}

    def _totals(self, ledgers: Collection[str]) -> Iterator[tuple[UsageKey, UsageTotals]]:
        rows: Iterable[Mapping[str, UsageTotals]] = (
            day.rows for ledger in sorted(ledgers) for day in self._days[ledger].values()
        )
        return ((UsageKey.decode(key), used) for table in rows for key, used in table.items())

    # --- Budgets and fair share

    def on_members(self) -> None:
        self._must_check = True

    def recount(self) -> None:
        """Compute the sums again at the end of this event, because they decay and depend on the settings."""
        self._must_recount = True
        self._spent_until_s = -inf

    def _spent_budgets(self) -> Mapping[str, Resources]:
        """Return the spent part of each budget over all ledgers. The sums are cached, because they read every row."""
        parts = self._parts
        now = parts.job_policy.wall.now
        if now >= self._spent_until_s:
            self._spent = dict(parts.home.quotas.spent_budgets(self._totals(self._days)))
            self._spent_until_s = now + parts.config.usage_interval_s
        return self._spent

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
            totals = list(self._totals(absent))
            charges = charges_s(parts.job_policy.settings, totals, parts.clock.unix_s(fx.now))
            leader.set_absent_usage(parts.home.quotas.spent_budgets(totals), charges)
            parts.timers.set(("stored_usage", None), fx.now + parts.config.usage_interval_s)
