"""Report the site activity at this node's gateway to the sites' controllers, in batches.

This module counts open connections. Changes are sent promptly. Counts of open connections are also repeated
periodically, in case the controller has restarted.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable

import msgspec
import trio

from node.base import logs
from node.base.errors import NodeError
from node.gateway.sites import calls
from node.gateway.sites.calls import UseReport
from node.peers.method import Method
from scheduler.model.config import SITE_USE_REPEAT_S
from scheduler.model.site import SiteView

GATHER_S = 0.05
"""Most requests finish within this time, so that one report covers both their start and their end."""
SEND_INTERVAL_S = 0.5
CALL_TIMEOUT_S = 5.0

log = logs.get("sites")


class _Use(msgspec.Struct):
    """The activity of one site. `open` counts connections by the job of the container that serves them."""

    open: Counter[int] = msgspec.field(default_factory=Counter)
    unseen: bool = False
    used_s: float = 0.0
    sent_s: float = -math.inf


class UseReporter:
    """Collects and reports site activity.

    `call` takes a node, a method, a request and a timeout, and raises NodeError if there is no response.
    """

    def __init__(
        self,
        controllers: Callable[[], list[str]],
        call: Callable[[str, Method[list[UseReport], None], list[UseReport], float], Awaitable[None]],
    ) -> None:
        self._controllers = controllers
        self._call = call
        self._uses: dict[tuple[str, str], _Use] = {}
        self._unsent: set[tuple[str, str]] = set()
        self._changed = trio.Event()

    async def run(self) -> None:
        """Send activity reports to the controllers, until cancelled."""
        while True:
            with trio.move_on_after(SITE_USE_REPEAT_S):
                await self._changed.wait()
                await trio.sleep(GATHER_S)
            self._changed = trio.Event()
            await self._send()
            await trio.sleep(SEND_INTERVAL_S)

    def request_started(self, view: SiteView) -> None:
        self._used(view).open[view.job] += 1

    def request_finished(self, view: SiteView) -> None:
        connections = self._used(view).open
        connections[view.job] -= 1
        if connections[view.job] <= 0:
            del connections[view.job]

    def address_given(self, view: SiteView) -> None:
        """Record that a reverse proxy was given the site's address, and will use it without passing through the
        gateway.
        """
        self._used(view).unseen = True

    def repeat_for(self, controller: str) -> None:
        """Report the open connections again to a controller that may have restarted."""
        self._unsent.update(use_key for use_key in self._uses if use_key[1] == controller)
        self._changed.set()

    def is_open(self, key: str, controller: str) -> bool:
        use = self._uses.get((key, controller))
        return use is not None and bool(use.open)

    def _used(self, view: SiteView) -> _Use:
        use_key = view.key, view.keeper
        use = self._uses.get(use_key) or self._uses.setdefault(use_key, _Use())
        use.used_s = trio.current_time()
        self._unsent.add(use_key)
        self._changed.set()
        return use

    async def _send(self) -> None:
        now = trio.current_time()
        repeated = [key for key, use in self._uses.items() if use.open and now - use.sent_s > SITE_USE_REPEAT_S]
        by_controller: dict[str, list[str]] = defaultdict(list)
        for key, controller in self._unsent | set(repeated):
            by_controller[controller].append(key)
        self._unsent.clear()
        async with trio.open_nursery() as nursery:
            for controller, keys in by_controller.items():
                for start in range(0, len(keys), calls.ENTRIES_MAX):
                    nursery.start_soon(self._send_to, controller, keys[start : start + calls.ENTRIES_MAX])

    async def _send_to(self, controller: str, keys: list[str]) -> None:
        now = trio.current_time()
        reports = []
        for key in keys:
            use = self._uses[key, controller]
            use.sent_s = now
            age_s = 0.0 if use.open else now - use.used_s
            reports.append(
                UseReport(
                    key=key, open=use.open.total(), age_s=age_s, busy_s=0.0, jobs=tuple(use.open), unseen=use.unseen
                )
            )
        try:
            await self._call(controller, calls.USED, reports, CALL_TIMEOUT_S)
        except NodeError as error:
            log.debug("cannot report site activity to a controller", keeper=controller, why=str(error))
            if controller in self._controllers():
                self._unsent.update((key, controller) for key in keys)
                self._changed.set()
                return
        for key in keys:
            if (key, controller) not in self._unsent and not self._uses[key, controller].open:
                del self._uses[key, controller]
