"""Answers other nodes' calls about the sites that this node keeps.

Doors ask for sites, and other keepers compare theirs. Finds out whether another node already keeps a new site, and
which sites both keep when a node appears. Every call may come twice.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec
import trio

from node.base import logs
from node.base.errors import NodeError, UnknownImage
from node.base.host.cgroups import Demand
from node.containers.images.errors import ImageError
from node.driver.driver import SchedulerDriver
from node.gateway.sites import calls
from node.gateway.sites.calls import SiteAnswer, encode
from node.gateway.sites.local_sites import LocalSites
from node.peers.rpc import Peers
from scheduler.model.errors import SchedulerError, UnknownSite
from scheduler.model.events import (
    EnsureSite,
    RemoveSite,
    RestartSite,
    SitesKeptElsewhere,
    SiteUnready,
    SiteUsed,
    SleepSite,
    WakeSiteTask,
)
from scheduler.model.job import JobSpec
from scheduler.model.site import Site, SitePhase, SiteUse
from scheduler.model.task import AllocationId
from scheduler.sites.claims import SiteClaim, SiteClaims
from scheduler.sites.site_state import UP

CLAIM_TIMEOUT_S = 1.0
CALL_TIMEOUT_S = 5.0

log = logs.get("sites")


class SiteCallHandlers:
    """The handlers of one node. `complete` adds what the machine needs to a spec (image, secrets)."""

    def __init__(
        self,
        driver: SchedulerDriver,
        peers: Peers,
        local_sites: LocalSites,
        complete: Callable[[str, JobSpec], Awaitable[JobSpec]],
        set_frozen: Callable[[str, bool], Awaitable[None]],
        demand: Callable[[str], Demand | None],
    ) -> None:
        self._demand = demand
        self._driver = driver
        self._machine = driver.machine
        self._me = peers.name
        self._peers = peers
        self._local_sites = local_sites
        self._complete = complete
        self._set_frozen = set_frozen
        self._claims = SiteClaims(self._me)
        self._taking: dict[str, trio.Event] = {}
        for method, handler in self._handlers().items():
            peers.register(method, handler)

    def _handlers(self) -> dict[str, Callable[[str, bytes], Awaitable[bytes]]]:
        return {
            calls.WANT: self._on_want,
            calls.WAKE: self._on_wake,
            calls.SHOW: self._on_show,
            calls.SLEEP: self._on_sleep,
            calls.RESTART: self._on_restart,
            calls.DROP: self._on_drop,
            calls.FIND: self._on_find,
            calls.WHO: self._on_who,
            calls.LIST: self._on_list,
            calls.USED: self._on_used,
            calls.UNREADY: self._on_unready,
            calls.MOVE: self._on_move,
            calls.COMPARE: self._on_compare,
            calls.FREEZE: self._on_freeze,
        }

    # --- what doors ask

    async def _on_want(self, door: str, payload: bytes) -> bytes:
        request = calls.read_wanted(payload)
        self._local_sites.known_by(door, [request.site.key])
        try:
            if elsewhere := await self._ensure(request.site, wake=request.wake):
                answer = SiteAnswer(elsewhere=elsewhere)
            else:
                answer = await self._answer(request.site.key, door, request.wait_s)
        except (SchedulerError, NodeError) as error:
            answer = calls.answer_of(error)
        return encode(answer)

    async def _ensure(self, site: Site, *, wake: bool) -> str:
        """Keep a site from now on; or return the node that keeps it already."""
        while site.key in self._taking:
            await self._taking[site.key].wait()
        if self._machine.keeps(site.key):
            await self._driver.ask(msgspec.structs.replace(await self._completed(site), wake=wake))
            return ""
        taken = self._taking[site.key] = trio.Event()
        self._claims.begin(site.key)
        try:
            wish = msgspec.structs.replace(await self._completed(site), wake=wake)
            keeper = self._claims.settle(site.key, await self._ask_for_claims(site.key))
            if keeper != self._me:
                return keeper
            await self._driver.ask(wish)
            return ""
        finally:
            self._claims.end(site.key)
            del self._taking[site.key]
            taken.set()

    async def _completed(self, site: Site) -> EnsureSite:
        """Resolve the image when a container is to be started, and not for each request to one that is there. A site
        whose next image is nowhere yet stays what it was."""
        known = self._machine.site_spec(site.key) if self._machine.keeps(site.key) else None
        if known is not None:
            spec = msgspec.structs.replace(site.spec, image_digest=known.spec.image_digest)
            if self._machine.site(site.key, 0.0).phase in UP and spec == known.spec:
                return EnsureSite(msgspec.structs.replace(site, spec=spec))
        try:
            return EnsureSite(msgspec.structs.replace(site, spec=await self._complete(site.owner, site.spec)))
        except (UnknownImage, ImageError) as error:
            if known is None or not known.spec.image_digest:
                raise
            return EnsureSite(site.running_as(known), lacking=calls.answer_of(error).why)

    async def _ask_for_claims(self, key: str) -> dict[str, SiteClaim]:
        """Ask all other nodes whether they keep a site that is new here. Nodes that don't answer are ignored."""
        claims: dict[str, SiteClaim] = {}

        async def ask(node: str) -> None:
            try:
                claims[node] = calls.read_claim(await self._peers.call(node, calls.WHO, encode(key), CLAIM_TIMEOUT_S))
            except NodeError as error:
                log.debug("a node did not respond to a site claim query", node=node, why=str(error))

        async with trio.open_nursery() as nursery:
            for node in self._machine.keepers():
                if node != self._me:
                    nursery.start_soon(ask, node)
        return claims

    async def _answer(self, key: str, door: str, wait_s: float) -> SiteAnswer:
        try:
            return SiteAnswer(await self._local_sites.wait_until_settled(key, door, wait_s))
        except UnknownSite as error:  # it was removed meanwhile
            return calls.answer_of(error)

    async def _on_wake(self, door: str, payload: bytes) -> bytes:
        request = calls.read_named(payload)
        self._local_sites.known_by(door, [request.key])
        try:
            if self._machine.site(request.key, 0.0).phase is not SitePhase.AWAKE:
                site = self._machine.site_spec(request.key)
                await self._driver.ask(await self._completed(site))
        except (SchedulerError, NodeError) as error:
            return encode(calls.answer_of(error))
        return encode(await self._answer(request.key, door, request.wait_s))

    async def _on_show(self, door: str, payload: bytes) -> bytes:
        request = calls.read_named(payload)
        return encode(await self._answer(request.key, door, 0.0))

    async def _on_sleep(self, door: str, payload: bytes) -> bytes:
        request = calls.read_named(payload)
        try:
            await self._driver.ask(SleepSite(request.key))
        except SchedulerError as error:
            return encode(calls.answer_of(error))
        return encode(await self._answer(request.key, door, 0.0))

    async def _on_restart(self, door: str, payload: bytes) -> bytes:
        """With the image as it is now: its name may stand for another one since the container was started."""
        request = calls.read_named(payload)
        try:
            site = self._machine.site_spec(request.key)
            spec = await self._complete(site.owner, msgspec.structs.replace(site.spec, image_digest=""))
            await self._driver.ask(RestartSite(request.key, spec))
        except (SchedulerError, NodeError) as error:
            return encode(calls.answer_of(error))
        return encode(await self._answer(request.key, door, 0.0))

    async def _on_drop(self, door: str, payload: bytes) -> bytes:
        request = calls.read_named(payload)
        try:
            view = self._machine.site(request.key, trio.current_time())
            await self._driver.ask(RemoveSite(request.key))
        except SchedulerError as error:
            return encode(calls.answer_of(error))
        return encode(SiteAnswer(view))

    async def _on_find(self, door: str, payload: bytes) -> bytes:
        views = self._machine.sites_answering(calls.read_text(payload), trio.current_time())
        self._local_sites.known_by(door, [view.key for view in views])
        return encode(views)

    async def _on_who(self, node: str, payload: bytes) -> bytes:
        key = calls.read_text(payload)
        return encode(SiteClaim.KEPT if self._machine.keeps(key) else self._claims.asked(key, node))

    async def _on_list(self, node: str, payload: bytes) -> bytes:
        owner = calls.read_text(payload)
        return encode([view for view in self._machine.sites(trio.current_time()) if owner in ("", view.owner)])

    async def _on_used(self, door: str, payload: bytes) -> bytes:
        uses = calls.read_uses(payload)
        self._local_sites.known_by(door, [use.key for use in uses if self._machine.keeps(use.key)])
        for use in uses:
            source = "" if use.busy_s else door
            self._driver.post(SiteUsed(use.key, source, use.open, use.age_s, use.busy_s, use.jobs, use.unseen))
        return b""

    async def _on_unready(self, door: str, payload: bytes) -> bytes:
        request = calls.read_named(payload)
        self._local_sites.known_by(door, [request.key])
        log.info("a gateway cannot connect to a site", site=request.key, door=door, why=request.why)
        self._driver.post(SiteUnready(request.key, request.why))
        return encode(await self._answer(request.key, door, 0.0))

    # --- what other keepers ask

    async def _on_move(self, keeper: str, payload: bytes) -> bytes:
        site = calls.read_site(payload)
        if not self._machine.keeps(site.key):
            await self._refusing(self._driver.ask(EnsureSite(site, wake=False)))
        return b""

    async def _on_compare(self, keeper: str, payload: bytes) -> bytes:
        both = await self._driver.ask(SitesKeptElsewhere(keeper, calls.read_keepings(payload)))
        return encode(both)

    async def compare(self, node: str) -> None:
        """Compare sites with a node that appeared, so that one of the two gives up those that both keep."""
        mine = self._machine.kept_sites()
        for start in range(0, len(mine), calls.ENTRIES_MAX):
            batch = encode(mine[start : start + calls.ENTRIES_MAX])
            try:
                both = calls.read_keepings(await self._peers.call(node, calls.COMPARE, batch, CALL_TIMEOUT_S))
            except NodeError as error:
                log.warning("cannot compare sites with a node", node=node, why=str(error))
                return
            if both:
                log.info("two nodes control the same sites; one of them releases them", other=node, sites=len(both))
                self._driver.post(SitesKeptElsewhere(node, both))

    async def _on_freeze(self, keeper: str, payload: bytes) -> bytes:
        request = calls.read_freeze(payload)
        if not request.frozen and not await self._driver.ask(WakeSiteTask(AllocationId.parse(request.container))):
            return calls.NO_ROOM
        await self._set_frozen(request.container, request.frozen)
        demand = self._demand(request.container) if request.frozen else None
        return encode(SiteUse(demand.memory_bytes, demand.cpu_ns)) if demand is not None else b""

    @staticmethod
    async def _refusing(asked: Awaitable[object]) -> None:
        try:
            await asked
        except SchedulerError as error:
            raise calls.error_of(calls.answer_of(error)) from None
