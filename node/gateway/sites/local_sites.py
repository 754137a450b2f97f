"""Execute the scheduler's actions for the sites that this node controls.

This module does the I/O that the pure state machine cannot. It holds the requests that wait for a site, pushes changes
to subscribed gateways, and freezes and thaws containers on other nodes. `call_handlers.py` handles
incoming calls.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

import trio

from node.base import logs
from node.base.errors import Busy, NodeError, PeerRefused
from node.driver.driver import SchedulerDriver
from node.gateway.sites import calls
from node.gateway.sites.calls import SiteUpdate
from node.gateway.sites.ownership import SiteOwnership
from node.gateway.sites.probe import wait_until_ready
from node.peers.rpc import Peers
from scheduler.model.actions import Action, FreezeSiteTask, MoveSite, ProbeSite, SiteChanged, ThawSiteTask
from scheduler.model.events import SiteReady, SiteTaskFrozen, SiteTaskThawed, SiteUnready
from scheduler.model.job import JobSpec
from scheduler.model.site import SitePhase, SiteView

GATEWAY_SUBSCRIPTION_S = 90.0
"""How long a gateway receives updates about a site after requesting it. The gateway's cache entry expires sooner."""
SITES_PER_GATEWAY_MAX = 20_000
"""A gateway's expired subscriptions are removed once it has more than this many."""
COMING_UP = (SitePhase.STARTING, SitePhase.THAWING, SitePhase.AWAKE)
UPDATE_DELAY_S = 0.01
"""The delay before gateways are notified that a site is waking, so that waiting requests are served first."""
CALL_TIMEOUT_S = 5.0
HANDOVER_WAIT_S = 10.0
SEND_TRIES_MAX = 3
THAW_TRIES_MAX = 40
RETRY_S = 0.25

log = logs.get("sites")


