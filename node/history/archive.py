"""Search the job archive. Every node can do this, whichever hosts store the segments.

A job can be in a ledger and in several segments at once, because each move adds it before it removes it. A reader must
therefore read the ledgers first and the archive second, and prefer the ledger's job. Results contain each job once.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

import trio
from msgspec.structs import replace

from cluster.history import Segment
from node.history.catalogue import Catalogue
from node.history.segment_file import Entry, Order, Query, unpack
from node.history.segments import Segments, SegmentUnavailable
from scheduler.home.archived import FinishedJob, JobsRecalled
from scheduler.home.jobs import Job
from scheduler.model.job_id import home_number
from scheduler.model.workflow_id import workflow_id
from scheduler.queries.job_list import JobFilter
from scheduler.queries.queries import Queries

UNLINKED_RERUN_S = 30 * 86_400.0
"""How far back a workflow's earlier steps are searched. A rerun from before release 0.6 does not name its first run."""
CACHED_TASKS_MIN = 1000
CACHED_JOBS_MAX = 4
"""Clients read a large array in many requests, so the last few stay decoded."""


class Match(NamedTuple):
    segment: Segment
    entry: Entry


class JobArchive:
    """The reading side of the archive. Methods raise SegmentUnavailable if their result could be incomplete."""

    def __init__(self, catalogue: Catalogue, segments: Segments) -> None:
        self.catalogue = catalogue
        self.segments = segments
        self._cache: dict[Match, FinishedJob] = {}

    async def search(self, query: Query, unavailable: list[Segment] | None = None) -> list[Match]:
        """Return the index entries that match, in order. Unreadable segments are added to `unavailable`, if given."""
        limit = query.jobs.limit
        candidates = [segment for segment in self.catalogue.segments() if may_match(segment, query)]
        by_id: dict[int, Match] = {}
        ordered: list[Match] = []
        for segment in sorted(candidates, key=lambda segment: _first_position(segment, query)):
            if len(ordered) == limit and _position(ordered[-1].entry, query) < _first_position(segment, query):
                break  # The result is full, and all remaining segments sort after it.
            narrowed = replace(query, jobs=replace(query.jobs, ids=_ids_within(segment, query.jobs.ids)))
            try:
                entries = await self.segments.select(segment.digest, narrowed)
            except SegmentUnavailable:
                if unavailable is None:
                    raise
                unavailable.append(segment)
                continue
            for entry in entries:
                if entry.id not in by_id or by_id[entry.id].segment.written_unix_s < segment.written_unix_s:
                    by_id[entry.id] = Match(segment, entry)
            ordered = sorted(by_id.values(), key=lambda match: _position(match.entry, query))[:limit]
            by_id = {match.entry.id: match for match in ordered}
        return ordered

    async def load(self, matches: Sequence[Match]) -> list[FinishedJob]:
        """Return the jobs of index entries, in the same order. Callers must not change them."""
        jobs = {match: self._cache[match] for match in matches if match in self._cache}
        blocks: defaultdict[tuple[str, int], list[Match]] = defaultdict(list)
        for match in matches:
            if match not in jobs:
                blocks[match.segment.digest, match.entry.block].append(match)
        for (digest, block_number), block_matches in blocks.items():
            block = await self.segments.read(digest, block_number)
            jobs |= await trio.to_thread.run_sync(_decode, block, block_matches)
        self._cache |= {match: job for match, job in jobs.items() if match.entry.tasks >= CACHED_TASKS_MIN}
        self._cache = dict(list(self._cache.items())[-CACHED_JOBS_MAX:])
        return [jobs[match] for match in matches]

    async def get(self, id_: int) -> FinishedJob | None:
        """Return a job, or the array that has an element with this ID."""
        matches = await self.search(Query(JobFilter(ids=frozenset({id_}))))
        jobs = await self.load(matches)
        return jobs[0] if jobs else None

    async def recall(self, home: Queries, ids: Collection[int], post: Callable[[JobsRecalled], object]) -> None:
        """Give a home the archived jobs among `ids`. `post` must pass the event to its scheduler at once."""
        while True:
            wanted_ids, generation = home.jobs_to_recall(ids)
            if not wanted_ids:
                return
            jobs = await self._by_ids(wanted_ids)
            if len(jobs) < len(wanted_ids):  # A wrong result would be final, and this node's catalogue may be behind.
                if not await self.catalogue.store.refresh():
                    raise SegmentUnavailable
                jobs = await self._by_ids(wanted_ids)
            post(JobsRecalled(wanted_ids, [*jobs, *await self.runs_of(jobs)], generation))

    async def relatives(self, job: Job) -> list[Job]:
        """Return the archived jobs that a rerun of a job must consider (see `scheduler/home/workflows.py`)."""
        owner_query = Query(JobFilter(owner=job.record.owner), number=home_number(job.id))
        if workflow := workflow_id(job.spec.workflow, job.id):
            return await self._jobs(replace(owner_query, from_id=workflow, workflow=job.spec.workflow))
        if job.spec.workflow:
            runs = [job, *await self._by_ids({job.record.first_run} - {job.id})]
            since_unix_s = min(run.record.submitted_unix_s for run in runs) - UNLINKED_RERUN_S
            recent = replace(owner_query.jobs, since_unix_s=since_unix_s)
            return await self._jobs(replace(owner_query, jobs=recent, workflow=job.spec.workflow))
        blocked = await self._jobs(replace(owner_query, unmet=True, from_id=job.record.first_run))
        dependencies = await self._by_ids(
            {dependency.job for other in blocked for dependency in other.spec.queueing.after}
        )
        return [*blocked, *dependencies, *await self.runs_of([job, *blocked])]

    async def _by_ids(self, ids: Collection[int]) -> list[Job]:
        if not ids:
            return []
        return await self._jobs(Query(JobFilter(ids=frozenset(ids))))

    async def runs_of(self, jobs: Iterable[Job]) -> list[Job]:
        """Return the archived runs of these jobs, both earlier and later ones."""
        first_runs: defaultdict[tuple[str, int], set[int]] = defaultdict(set)
        for job in jobs:
            first_runs[job.owner, home_number(job.id)] |= {job.record.first_run, job.spec.original_job} - {0}
        runs = []
        for (owner, number), ids in first_runs.items():
            query = Query(JobFilter(owner=owner), number=number, from_id=min(ids), first_runs=tuple(sorted(ids)))
            runs += await self._jobs(query)
        return runs

    async def _jobs(self, query: Query) -> list[Job]:
        return [finished.job for finished in await self.load(await self.search(query))]


