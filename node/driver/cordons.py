"""Store the cordons, drains and uncordons that a host could not receive because it was asleep or unreachable.

A host's ledger has its current cordon. A stored directive takes precedence over it on every node, until the host has
returned, has written the directive to its ledger, and has deleted it. A failover agent obeys it without deleting it.
"""

import time
from collections.abc import Callable, Mapping

import msgspec
import trio
from msgspec.structs import replace

from cluster.store.replica import successor
from node.driver.driver import SchedulerDriver
from node.driver.power_records import PowerRecords
from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler.model.events import CordonStored, Drain, Event, SetAccepting
from scheduler.model.power import HostPower
from scheduler.model.report import NO_REASON, REASON_CHARS_MAX, Report

RETRY_S = 5.0


class Cordon(msgspec.Struct, frozen=True):
    """An operator's directive to cordon, drain or uncordon a host. `deadline_s` counts from `unix_s`."""

    accepting: bool
    by: str
    reason: str
    unix_s: float
    draining: bool = False
    deadline_s: float | None = None

    def event(self, unix_s: float) -> Event:
        """Return the event with which a host obeys the directive at the time `unix_s`."""
        if not self.draining:
            return SetAccepting(self.accepting, self.by, self.reason, self.unix_s)
        remaining_s = self.deadline_s and max(0.0, self.deadline_s - (unix_s - self.unix_s))
        return Drain(remaining_s, unix_s, self.by, self.reason)

    def shown_in(self, report: Report) -> Report:
        """Return a host's last report as it will be when the host has obeyed the directive."""
        closed_for = report.closed_for if self.draining else NO_REASON
        if self.reason:
            closed_for = self.reason[:REASON_CHARS_MAX], self.by, int(self.unix_s)
        deadline = None if self.deadline_s is None else int(self.unix_s + self.deadline_s)
        return replace(
            report, accepting=self.accepting, draining=self.draining, closed_for=closed_for, drain_unix_s=deadline
        )


CORDONS = Kind("cordons", Cordon, is_backed_up=False)


class Cordons:
    """The directives that their hosts have not obeyed yet."""

    def __init__(self, store: Store, power: PowerRecords) -> None:
        self.table = Table(store, CORDONS)
        self._store = store
        self._power = power

    async def request(self, name: str, cordon: Cordon) -> None:
        """Store a directive, and show it in the host's power record. Raises the errors of `Store.commit`."""

        def changed(earlier: Cordon | None) -> Cordon:
            keeps_reason = cordon.draining and not cordon.reason
            return replace(cordon, reason=earlier.reason) if earlier and keeps_reason else cordon

        def shown(record: HostPower | None) -> HostPower | None:
            return replace(record, report=cordon.shown_in(record.report)) if record and record.report else record

        await self._store.commit(self.table.change(name, changed), self._power.table.change(name, shown))

    def withdraw(self, name: str) -> None:
        """Delete a host's directive, even one that has not reached this node yet."""
        current = self._store.cache.replica.get(CORDONS.key(name))
        self._store.offer_soon([CORDONS.successor(name, current, None, time.time())])

    def follow(self, own_name: str, post: Callable[[Event], None]) -> None:
        """Pass the directives to the scheduler, now and after each change."""

        def apply(changes: Mapping[str, Cordon | None]) -> None:
            for name, cordon in changes.items():
                if name != own_name:
                    post(CordonStored(name, bool(cordon and not cordon.accepting), cordon.reason if cordon else ""))
                elif cordon is not None:
                    post(cordon.event(time.time()))

        self.table.subscribe(apply)

    async def delete_obeyed(self, driver: SchedulerDriver) -> None:
        """Delete each directive for this host once its ledger has it, until cancelled. Call `follow` first."""
        key = CORDONS.key(driver.machine.node)
        while True:
            record = self._store.cache.replica.get(key)
            if record is None or not record.value:
                await self._store.cache.changed.wait()
            elif await driver.wait_durable() is None:
                # The tombstone has the lowest possible version, so it loses to a concurrent directive.
                tombstone = replace(successor(key, record, b"", time.time()), version=record.version + 1)
                self._store.offer_soon([tombstone])
            else:
                await trio.sleep(RETRY_S)
