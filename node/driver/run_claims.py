"""Claim the runs of schedules in etcd, for `scheduler/schedules/controller.py`."""

import time

import trio

from node.base import logs
from node.base.errors import NodeError
from node.driver.driver import SchedulerDriver
from node.ledger.home_record import RecordLocator
from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler.model.actions import ClaimRun
from scheduler.model.events import RunClaimed, RunClaimsEnabled
from scheduler.model.run_claim import KIND, RunClaim

RUN_CLAIMS = Kind(KIND, RunClaim)
RETENTION_S = 86_400.0
"""How long the claim of a removed schedule is stored. A controller that missed the removal still needs it."""

log = logs.get("schedules")


class RunClaims:
    """Performs the scheduler's `ClaimRun` actions in the background."""

    def __init__(self, store: Store, driver: SchedulerDriver, nursery: trio.Nursery) -> None:
        self._store = store
        self._table = Table(store, RUN_CLAIMS)
        self._driver = driver
        self._nursery = nursery
        self._in_flight: set[str] = set()

    def perform(self, action: ClaimRun) -> None:
        if action.claim.schedule not in self._in_flight:  # The scheduler repeats a claim until it has a response.
            self._in_flight.add(action.claim.schedule)
            self._nursery.start_soon(self._claim, action.claim)

    async def run(self, locator: RecordLocator) -> None:
        """Report to the scheduler whether claims are possible, and delete obsolete claims, until cancelled."""
        while True:
            etcd = locator.etcd
            self._driver.post(RunClaimsEnabled(self._store.has_quorum_writes))
            with trio.move_on_after(RETENTION_S):
                await locator.wait_for_move(etcd)
            if self._driver.machine.leader == self._driver.machine.node:
                self._delete_obsolete()

    def _delete_obsolete(self) -> None:
        for key, claim in self._table.items():
            if self._driver.machine.schedule_definition(key) is None and claim.unix_s < time.time() - RETENTION_S:
                self._table.offer_soon(key, None)

    async def _claim(self, claim: RunClaim) -> None:
        previous: RunClaim | None = None

        def decide(stored: RunClaim | None) -> RunClaim | None:
            nonlocal previous
            previous = stored
            return claim if claim.wins_over(stored) else stored

        try:
            if self._store.has_quorum_writes:
                await self._table.update(claim.schedule, decide, announce=False)
                self._driver.post(RunClaimed(claim, previous))
        except NodeError as error:
            log.info("cannot claim a schedule's run; retrying", schedule=claim.schedule, why=str(error))
        finally:
            self._in_flight.discard(claim.schedule)
