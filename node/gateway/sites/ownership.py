"""Agree with the other nodes on each site's controller, and perform the handovers of `scheduler/sites/handover.py`.

With HA, a site changes its ledger in one etcd transaction, which checks the holders of both ledgers. A second copy then
arises only if a request recreates a site while its controller is unreachable. Nodes compare their sites when they
reconnect, in order to merge such copies. A site that writes lasting files is never recreated, because only its
controller's ledger can wait for its container.
"""

from collections.abc import AsyncIterator, Callable, Container, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import cast

import trio

from node.base import logs
from node.base.errors import LedgerUnreachable, NodeError, PeerRefused, PeerUnreachable
from node.base.keyed_locks import KeyedLocks
from node.driver.driver import SchedulerDriver
from node.gateway.sites import calls
from node.ledger.home_record import HomeRecord
from node.ledger.protocol import LedgerError, RowSearch
from node.peers.rpc import Peers
from scheduler.core.records import SITES, read_table
from scheduler.model.actions import MoveSite, Put
from scheduler.model.events import AdoptSite, RemoteSitesReported, SiteOfferEnded
from scheduler.model.site import ControlledSite, HomeClaim, Site, SitePhase, SiteRecord
from scheduler.sites.claims import SiteClaim, SiteClaims, home_in_use, new_home_claim
from scheduler.sites.rendezvous import user_prefix

CLAIM_TIMEOUT_S = 1.0
CALL_TIMEOUT_S = 5.0
COMPARE_AGAIN_S = 5.0
RETRY_S = 2.0
SURVEYED_HOMES_MAX = 16
"""In a larger cluster, nodes do not survey each other, because that costs a call between every pair of them."""

log = logs.get("sites")


