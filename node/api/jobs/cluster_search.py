"""Run a job search on all home nodes and on the archive. Only the jobs that a response shows get a row."""

from collections.abc import Sequence

import msgspec
import trio

from node.api.framework.archived_jobs import add_note, note_expiry, note_unavailable
from node.api.framework.forward import FORWARD_TIMEOUT_S
from node.api.framework.request import RequestContext
from node.api.framework.rolling_cache import RollingCalls
from node.api.framework.routes import call
from node.api.framework.services import Services
from node.api.jobs import job_list
from node.api.jobs.home_fan_out import HomeFanOut, jobs_from_executors, listed_facets
from node.api.jobs.list_rows import row_of
from node.history.segments import SegmentUnavailable
from node.peers.method import Method, msgpack
from scheduler.queries.job_list import JobFilter
from scheduler.queries.job_search import JobSearch, SearchResult

SEARCH = Method("jobs.search", msgpack(tuple[JobSearch, bool]), msgpack(SearchResult))
"""The flag allows the home node to use a recent scan."""
POLL_INDEXING_S = 0.5
INDEXING_S = 20.0
"""How long one request may index the archive. Clients time out after a minute."""


@call(SEARCH)
async def _search_ledger(services: Services, request: tuple[JobSearch, bool]) -> SearchResult:
    search, may_share = request
    found = SearchResult()
    async with services.ledger_scan:
        for batch in services.jobs.machine.job_facets(search, trio.current_time(), may_share=may_share):
            async with services.job_list_cache.building:
                found.add_from_ledger(search, batch)
    return found


class ClusterSearch(HomeFanOut[SearchResult]):
    """One request's search. A regular user's search is restricted to that user's jobs."""

    includes_own_node = True
    timeout_s = FORWARD_TIMEOUT_S

    def __init__(self, context: RequestContext, search: JobSearch) -> None:
        caller = context.principal
        self._is_permitted = caller.operator or search.owner in ("", caller.name)
        self._search = search if caller.operator else msgspec.structs.replace(search, owner=caller.name)
        super().__init__(context, self._search.bounds)
        self._may_share = context.text("cache") == "use"
        self._reconstructed: dict[int, bytes] = {}
        self.is_complete = True
        """False if a part of the archive has not been indexed yet."""

    async def run(self) -> SearchResult:
        """Return the result. The response's headers name the home nodes and the archived periods that it lacks."""
        if not self._is_permitted:
            return SearchResult()
        if self._search.ids:  # As in the job list, the ID of an element selects its array.
            listed = await self.rows(sorted(self._search.ids))
            self._search = msgspec.structs.replace(self._search, ids=self._search.ids.union(listed))
            self._filter = self._search.bounds
        call_homes = RollingCalls(self._context, SearchResult, lambda result: result.total.jobs > 0)
        results, unresponsive = await self._query_homes(call_homes)
        found = SearchResult()
        for result in results.values():
            found.merge(self._search, result)
        if failed := [home for home in unresponsive if not self._services.homes.status(home).is_reachable]:
            await self._add_reconstructed(found, failed)
        await self._add_archived(found)  # A job enters the archive before it leaves its ledger.
        return found

    async def rows(self, ids: Sequence[int]) -> dict[int, bytes]:
        """Return the encoded rows of jobs, as the job list shows them to the caller."""
        rows = dict(self._reconstructed)
        wanted_ids = [job_id for job_id in ids if job_id not in rows]
        for first in range(0, len(wanted_ids), job_list.IDS_MAX):
            try:
                rows |= await job_list.rows_by_id(self._context, wanted_ids[first : first + job_list.IDS_MAX])
            except SegmentUnavailable as error:
                add_note(self._context, str(error))
        return rows

    async def _call(self, home: str, timeout_s: float) -> SearchResult:
        return await self._services.peers.call(home, SEARCH, (self._search, self._may_share), timeout_s)

    async def _from_ledger(self, services: Services) -> SearchResult:
        return await _search_ledger(services, (self._search, self._may_share))

    async def _add_reconstructed(self, found: SearchResult, homes: Sequence[str]) -> None:
        owner = self._search.owner
        cache_mode = self._context.text("cache")
        request = job_list.list_request(self._context, held=",".join(homes), owner=owner, cache=cache_mode)
        jobs = await jobs_from_executors(request, homes, JobFilter(owner=owner or None))
        found.add_from_ledger(self._search, [listed_facets(job) for job in jobs])
        self._reconstructed = {job_id: encoded for _, job_id, encoded in map(row_of, jobs)}

    async def _add_archived(self, found: SearchResult) -> None:
        search = self._search
        archive = self._services.jobs.archive
        if archive is None or self._filter.selects_only_unfinished:
            return
        indexing_s = INDEXING_S if self._context.text("cache") == "off" else POLL_INDEXING_S
        ledger_ids = [*found.finished_ids, *self._reconstructed]
        archived = await self._services.archive_facets.search(archive, search, ledger_ids, indexing_s)
        found.merge(search, archived.found)
        self.is_complete = archived.is_complete
        note_expiry(self._context, max(search.since_unix_s, search.active_since_unix_s))
        note_unavailable(self._context, archived.unavailable)
