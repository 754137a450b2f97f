"""Connect the scheduler's settings, services and schedules to the store (see scheduler/settings/objects.py)."""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import trio

from cluster.store import heartbeat
from cluster.store.quorum import Change
from cluster.store.replica import Record
from node.base import logs
from node.base.errors import OutcomeUnknown
from node.driver.driver import SchedulerDriver
from node.ledger.protocol import Content, Ledger
from node.store.authority import CATCH_UP_TIMEOUT_S, HORIZON_S
from node.store.store import RETRY_S, Store
from scheduler.model.actions import Delete, Outcome, ShareObjects
from scheduler.model.events import Event, ObjectsStored, ProposalCommitted

log = logs.get("store")


async def drop_removed_objects(rows: Content, tables: Iterable[str], ledger: Ledger, store: Store) -> Content:
    """Delete the objects that were removed long ago from a ledger in etcd, and return its remaining rows.

    The scheduler passes its ledger's objects to the store, which has no tombstones for these any more.
    """

    def is_lacking(table: str, name: str) -> bool:
        record = store.cache.replica.get(f"{table}/{name}")
        return record is None or record.has_expired(time.time())

    lacking = [(table, name) for table in tables for name in rows.get(table, ()) if is_lacking(table, name)]
    while lacking and not await store.confirm_current(CATCH_UP_TIMEOUT_S):
        log.warning("waiting for a quorum of etcd, to check the settings, services and schedules in the ledger")
        await trio.sleep(RETRY_S)
    removed = {row for row in lacking if is_lacking(*row)}
    if not removed or not heartbeat.is_established(store.cache.replica, time.time(), HORIZON_S):
        return rows
    await ledger.commit([Delete(table, name) for table, name in sorted(removed)])
    return {table: {name: row for name, row in rows[table].items() if (table, name) not in removed} for table in rows}


@dataclass
class _Change:
    """A user's change while the store commits it. `outcome` is set when the scheduler has applied it."""

    event: ProposalCommitted | None = None
    record: Record | None = None
    outcome: Outcome | None = None


class ClusterObjects:
    """Create this before the scheduler handles requests, and call `follow` once it has been restored."""

    def __init__(self, driver: SchedulerDriver, store: Store) -> None:
        self._driver = driver
        self._store = store
        self._changes: dict[str, _Change] = {}
        driver.change_objects = self._change

    def follow(self) -> None:
        """Pass the stored objects to the scheduler, now and after each change."""
        for table in self._driver.machine.object_tables:
            self._store.cache.subscribe(table, partial(self._on_records, table))

    def share(self, action: ShareObjects) -> None:
        self._store.offer_soon((Record(*stored) for stored in action.objects), announce=action.announce)

    async def _change(self, requests: Mapping[str, Callable[[], Event]], others: Sequence[Change]) -> list[object]:
        """Commit a user's changes and `others` in one transaction, and return the scheduler's answers.

        `requests` has a function for each key. They are called again if another change of the same kind commits first,
        because the scheduler checks ports, quotas and references against all objects. See `Store.commit` for errors.
        """
        changes = {key: _Change() for key in requests}
        first_key = next(iter(requests), None)

        def decide(key: str) -> Record | None:
            if key == first_key:  # One call proposes the records for all keys.
                self._propose(requests, changes)
            return changes[key].record

        scheduler_changes = [Change(key, partial(decide, key), reads_kind=True) for key in requests]
        try:
            # On a full disk, the ledger's reserve can still make the scheduler's changes durable.
            await self._store.commit(*scheduler_changes, *others, frees_space=not others)
        finally:
            for key, change in changes.items():
                if self._changes.get(key) is change:
                    del self._changes[key]
        answers = [self._apply(change).answer for change in changes.values()]
        write_error = await self._driver.wait_durable()
        if write_error is not None and not self._store.has_quorum_writes:
            save_error = await self._store.cache.save()
            if save_error:
                raise OutcomeUnknown(
                    f"{write_error} The change is in effect, but is lost if this agent stops too soon."
                )
        return answers

    def _propose(self, requests: Mapping[str, Callable[[], Event]], changes: Mapping[str, _Change]) -> None:
        machine = self._driver.machine
        with ExitStack() as stack:
            if len(requests) > 1:  # A draft copies all settings.
                stack.enter_context(machine.transaction())
            for key, change in changes.items():
                change.event, stored = machine.propose(trio.current_time(), requests[key]())
                change.record = Record(*stored) if stored is not None else None
                self._changes[key] = change

    def _apply(self, change: _Change) -> Outcome:
        if change.outcome is None:
            assert change.event is not None
            change.outcome = self._driver.apply(change.event)
        return change.outcome

    def _on_records(self, table: str, records: Sequence[Record], _expired: Sequence[str]) -> None:
        for record in records:
            # Apply a request as such, so that its event and its answer precede the controller's reaction to it.
            change = self._changes.get(record.key)
            if change is not None and change.record == record:
                self._apply(change)
        if records:
            # If a record is invalid, this raises before anything has changed, and the cache delivers them one by one.
            self._driver.apply(ObjectsStored(table, tuple(record.value for record in records)))