def _decode(block: bytes, matches: Sequence[Match]) -> dict[Match, FinishedJob]:
    jobs = unpack(matches[0].segment.home, block, (match.entry.id for match in matches))
    return dict(zip(matches, jobs, strict=True))


def _ids_within(segment: Segment, ids: Iterable[int]) -> frozenset[int]:
    number = home_number(segment.first_id)
    return frozenset(id_ for id_ in ids if segment.first_id <= id_ <= segment.last_id and home_number(id_) == number)


def may_match(segment: Segment, query: Query) -> bool:
    job_filter = query.jobs
    if job_filter.after is not None:
        cursor_unix_s, _ = job_filter.after
        if job_filter.newest_first and segment.first_submitted_unix_s > cursor_unix_s:
            return False
        if not job_filter.newest_first and segment.last_submitted_unix_s < cursor_unix_s:
            return False
    return (
        segment.last_ended_unix_s >= job_filter.active_since_unix_s
        and segment.last_submitted_unix_s >= job_filter.since_unix_s
        and (not job_filter.until_unix_s or segment.first_submitted_unix_s <= job_filter.until_unix_s)
        and segment.last_id >= query.from_id
        and query.home in ("", segment.home)
        and query.number in (0, home_number(segment.first_id))
        and (not job_filter.ids or bool(_ids_within(segment, job_filter.ids)))
    )


def _position(entry: Entry, query: Query) -> tuple[float, ...]:
    """Return the key by which a query sorts an entry."""
    if query.order is Order.ID:
        return (entry.id,)
    if query.jobs.newest_first:
        return (-entry.submitted_unix_s, -entry.id)
    return (entry.submitted_unix_s, entry.id)


def _first_position(segment: Segment, query: Query) -> tuple[float, ...]:
    """Return a lower bound for the positions of a segment's entries."""
    if query.order is Order.ID:
        return (segment.first_id,)
    if query.jobs.newest_first:
        return (-segment.last_submitted_unix_s,)
    return (segment.first_submitted_unix_s,)
