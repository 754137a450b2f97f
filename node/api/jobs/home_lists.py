"""Fetch the job lists of other home nodes page by page, because a long list does not fit in one call."""

from dataclasses import replace
from urllib.parse import urlencode

import msgspec

from node.api.framework.forward import BUSY_TIMEOUT_S, METHOD
from node.api.framework.forwarded_requests import PREFIX, ForwardedRequest
from node.api.framework.rolling_cache import RollingCalls
from node.api.framework.services import Services
from node.api.jobs.home_fan_out import HomeFanOut
from node.api.jobs.list_rows import Position, join_rows, local_rows

FIRST_PAGE_BYTES = 256 << 10
"""The first page is small, so that the length of a list does not make its home node miss the timeout."""
PAGE_BYTES = 1 << 20

Pages = list[bytes]
"""The parts of one list. Each is a JSON array."""

_decode_positions = msgspec.json.Decoder(list[Position]).decode


class HomeLists(HomeFanOut[Pages]):
    """Repeats one list request at other home nodes."""

    async def fetch(self) -> tuple[dict[str, Pages], list[str]]:
        call_homes = RollingCalls(self._context, Pages, lambda pages: pages != [b"[]"])
        return await self._query_homes(call_homes, waits=self._context.flag("whole"))

    async def _from_ledger(self, services: Services) -> Pages:
        return [join_rows(await local_rows(replace(self._context, services=services), self._filter))]

    async def _call(self, home: str, timeout_s: float) -> Pages | None:
        """Return all pages, or None if any is missing. `timeout_s` applies to the first page."""
        caller = self._context.principal
        query = dict(self._context.request.query_params)
        pages: Pages = []
        page_bytes = FIRST_PAGE_BYTES
        remaining = self._filter.limit
        while True:
            query["page_bytes"] = str(page_bytes)
            request = ForwardedRequest("GET", f"{PREFIX}jobs", urlencode(query).encode(), caller.name, caller.role)
            response = await self._services.peers.call(home, METHOD, request, timeout_s)
            if response.status != 200:
                return None
            page = response.body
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
