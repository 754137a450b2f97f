"""Agree with the other nodes on each site's controller, and perform the handovers of `scheduler/sites/handover.py`.

With HA, a site changes its ledger in one etcd transaction, which checks the holders of both ledgers. A second copy then
arises only if a request recreates a site while its controller is unreachable. Nodes compare their sites when they
reconnect, in order to merge such copies.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import cast

import trio

from node.base import logs
from node.base.errors import LedgerUnreachable, NodeError, PeerRefused, PeerUnreachable
from node.base.keyed_locks import KeyedLocks
from node.driver.driver import SchedulerDriver
from node.features.gateway.sites import calls
from node.ledger.home_record import HomeRecord
from node.ledger.protocol import LedgerError, RowSearch
from node.peers.fan_out import Targets
from node.peers.rpc import UNKNOWN_METHOD, Peers
from scheduler.core.records import SITES, read_table
from scheduler.model.actions import MoveSite, Put
from scheduler.model.events import AdoptSite, RemoteSitesReported, SiteOfferEnded
from scheduler.model.site import ControlledSite, Site, SiteRecord, has_single_writer
from scheduler.sites.claims import SiteClaim, SiteClaims

CLAIM_TIMEOUT_S = 1.0
CALL_TIMEOUT_S = 5.0
COMPARE_AGAIN_S = 5.0

log = logs.get("sites")


class SiteOwnership:
    """One node's side of claims, handovers and comparisons. `other_homes` returns all nodes that may have sites."""

    def __init__(
        self,
        driver: SchedulerDriver,
        peers: Peers,
        record: HomeRecord,
        other_homes: Callable[[], Targets],
        nursery: trio.Nursery,
    ) -> None:
        self._driver = driver
        self._scheduler = driver.machine
        self._peers = peers
        self._record = record
        self._other_homes = other_homes
        self._nursery = nursery
        self._claims = SiteClaims(peers.name)
        self._to_compare: set[str] = set()
        self.arriving = KeyedLocks()
        """The sites that this node is creating or taking over."""
        peers.register(calls.WHO, self._on_who)
        peers.register(calls.TAKE, self._on_take)
        peers.register(calls.COPIES, self._on_copies)

    # --- Creation and removal

    @asynccontextmanager
    async def claim(self, site: Site) -> AsyncIterator[str]:
        """Yield the other node that controls a site, or "" if this node may create the site within the block.

        Raises PeerUnreachable if the site has a single writer and an unreachable node may be running it.
        """
        self._claims.start(site.key)
        try:
            yield await self._find_controller(site)
        finally:
            self._claims.finish(site.key)

    async def _find_controller(self, site: Site) -> str:
        claims = await self._collect_claims(site.key)
        controller = self._claims.resolve(site.key, claims)
        if controller != self._peers.name:
            return controller
        search = await self._search_silent_homes(site.key, claims)
        for home in search.with_row:
            if home in self._scheduler.alive_nodes():
                return home
        doubtful = [*search.with_row, *search.undecided]
        if doubtful and has_single_writer(site.spec):
            raise _may_run_elsewhere(doubtful[0], site.key)
        for home in doubtful:
            self.compare_soon(home, COMPARE_AGAIN_S)
        return ""

    async def require_only_controller(self, key: str) -> None:
        """Raise PeerUnreachable if an unreachable node may be running a copy of one of this node's sites."""
        search = await self._search_silent_homes(key, await self._collect_claims(key))
        for home in (*search.with_row, *search.undecided):
            raise _may_run_elsewhere(home, key)

    async def _search_silent_homes(self, key: str, claims: dict[str, SiteClaim]) -> RowSearch:
        homes = self._other_homes()
        silent = [home for home in (*homes.reachable, *homes.unreachable) if home not in claims]
        return await self._search_ledgers(key, silent)

    async def _collect_claims(self, key: str) -> dict[str, SiteClaim]:
        others = [node for node in self._scheduler.alive_nodes() if node != self._peers.name]
        claims = await self._peers.call_each(others, calls.WHO, key, CLAIM_TIMEOUT_S)
        return claims.values

    async def _on_who(self, node: str, key: str) -> SiteClaim:
        if self._scheduler.controls_site(key):
            return SiteClaim.KEPT
        return self._claims.on_query(key, node)

    async def require_only_copy(self, key: str) -> None:
        """Raise PeerUnreachable if another ledger in etcd has a copy, which would bring a removed site back."""
        homes = self._other_homes()
        search = await self._search_ledgers(key, [*homes.reachable, *homes.unreachable])
        for home in search.with_row:
            self.compare_soon(home)
            reason = f"it has another copy of site {key}, so nothing was removed. Try again after its failover"
            raise PeerUnreachable(home, reason)

    async def _search_ledgers(self, key: str, homes: Sequence[str]) -> RowSearch:
        try:
            return await self._record.search_row(SITES, key, homes)
        except LedgerError as error:
            raise LedgerUnreachable(f"Cannot look up site {key}: {error}. Nothing was changed.") from None

    # --- Handover

    async def hand_over(self, move: MoveSite) -> None:
        """Offer a site to another node, and report the outcome to the scheduler."""
        request = calls.TakeRequest(move.key, move.offered_row, self._record.etcd_holder)
        try:
            await self._peers.call(move.controller, calls.TAKE, request, CALL_TIMEOUT_S)
            is_taken = True
        except NodeError as error:
            log.debug("cannot hand over a site", site=move.key, keeper=move.controller, why=str(error))
            is_taken = await self._withdraw(move)
            self.compare_soon(move.controller, COMPARE_AGAIN_S)
        self._driver.post(SiteOfferEnded(move.key, is_taken))

    async def _withdraw(self, move: MoveSite) -> bool:
        """Make a delayed transaction of the receiver fail. Return whether the receiver has already taken the row."""
        try:
            return not await self._record.replace_row(Put(SITES, move.key, move.plain_row), move.offered_row)
        except LedgerError as error:
            log.warning("cannot withdraw the offer of a site", site=move.key, why=str(error))
            return False

    async def _on_take(self, giver: str, request: calls.TakeRequest) -> None:
        errors: list[NodeError] = []
        finished = trio.Event()

        async def take() -> None:
            try:
                await self._take(giver, request)
            except NodeError as error:
                errors.append(error)
            finished.set()

        # The end of the call must not interrupt the transaction, or the adoption that follows it.
        self._nursery.start_soon(take)
        await finished.wait()
        if errors:
            raise PeerRefused(self._peers.name, str(errors[0]))

    async def _take(self, giver: str, request: calls.TakeRequest) -> None:
        key = request.key
        record = read_table({SITES: {key: request.row}}, SITES, SiteRecord)[key]
        async with self.arriving.acquire(key):
            with calls.as_node_errors():
                self._scheduler.check_site_adoption(record)
                if request.holder and not self._scheduler.controls_site(key):
                    await self._record.take_row(Put(SITES, key, request.row), giver, request.holder)
                self._driver.apply(AdoptSite(record))
        # An agent that has lost its ledger cannot complete this write.
        error = await self._driver.wait_durable()
        if error is not None:
            raise error

    # --- Comparison

    def compare_soon(self, node: str, delay_s: float = 0.0) -> None:
        """Find the sites that both this node and another one control. This deletes nothing, but starts handovers."""
        if node not in self._to_compare:
            self._to_compare.add(node)
            self._nursery.start_soon(self._compare, node, delay_s)

    async def _compare(self, node: str, delay_s: float) -> None:
        await trio.sleep(delay_s)
        self._to_compare.remove(node)
        summaries = self._scheduler.site_claims() if node in self._scheduler.alive_nodes() else []
        for start in range(0, len(summaries), calls.ENTRIES_MAX):
            batch = tuple(summaries[start : start + calls.ENTRIES_MAX])
            try:
                copies = await self._peers.call(node, calls.COPIES, batch, CALL_TIMEOUT_S)
            except NodeError as error:
                log.info("cannot check another node for copies of sites", node=node, why=str(error))
                if error.error_code != UNKNOWN_METHOD:  # An older agent reconnects when it is upgraded.
                    self.compare_soon(node, COMPARE_AGAIN_S)
                return
            if copies:
                log.info("two nodes control the same sites, and merge them", other=node, sites=len(copies))
                self._driver.post(RemoteSitesReported(node, copies))

    async def _on_copies(self, node: str, sites: tuple[ControlledSite, ...]) -> tuple[ControlledSite, ...]:
        outcome = self._driver.apply(RemoteSitesReported(node, sites))
        return cast("tuple[ControlledSite, ...]", outcome.answer)


def _may_run_elsewhere(home: str, key: str) -> PeerUnreachable:
    return PeerUnreachable(home, f"it is unreachable and might run site {key}, which has a single writer")