@dataclass(eq=False)
class SiteOwnership:
    """One node's side of claims, handovers and comparisons. `other_homes` returns all nodes that may have sites."""

    driver: SchedulerDriver
    peers: Peers
    record: HomeRecord
    other_homes: Callable[[], list[str]]
    nursery: trio.Nursery

    def __post_init__(self) -> None:
        self._scheduler = self.driver.machine
        self._claims = SiteClaims(self.peers.name)
        self.reserve_home = self._claims.reserve_home
        self._to_compare: set[str] = set()
        self.arriving = KeyedLocks()
        """The sites that this node is creating or taking over."""
        self.peers.register(calls.WHO, self._on_who)
        self.peers.register(calls.RIVAL, self._on_rival)
        self.peers.register(calls.MISPLACED, self._on_misplaced)
        self.peers.register(calls.TAKE, self._on_take)
        self.peers.register(calls.COPIES, self._on_copies)

    # --- Creation and removal

    @asynccontextmanager
    async def claim(self, site: Site) -> AsyncIterator[str]:
        """Yield the other node that controls a site, or "" if this node may create the site within the block.

        Raises PeerUnreachable if the site is a sole writer and an unreachable node may be running it, and
        OperationNotAllowed if another instance uses the home that it claims.
        """
        self._claims.start(site.key)
        try:
            yield await self._find_controller(site)
        finally:
            self._claims.finish(site.key)

    async def _find_controller(self, site: Site) -> str:
        claims = await self._collect_claims(site.key)
        controller = self._claims.resolve(site.key, claims)
        if controller != self.peers.name:
            return controller
        search = await self._search_silent_homes(site.key, claims)
        for home in search.with_row:
            if home in self._scheduler.alive_nodes():
                return home
        if site.spec.is_sole_writer:
            self._require_absent(site.key, search)
            await self._require_free_home(site, None)
        for home in (*search.with_row, *search.undecided):
            self.compare_soon(home, COMPARE_AGAIN_S)
        return ""

    async def check_update(self, site: Site, existing: Site) -> None:
        """Raise the errors of `claim` if a new definition restricts the writers of one of this node's sites."""
        if site.spec.is_sole_writer and not existing.spec.is_sole_writer:
            claims = await self._collect_claims(site.key)
            self._require_absent(site.key, await self._search_silent_homes(site.key, claims))
        await self._require_free_home(site, existing)

    async def _require_free_home(self, site: Site, existing: Site | None) -> None:
        claim = new_home_claim(site, existing)
        if claim is None or not self._scheduler.version.allows(11):
            return
        rivals = await self.peers.call_each(self._alive_others(), calls.RIVAL, claim, CLAIM_TIMEOUT_S)
        for rival in filter(None, rivals.values.values()):
            raise home_in_use(rival)
        search = await self._search_silent_homes(user_prefix(site.key), rivals.values, is_prefix=True)
        for home in self._doubtful(site.key, search):
            raise _may_write(home, f"another instance of site {site.key}")

    async def _on_rival(self, node: str, claim: HomeClaim) -> str:
        return self._scheduler.site_home_rival(claim) or self._claims.rival_of(claim)

    def _require_absent(self, key: str, search: RowSearch) -> None:
        for home in self._doubtful(key, search):
            raise _may_write(home, f"site {key}")

    def _doubtful(self, key: str, search: RowSearch) -> list[str]:
        """Return the silent homes that a search has not ruled out."""
        in_etcd = self.record.in_etcd  # With HA, a node takes sites without the responses that a survey relies on.
        return [*search.with_row, *(home for home in search.undecided if in_etcd or self._claims.may_have(home, key))]

    async def _search_silent_homes(self, key: str, responded: Container[str], *, is_prefix: bool = False) -> RowSearch:
        silent = [home for home in self.other_homes() if home not in responded]
        return await self._search_ledgers(key, silent, is_prefix=is_prefix)

    def _alive_others(self) -> list[str]:
        return [node for node in self._scheduler.alive_nodes() if node != self.peers.name]

    async def _collect_claims(self, key: str) -> dict[str, SiteClaim]:
        claims = await self.peers.call_each(self._alive_others(), calls.WHO, key, CLAIM_TIMEOUT_S)
        return claims.values

    async def _on_who(self, node: str, key: str) -> SiteClaim:
        # The container of a removed site can still be running. Only this home can wait for it.
        if self._scheduler.controls_site(key) or self._scheduler.has_site_writer(key):
            return SiteClaim.KEPT
        return self._claims.on_query(key, node)

    async def require_only_copy(self, key: str) -> None:
        """Raise PeerUnreachable if another ledger in etcd has a copy, which would bring a removed site back."""
        search = await self._search_ledgers(key, self.other_homes())
        for home in search.with_row:
            self.compare_soon(home)
            reason = f"it has another copy of site {key}, so nothing was removed. Try again after its failover"
            raise PeerUnreachable(home, reason)

    async def _search_ledgers(self, key: str, homes: Sequence[str], *, is_prefix: bool = False) -> RowSearch:
        try:
            return await self.record.search_row(SITES, key, homes, is_prefix=is_prefix)
        except LedgerError as error:
            raise LedgerUnreachable(f"Cannot look up site {key}: {error}. Nothing was changed.") from None

    # --- Handover

    async def hand_over(self, move: MoveSite) -> None:
        """Offer a site to another node, and report the outcome to the scheduler."""
        try:
            await self._offer(move)
            is_taken = True
        except NodeError as error:
            log.debug("cannot hand over a site", site=move.key, keeper=move.controller, why=str(error))
            is_taken = await self._withdraw(move)
            self.compare_soon(move.controller, COMPARE_AGAIN_S)
        self.driver.post(SiteOfferEnded(move.key, is_taken))

    async def _offer(self, move: MoveSite) -> None:
        """Send an offer. Raises NodeError if the site may be used here again.

        Without HA, only the receiver can report whether it has taken a site. A sole writer stays on offer until then.
        """
        request = calls.TakeRequest(move.key, move.offered_row, self.record.etcd_holder)
        is_asleep = self._scheduler.site(move.key, 0.0).phase is SitePhase.ASLEEP
        needs_response = is_asleep and not request.holder and self._scheduler.site_spec(move.key).spec.is_sole_writer
        while True:
            try:
                return await self.peers.call(move.controller, calls.TAKE, request, CALL_TIMEOUT_S)
            except NodeError as error:
                if isinstance(error, PeerRefused) or not needs_response or move.controller not in self.other_homes():
                    raise
            await trio.sleep(RETRY_S)

    async def _withdraw(self, move: MoveSite) -> bool:
        """Make a delayed transaction of the receiver fail. Return whether the receiver has already taken the row."""
        try:
            return not await self.record.replace_row(Put(SITES, move.key, move.plain_row), move.offered_row)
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
        self.nursery.start_soon(take)
        await finished.wait()
        if errors:
            raise PeerRefused(self.peers.name, str(errors[0]))

    async def _take(self, giver: str, request: calls.TakeRequest) -> None:
        key = request.key
        record = read_table({SITES: {key: request.row}}, SITES, SiteRecord)[key]
        async with self.arriving.acquire(key):
            with calls.as_node_errors():
                self._scheduler.check_site_adoption(record)
                if request.holder and not self._scheduler.controls_site(key):
                    await self.record.take_row(Put(SITES, key, request.row), giver, request.holder)
                self.driver.apply(AdoptSite(record))
        # An agent that has lost its ledger cannot complete this write.
        error = await self.driver.wait_durable()
        if error is not None:
            raise error

    # --- Comparison

    async def on_connected(self, node: str) -> None:
        """Compare sites with a node that has appeared. Without HA, also find out which sites it does not have."""
        self.compare_soon(node)
        self._claims.discard_survey(node)
        while node in self._alive_others() and not self.record.in_etcd:
            if len(self._alive_others()) > SURVEYED_HOMES_MAX:
                return
            with suppress(NodeError):
                if self._scheduler.version.allows(11):
                    prefixes = await self.peers.call(node, calls.MISPLACED, None, CALL_TIMEOUT_S)
                    if prefixes is not None:
                        self._claims.on_survey(node, prefixes)
                        return
            await trio.sleep(RETRY_S)

    async def _on_misplaced(self, node: str, _: None) -> list[str] | None:
        """Respond to a survey. Return None while this node's claims would not query the caller."""
        if node not in self._alive_others():
            return None
        return self._claims.misplaced_for(node, (site.key for site in self._scheduler.site_claims()))

    def compare_soon(self, node: str, delay_s: float = 0.0) -> None:
        """Find the sites that both this node and another one control. This deletes nothing, but starts handovers."""
        if node not in self._to_compare:
            self._to_compare.add(node)
            self.nursery.start_soon(self._compare, node, delay_s)

    async def _compare(self, node: str, delay_s: float) -> None:
        await trio.sleep(delay_s)
        self._to_compare.remove(node)
        summaries = self._scheduler.site_claims() if node in self._scheduler.alive_nodes() else []
        for start in range(0, len(summaries), calls.ENTRIES_MAX):
            batch = tuple(summaries[start : start + calls.ENTRIES_MAX])
            try:
                copies = await self.peers.call(node, calls.COPIES, batch, CALL_TIMEOUT_S)
            except NodeError as error:
                log.info("cannot check another node for copies of sites", node=node, why=str(error))
                self.compare_soon(node, COMPARE_AGAIN_S)
                return
            if copies:
                log.info("two nodes control the same sites, and merge them", other=node, sites=len(copies))
                self.driver.post(RemoteSitesReported(node, copies))

    async def _on_copies(self, node: str, sites: tuple[ControlledSite, ...]) -> tuple[ControlledSite, ...]:
        outcome = self.driver.apply(RemoteSitesReported(node, sites))
        return cast("tuple[ControlledSite, ...]", outcome.answer)


def _may_write(home: str, writer: str) -> PeerUnreachable:
    return PeerUnreachable(
        home,
        f"it is unreachable and might run {writer}, so a new container could corrupt the site's files. Wait for "
        f"the node or its failover. If its host is permanently off, run `fofoca node rm {home}`",
    )
