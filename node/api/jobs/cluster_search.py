"""Run a job search on all home nodes and on the archive. Only the jobs that a response shows get a row."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import trio

from node.api.framework.archived_jobs import add_note, note_expiry, note_unavailable, note_unread_ledgers
from node.api.framework.forward import FAN_OUT_TIMEOUT_S, FORWARD_TIMEOUT_S
from node.api.framework.request import RequestContext
from node.api.framework.rolling_cache import RollingCalls
from node.api.framework.routes import call
from node.api.framework.services import Services
from node.api.jobs import job_list
from node.api.jobs.home_lists import HomeLists
from node.api.jobs.list_rows import row_of, split_pages
from node.api.jobs.listed_facets import listed_facets
from node.api.schema.documents import JobSummaryDocument
from node.base.errors import Busy, PeerError, PeerRefused
from node.history.segments import SegmentUnavailable
from node.peers.method import Method, msgpack
from scheduler.job_list import JobFilter
from scheduler.job_search import JobFacets, JobSearch, SearchResult
from scheduler.queries import Queries

SEARCH = Method("jobs.search", msgpack(tuple[JobSearch, bool]), msgpack(SearchResult))
"""The flag allows the home node to use a recent scan."""
POLL_INDEXING_S = 0.5
INDEXING_S = 20.0
"""How long one request may index the archive. Clients time out after a minute."""
LIST_SHARED_S_PER_JOB = 0.001

_decode_summary = msgspec.json.Decoder(JobSummaryDocument).decode


@call(SEARCH)
async def _on_search(services: Services, request: tuple[JobSearch, bool]) -> SearchResult:
    search, may_share = request
    return await _search_ledger(services, services.jobs.machine, search, may_share=may_share)


async def _search_ledger(services: Services, home: Queries, search: JobSearch, *, may_share: bool) -> SearchResult:
    found = SearchResult()
    async with services.job_search.scanning:
        for batch in home.job_facets(search, trio.current_time(), may_share=may_share):
            async with services.job_list_cache.building:
                found.add_from_ledger(search, batch)
    return found


class ClusterSearch:
    """One request's search. A regular user's search is restricted to that user's jobs."""

    def __init__(self, context: RequestContext, search: JobSearch) -> None:
        caller = context.principal
        self._context = context
        self._is_permitted = caller.operator or search.owner in ("", caller.name)
        self._search = search if caller.operator else msgspec.structs.replace(search, owner=caller.name)
        self._may_share = context.text("cache") == "use"
        self._reconstructed: dict[int, bytes] = {}
        self.is_complete = True
        """False if a part of the archive has not been indexed yet."""

    async def run(self) -> SearchResult:
        """Return the result. The response's headers name the home nodes and the archived periods that it lacks."""
        if not self._is_permitted:
            return SearchResult()
        context = self._context
        services = context.services
        if self._search.ids:  # As in the job list, the ID of an element selects its array.
            listed = await self.rows(sorted(self._search.ids))
            self._search = msgspec.structs.replace(self._search, ids=self._search.ids.union(listed))
        reachable, unreachable, removed = job_list.other_homes(services, self._search.bounds)
        call_homes = RollingCalls(context, SearchResult, lambda result: result.total.jobs > 0)
        results = await call_homes([services.node, *reachable, *unreachable, *removed], self._search_home)
        found = SearchResult()
        for result in filter(None, results.values()):
            found.merge(self._search, result)
        note_unread_ledgers(context, [home for home in removed if results[home] is None])
        context.missing += [home for home in (*reachable, *unreachable) if results[home] is None]
        if failed := [home for home in unreachable if results[home] is None]:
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

    async def _search_home(self, home: str) -> SearchResult | None:
        services = self._context.services
        if home == services.node:
            return await _search_ledger(services, services.jobs.machine, self._search, may_share=self._may_share)
        status = services.homes.status(home)
        if status.state == "alive":
            return await self._from_home(home, FORWARD_TIMEOUT_S) or await self._from_record(home)
        recorded = await self._from_record(home)
        if recorded is None and status.is_reachable:
            return await self._from_home(home, FAN_OUT_TIMEOUT_S)
        return recorded

    async def _from_home(self, home: str, timeout_s: float) -> SearchResult | None:
        try:
            return await self._context.services.peers.call(home, SEARCH, (self._search, self._may_share), timeout_s)
        except PeerRefused:
            return await self._from_list(home)
        except (PeerError, Busy):
            return None  # The response reports the home node as missing.

    async def _from_record(self, home: str) -> SearchResult | None:
        services = self._context.services
        jobs = await services.recorded.jobs_of(home) if services.recorded is not None else None
        if jobs is None:
            return None
        return await _search_ledger(services, jobs.machine, self._search, may_share=self._may_share)

    async def _from_list(self, home: str) -> SearchResult | None:
        """Search the whole list of a home node that runs release 0.7."""
        lists = self._context.services.job_search.current_lists()
        key = (home, self._search.owner)
        if self._may_share and key in lists:
            _, batches = lists[key]
        else:
            batches = await self._fetch_list(home)
            shared_s = LIST_SHARED_S_PER_JOB * sum(map(len, batches or ()))
            lists[key] = (trio.current_time() + shared_s, batches)
        if batches is None:
            return None
        found = SearchResult()
        for batch in batches:
            found.add_from_ledger(self._search, batch)
            await trio.lowlevel.checkpoint()
        return found

    async def _fetch_list(self, home: str) -> list[list[JobFacets]] | None:
        request = job_list.list_request(self._context, owner=self._search.owner, tasks="all")
        lists = await HomeLists(request, JobFilter()).fetch([home])
        if home not in lists:
            return None
        batches = []
        for rows in split_pages(lists[home]):
            batches.append([listed_facets(_decode_summary(encoded)) for _, _, encoded in rows])
            await trio.lowlevel.checkpoint()
        return batches

    async def _add_reconstructed(self, found: SearchResult, homes: Sequence[str]) -> None:
        owner = self._search.owner
        cache_mode = self._context.text("cache")
        request = job_list.list_request(self._context, held=",".join(homes), owner=owner, cache=cache_mode)
        jobs = await job_list.jobs_from_executors(request, homes, JobFilter(owner=owner or None))
        found.add_from_ledger(self._search, [listed_facets(job) for job in jobs])
        self._reconstructed = {job_id: encoded for _, job_id, encoded in map(row_of, jobs)}

    async def _add_archived(self, found: SearchResult) -> None:
        services = self._context.services
        search = self._search
        archive = services.jobs.archive
        states = search.bounds.states
        if archive is None or (states and not any(state.final for state in states)):
            return
        indexing_s = INDEXING_S if self._context.text("cache") == "off" else POLL_INDEXING_S
        ledger_ids = [*found.finished_ids, *self._reconstructed]
        archived = await services.job_search.archive.search(archive, search, ledger_ids, indexing_s)
        found.merge(search, archived.found)
        self.is_complete = archived.is_complete
        note_expiry(self._context, max(search.since_unix_s, search.active_since_unix_s))
        note_unavailable(self._context, archived.unavailable)