@dataclass(eq=False)
class LocalSites:
    """The sites that this node controls. `on_awake` receives the spec of each site that has woken."""

    driver: SchedulerDriver
    peers: Peers
    ownership: SiteOwnership
    nursery: trio.Nursery
    probe: Callable[[str, int, str, float], Awaitable[str]] = wait_until_ready

    def __post_init__(self) -> None:
        self.on_awake: Callable[[JobSpec], object] = lambda spec: None
        self._scheduler = self.driver.machine
        self._waiters: dict[str, dict[trio.Event, str]] = defaultdict(dict)
        self._subscriptions: dict[str, dict[str, float]] = defaultdict(dict)
        self._unsent: dict[str, set[str]] = {}

    # --- Actions of the state machine

    def perform(self, action: Action) -> bool:
        """Execute an action, and return False if it does not concern sites. Slow actions continue in the background."""
        match action:
            case ProbeSite():
                self.nursery.start_soon(self._probe, action)
            case FreezeSiteTask():
                self.nursery.start_soon(self._freeze, action)
            case ThawSiteTask():
                self.nursery.start_soon(self._thaw, action)
            case MoveSite():
                self.nursery.start_soon(self.ownership.hand_over, action)
            case SiteChanged():
                self._changed(action)
            case _:
                return False
        return True

    async def _probe(self, action: ProbeSite) -> None:
        reason = await self.probe(action.address, action.port, action.path, action.ready_s)
        if reason:
            log.warning("a site's container is not responding", site=action.key, container=str(action.id), why=reason)
            self.driver.post(SiteUnready(action.key, reason, action.id))
        else:
            self.driver.post(SiteReady(action.key, action.id))

    async def _freeze(self, action: FreezeSiteTask) -> None:
        """Freeze a container. It counts as frozen unless its node refuses, because an unnecessary thaw is harmless."""
        is_frozen = True
        use = None
        try:
            response = await self._set_frozen(action.node, str(action.id), frozen=True)
            use = response.use
        except PeerRefused as error:
            log.warning("cannot freeze a site's container", site=action.key, why=error.why)
            is_frozen = False
        except NodeError as error:
            log.debug("a freeze request got no response", site=action.key, why=str(error))
        self.driver.post(SiteTaskFrozen(action.key, action.id.job, is_frozen, use))

    async def _thaw(self, action: ThawSiteTask) -> None:
        """Thaw a container, with a limited number of retries if its node does not respond."""
        for _ in range(THAW_TRIES_MAX):
            try:
                response = await self._set_frozen(action.node, str(action.id), frozen=False)
                if response.lacks_capacity:
                    return  # The node stops the container and reports that to its home node.
                break
            except PeerRefused:
                break
            except NodeError:
                await trio.sleep(RETRY_S)
        self.driver.post(SiteTaskThawed(action.key, action.id.job))

    async def _set_frozen(self, node: str, container: str, *, frozen: bool) -> calls.FreezeResult:
        request = calls.FreezeRequest(container, frozen)
        return await self.peers.call(node, calls.FREEZE, request, CALL_TIMEOUT_S)

    # --- Waiting requests and updates for gateways

    def _changed(self, change: SiteChanged) -> None:
        waiters = self._waiters.get(change.key, {})
        for waiter in waiters:
            waiter.set()
        now = trio.current_time()
        view = self._view(change.key)
        if view is not None and view.phase is SitePhase.AWAKE:
            self.on_awake(self._scheduler.site_spec(change.key).spec)
        if change.everywhere or view is None or not view.settled:
            responded_to = set()
        else:
            responded_to = set(waiters.values())
        recipients: list[str] = []
        gateways = self._scheduler.alive_nodes() if change.everywhere else list(self._subscriptions)
        for gateway in gateways:
            if gateway in responded_to:  # The response to its waiting request carries the current state.
                continue
            expiry_by_site = self._subscriptions[gateway]
            if change.everywhere or expiry_by_site.get(change.key, 0.0) > now:
                recipients.append(gateway)
            else:
                expiry_by_site.pop(change.key, None)
        if view is not None and view.phase in COMING_UP:
            self.nursery.start_soon(self._send_later, recipients, change.key)
        else:
            self._send_soon(recipients, change.key)

    async def _send_later(self, gateways: Iterable[str], key: str) -> None:
        await trio.sleep(UPDATE_DELAY_S)
        self._send_soon(gateways, key)

    def _send_soon(self, gateways: Iterable[str], key: str) -> None:
        for gateway in gateways:
            if gateway in self._unsent:
                self._unsent[gateway].add(key)
            else:
                self._unsent[gateway] = {key}
                self.nursery.start_soon(self._send, gateway)

    async def _send(self, gateway: str) -> None:
        """Send pending updates to a gateway, one call at a time and with the latest state, so that they cannot be
        reordered.
        """
        failures = 0
        while keys := sorted(self._unsent[gateway])[: calls.ENTRIES_MAX]:
            self._unsent[gateway].difference_update(keys)
            updates = [SiteUpdate(key, self._view(key)) for key in keys]
            try:
                await self.peers.call(gateway, calls.CHANGED, updates, CALL_TIMEOUT_S)
            except NodeError as error:
                failures += 1
                if failures < SEND_TRIES_MAX:
                    self._unsent[gateway].update(keys)
                    await trio.sleep(RETRY_S)
                else:
                    log.debug("cannot send site updates to a gateway", door=gateway, sites=len(keys), why=str(error))
            else:
                failures = 0
        del self._unsent[gateway]

    def _view(self, key: str) -> SiteView | None:
        if not self._scheduler.controls_site(key):
            return None
        return self._scheduler.site(key, trio.current_time())

    def subscribe(self, gateway: str, keys: Iterable[str]) -> None:
        """Subscribe a gateway to changes of these sites for a limited time."""
        now = trio.current_time()
        expiry_by_site = self._subscriptions[gateway]
        expiry_by_site.update(dict.fromkeys(keys, now + GATEWAY_SUBSCRIPTION_S))
        if len(expiry_by_site) > SITES_PER_GATEWAY_MAX:
            self._subscriptions[gateway] = {key: until_s for key, until_s in expiry_by_site.items() if until_s > now}

    async def wait_until_settled(self, key: str, gateway: str, wait_s: float) -> SiteView:
        """Return a site's state once it is awake or has failed, or after `wait_s`. Raises UnknownSite."""
        view = self._scheduler.site(key, trio.current_time())
        with trio.move_on_after(wait_s):
            while not view.settled:
                await self._next_change(key, gateway)
                view = self._scheduler.site(key, trio.current_time())
        if view.settled:
            return view
        return self._scheduler.site(key, trio.current_time())

    async def wait_for_handover(self, key: str) -> None:
        """Wait while a site is on offer. The caller must pass its event to the scheduler without a further wait."""
        # The caller must get the refusal before its call expires, which would leave the outcome unknown.
        deadline_s = min(trio.current_time() + HANDOVER_WAIT_S, trio.current_effective_deadline() - RETRY_S)
        with trio.move_on_at(deadline_s):
            while self._scheduler.is_site_offered(key):
                await self._next_change(key, gateway="")
        if self._scheduler.is_site_offered(key):
            raise Busy(f"Site {key} is moving to another controller node. Try again shortly.")

    async def _next_change(self, key: str, gateway: str) -> None:
        changed = trio.Event()
        waiters = self._waiters[key]
        waiters[changed] = gateway
        try:
            await changed.wait()
        finally:
            del waiters[changed]
            if not waiters:
                self._waiters.pop(key, None)
