"""Copy the daily usage totals of ledgers to the cluster store, so that they outlive their hosts.

`scheduler/queries/stored_usage.py` decides what to copy, and when a copy counts.
"""

import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import cast

import trio

from cluster.store.replica import Record
from node.base.aligned_sleep import aligned_sleep
from node.driver.driver import SchedulerDriver
from node.ledger.protocol import Content
from node.store.maintenance import decodable
from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler.core.steps import STEP_INTERVAL_S
from scheduler.home.job_ids import stored_timelines
from scheduler.home.usage import read_days
from scheduler.home.usage_days import Day
from scheduler.model.events import CollectUsage, UsageStored
from scheduler.model.usage import UsageDay
from scheduler.queries.stored_usage import KIND, merged

USAGE_DAYS = Kind(KIND, UsageDay)
INTERVAL_S = 5.0
COPIES_PER_S_MAX = 2.0
"""The rate at which all homes of a large cluster together may write copies."""
BYTES_PER_S_MAX = 10_000
"""The mean rate at which one home writes the copy of the current day, which grows with the number of users."""
LARGE_DAY_BYTES = 50_000
"""A larger day is copied in steps, between which the agent serves requests."""


def without_copies_of(ledgers: Iterable[Content], records: Sequence[Record]) -> list[Record]:
    """Return the store's records for a backup, without the copies of the totals that its ledgers contain.

    A restored ledger has new timelines, so these copies would count in addition to it.
    """
    timeline_ids = {timeline.id for rows in ledgers for timeline in stored_timelines(rows)}
    copy_keys = {
        record.key for record, day in decodable(USAGE_DAYS, records) if not timeline_ids.isdisjoint(day.timelines)
    }
    return [record for record in records if record.key not in copy_keys]


class UsageCopies:
    """Keeps the stored copy of this node's totals up to date, and passes all copies to the scheduler."""

    def __init__(self, store: Store, driver: SchedulerDriver) -> None:
        self._store = store
        self._table = Table(store, USAGE_DAYS)
        self._driver = driver
        self._machine = driver.machine
        self._latest_keys: list[str] = []
        self._latest_bytes = 0

    def follow(self) -> None:
        self._table.subscribe(lambda changes: self._driver.post(UsageStored(changes)))

    async def run(self) -> None:
        """Copy changed totals and delete expired copies, until cancelled."""
        while True:
            cluster_interval_s = self._machine.alive_count / COPIES_PER_S_MAX
            await aligned_sleep(max(INTERVAL_S, cluster_interval_s, self._latest_bytes // BYTES_PER_S_MAX))
            if await self._copy_changes():
                for key in self._machine.expired_usage_copies(time.time()):
                    self._table.offer_soon(key, None)

    async def flush(self) -> None:
        """Send the latest totals to the other nodes before this agent stops."""
        await self._copy_changes()
        records = (self._store.cache.replica.get(f"{KIND}/{key}") for key in self._latest_keys)
        latest = [record for record in records if record is not None]
        if latest:
            await self._store.offer(latest)

    async def copy_ledger(self, rows: Content) -> None:
        """Copy the totals in another home's ledger. Raises the errors of `Store.commit`."""
        for number, day in (await trio.to_thread.run_sync(read_days, rows)).items():
            for key, copy in self._machine.usage_copies(stored_timelines(rows), {number: day}).items():
                await self._table.update(key, partial(merged, new=copy))
            await trio.lowlevel.checkpoint()

    async def _copy_changes(self) -> bool:
        """Copy the days whose totals have changed, and return whether there were any."""
        days = cast("dict[int, Day]", self._driver.apply(CollectUsage()).answer)
        if not days:
            return False
        await self._driver.flush()  # A copy must not be ahead of the ledger.
        keys = []
        for number in sorted(days, reverse=True):
            for key, copy in self._machine.usage_copies(self._machine.timelines, {number: days[number]}).items():
                keys.append(key)
                await self._offer(key, copy)
            await trio.sleep(STEP_INTERVAL_S if len(days) > 1 else 0)
        self._latest_keys = keys or self._latest_keys
        return True

    async def _offer(self, key: str, copy: UsageDay) -> None:
        self._latest_bytes = len(copy.encoded_rows)
        while True:
            await self._pause()
            stored = self._table.get(key)
            copy = merged(stored, copy)
            await self._pause()
            if self._table.get(key) is stored:
                self._table.offer_soon(key, copy)
                return

    async def _pause(self) -> None:
        if self._latest_bytes > LARGE_DAY_BYTES:
            await trio.sleep(STEP_INTERVAL_S)
