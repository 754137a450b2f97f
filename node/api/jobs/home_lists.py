"""Fetch the job lists of other home nodes page by page, because a long list does not fit in one call."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import urlencode

import msgspec
import trio

from node.api.framework.forward import BUSY_TIMEOUT_S, FAN_OUT_TIMEOUT_S, METHOD, STATE_POLL_S, from_records
from node.api.framework.forwarded_requests import PREFIX, ForwardedRequest
from node.api.framework.request import RequestContext
from node.api.framework.rolling_cache import RollingCalls
from node.base.errors import Busy, PeerError
from scheduler.job_list import JobFilter

FIRST_PAGE_BYTES = 256 << 10
"""The first page is small, so that the length of a list does not make its home node miss the timeout."""
PAGE_BYTES = 1 << 20
RETRY_S = 0.5

Pages = list[bytes]
"""The parts of one list. Each is a JSON array."""


class _Position(msgspec.Struct, frozen=True, order=True, gc=False):
    submitted_unix_s: float
    id: int


_decode_positions = msgspec.json.Decoder(list[_Position]).decode


class HomeLists:
    """Repeats one list request at other home nodes."""

    def __init__(self, context: RequestContext, job_filter: JobFilter) -> None:
        self._context = context
        self._filter = job_filter

    async def fetch(self, homes: Sequence[str]) -> dict[str, Pages]:
        """Return the list of each home node that responds, or whose replicated ledger is readable."""
        call_homes = RollingCalls(self._context, Pages, lambda pages: pages != [b"[]"])
        fetch_list = self._while_reachable if self._context.flag("whole") else self._promptly
        lists = await call_homes(homes, fetch_list)
        return {home: pages for home, pages in lists.items() if pages is not None}

    async def _promptly(self, home: str) -> Pages | None:
        if self._context.services.homes.status(home).state != "alive":
            return await self._from_record(home) or await self._from_home(home, FAN_OUT_TIMEOUT_S)
        return await self._from_home(home, FAN_OUT_TIMEOUT_S) or await self._from_record(home)

    async def _while_reachable(self, home: str) -> Pages | None:
        """Wait for a slow or restarting home node, until gossip finds that it has failed."""

        async def cancel_on_failure(scope: trio.CancelScope) -> None:
            await trio.sleep(STATE_POLL_S)
            while self._context.services.homes.status(home).is_reachable:  # noqa: ASYNC110
                await trio.sleep(STATE_POLL_S)
            scope.cancel()

        pages = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_on_failure, nursery.cancel_scope)
            pages = await self._with_retries(home)
            nursery.cancel_scope.cancel()
        return pages or await self._from_record(home)

    async def _with_retries(self, home: str) -> Pages | None:
        deadline_s = trio.current_time() + BUSY_TIMEOUT_S
        while (remaining_s := deadline_s - trio.current_time()) > 0:
            pages = await self._from_home(home, remaining_s) or await self._from_record(home)
            if pages is not None or self._filter.ids:  # Other nodes can report on jobs that are named by ID.
                return pages
            await trio.sleep(RETRY_S)
        return None

    async def _from_record(self, home: str) -> Pages | None:
        response = (await from_records(self._context, [home])).get(home)
        if response is not None and response.status == 200:
            return [response.body]
        return None

    async def _from_home(self, home: str, timeout_s: float) -> Pages | None:
        """Return all pages, or None if any is missing. `timeout_s` applies to the first page.

        Releases before 0.7 ignore `page_bytes`, so their first page has the whole list.
        """
        query = dict(self._context.request.query_params)
        pages: Pages = []
        page_bytes = FIRST_PAGE_BYTES
        remaining = self._filter.limit
        while True:
            page = await self._page(home, query | {"page_bytes": str(page_bytes)}, timeout_s)
            if page is None:
                return None
            pages.append(page)
            if len(page) < page_bytes:
                return pages
            positions = _decode_positions(page)
            if remaining is not None:
                remaining -= len(positions)
                if remaining <= 0:
                    return pages
                query["limit"] = str(remaining)
            last = min(positions) if self._filter.newest_first else max(positions)
            query["after"] = f"{last.submitted_unix_s!r}:{last.id}"
            page_bytes = PAGE_BYTES
            timeout_s = BUSY_TIMEOUT_S

    async def _page(self, home: str, query: dict[str, str], timeout_s: float) -> bytes | None:
        caller = self._context.principal
        request = ForwardedRequest("GET", f"{PREFIX}jobs", urlencode(query).encode(), caller.name, caller.role)
        try:
            response = await self._context.services.peers.call(home, METHOD, request, timeout_s)
        except (PeerError, Busy):
            return None  # The list reports the home node as missing.
        return response.body if response.status == 200 else None
