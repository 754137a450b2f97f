"""Add archived jobs to the lists that come from the ledgers, and export a home node's finished tasks."""

from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from cluster.history import Segment
from fofoca.transport.agents import TRUNCATED_HEADER
from node.api.framework import node_documents
from node.api.framework.archived_jobs import add_note, note_expiry, note_unavailable, note_unread_ledgers, unknown_job
from node.api.framework.forward import at_node
from node.api.framework.parameters import OWNER, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import HISTORY, LocalHandler, route
from node.api.jobs.list_rows import collect, encode_summary, for_caller
from node.base.errors import InvalidValue, NotFound, PeerUnreachable
from node.history.archive import JobArchive, Match
from node.history.segment_file import Order, Query
from scheduler.home.archived import FinishedJob
from scheduler.home.history import TASKS_PER_PAGE_MAX, EndedPage, EndedTask, ended_tasks
from scheduler.home.jobs import Job
from scheduler.model.spec.queueing import UNIX_MAX_S
from scheduler.queries.job_list import JobFilter
from scheduler.queries.job_rows import Row

UNPAGED_JOBS = 20_000
"""The default number of archived jobs in a response that has no pages."""
LOADED_TASKS = 500
EXPORTED_JOBS = 2_000
"""The number of archived jobs per page of an export. Decoding them must not time out a forwarded request."""


async def archived_rows(
    context: RequestContext, job_filter: JobFilter, recent: Sequence[Row], unpaged_max: int
) -> list[Row]:
    """Return the archived jobs that belong in a list. `recent` has the jobs from the ledgers, in the list's order."""
    archive = context.services.jobs.archive
    if archive is None or job_filter.selects_only_unfinished:
        return []
    ledger_ids = {job_id for _, job_id, _ in recent}
    if job_filter.ids:
        if job_filter.ids <= ledger_ids:
            return []
        job_filter = replace(job_filter, ids=job_filter.ids - ledger_ids)
    elif job_filter.limit is not None and len(recent) >= job_filter.limit:
        last_unix_s, _, _ = recent[job_filter.limit - 1]
        if job_filter.newest_first:
            job_filter = replace(job_filter, since_unix_s=last_unix_s)
        else:
            job_filter = replace(job_filter, until_unix_s=last_unix_s)
    rows: list[Row] = []
    first_runs: dict[int, int] = {}
    for batch in _batches(await _search(context, archive, job_filter, ledger_ids, unpaged_max)):
        loaded = await archive.load(batch)
        first_runs |= {finished.job.id: finished.job.record.first_run for finished in loaded}
        rows += await _rows_of(context, loaded, job_filter)
    if job_filter.ids and job_filter.reruns and first_runs:
        rows += await _archived_reruns(context, archive, job_filter, first_runs, ledger_ids)
    absent_ids = job_filter.ids - first_runs.keys()
    if expired := [id_ for id_ in absent_ids if archive.catalogue.expiry_of(id_)]:
        add_note(context, str(unknown_job(context.services, max(expired))))
    return rows


async def _archived_reruns(
    context: RequestContext, archive: JobArchive, job_filter: JobFilter, first_runs: dict[int, int], known: set[int]
) -> list[Row]:
    """Return the archived reruns that continue some jobs. `first_runs` maps each of those jobs to its first run."""
    query = Query(replace(job_filter, ids=frozenset()), from_id=min(first_runs), first_runs=tuple(first_runs.values()))
    unavailable: list[Segment] = []
    matches = await archive.search(query, unavailable)
    note_unavailable(context, unavailable)
    listed_ids = known | first_runs.keys()
    rows: list[Row] = []
    for batch in _batches([match for match in matches if match.entry.id not in listed_ids]):
        reruns = [finished for finished in await archive.load(batch) if finished.job.spec.original_job in first_runs]
        rows += await _rows_of(context, reruns, job_filter)
    return rows


async def _rows_of(context: RequestContext, jobs: Sequence[FinishedJob], job_filter: JobFilter) -> list[Row]:
    batches = context.services.jobs.machine.archived_job_rows(jobs, job_filter, encode_summary)
    return await collect(for_caller(context, batches), context.services.job_list_cache.building)


async def newest_archived(context: RequestContext, known: Collection[int | None]) -> AsyncIterator[FinishedJob]:
    """Yield the newest archived jobs that the caller may see, except the `known` ones."""
    archive = context.services.jobs.archive
    if archive is not None:
        visible = JobFilter(owner=None if context.principal.operator else context.principal.name)
        for batch in _batches(await _search(context, archive, visible, known, UNPAGED_JOBS)):
            for finished in await archive.load(batch):
                yield finished


async def _search(
    context: RequestContext, archive: JobArchive, job_filter: JobFilter, known: Collection[int | None], count: int
) -> list[Match]:
    """Search the archive, and note what is missing. Without a limit, only the newest `count` jobs are returned."""
    if job_filter.ids:
        return [match for match in await archive.search(Query(job_filter)) if match.entry.id not in known]
    unavailable: list[Segment] = []
    if job_filter.limit is not None:
        matches = await archive.search(Query(job_filter), unavailable)
    else:
        newest = replace(job_filter, limit=count + 1, newest_first=job_filter.newest_first or not job_filter.after)
        matches = await archive.search(Query(newest), unavailable)
        if len(matches) > count:
            context.headers[TRUNCATED_HEADER] = repr(matches.pop().entry.submitted_unix_s)
    if not (job_filter.newest_first and len(matches) == job_filter.limit):
        note_expiry(context, max(job_filter.since_unix_s, job_filter.active_since_unix_s))
    note_unavailable(context, unavailable)
    return [match for match in matches if match.entry.id not in known]


def _batches(matches: Sequence[Match]) -> Iterator[list[Match]]:
    """Split matches into batches that need little memory when they are decoded."""
    batch: list[Match] = []
    tasks = 0
    for match in matches:
        batch.append(match)
        tasks += max(1, match.entry.tasks)
        if tasks >= LOADED_TASKS or match is matches[-1]:
            yield batch
            batch = []
            tasks = 0


async def _at_node_or_archive(context: RequestContext, handle_locally: LocalHandler) -> Any:
    """Like `at_node`, but serve a node's archived jobs here if its ledger is unavailable."""
    name = context.path("name")
    archive = context.services.jobs.archive
    try:
        return await at_node(context, handle_locally)
    except NotFound, PeerUnreachable:
        if archive is None or context.forwarded or name not in archive.catalogue.homes():
            raise
    if name in context.services.homes.states():
        context.missing.append(name)
    note_unread_ledgers(context, [name])
    return await handle_locally()


@route(
    "GET /v1/nodes/{name}/history",
    OWNER,
    Parameter("after", "string", "the `next` cursor of the previous page, such as 1001.41"),
    Parameter.up_to("count", "maximum number of tasks", TASKS_PER_PAGE_MAX),
    Parameter("active_since", "timestamp", "only jobs that were unfinished at or after this time", UNIX_MAX_S),
    Parameter("until", "timestamp", "only jobs submitted at or before this time", UNIX_MAX_S),
    at=_at_node_or_archive,
    headers=HISTORY,
)
async def history(context: RequestContext) -> EndedPage:
    """Return a page of the finished tasks of a home node, including archived ones. Users see only their own."""
    services = context.services
    name = context.path("name")
    after = _position(context.text("after") or "0.0")
    after_job, _ = after
    count = context.integer("count")
    owner = context.owner_filter()
    if owner is None:
        return EndedPage(name, (), None)
    job_filter = JobFilter(
        owner=owner or None,
        active_since_unix_s=context.seconds("active_since") or 0.0,
        until_unix_s=context.seconds("until") or 0.0,
    )
    if name == services.node:
        jobs = services.jobs.machine.jobs_from(job_filter, after_job)
    else:
        jobs = {}
    former_homes = set(node_documents.archived_homes(services))
    archived: list[EndedTask] = []
    unplaced = _never_placed(jobs)
    end = None
    archive = services.jobs.archive
    if archive is not None:
        former_homes |= set(archive.catalogue.homes()) - services.homes.states().keys()
        query = Query(replace(job_filter, limit=EXPORTED_JOBS), Order.ID, home=name, from_id=after_job)
        archived, end = await _archived_tasks(context, archive, query, after, count, unplaced)
    if end is not None:
        end_job, _ = end
        jobs = {job_id: job for job_id, job in jobs.items() if job_id <= end_job}
    recent, recent_end = ended_tasks(jobs, None, after, count)
    tasks = {(task.job, task.index): task for task in (*archived, *recent)}
    positions = sorted(tasks)
    page_end = positions[count - 1] if len(positions) > count else None
    end = min(filter(None, (end, recent_end, page_end)), default=None)
    page = tuple(tasks[position] for position in positions if end is None or position <= end)
    if end is not None:
        end_job, _ = end
        unplaced = {job_id: number for job_id, number in unplaced.items() if job_id <= end_job}
    omitted = sum(number for job_id, number in unplaced.items() if after_job < job_id)
    return EndedPage(name, page, end, tuple(sorted(former_homes)), omitted or msgspec.UNSET)


def _never_placed(jobs: Mapping[int, Job]) -> dict[int, int]:
    """Return the number of tasks without an attempt for each finished job."""
    return {job.id: len(job.indices) - len(job.attempted) for job in jobs.values() if job.finished}


async def _archived_tasks(
    context: RequestContext,
    archive: JobArchive,
    query: Query,
    after: tuple[int, int],
    count: int,
    unplaced: dict[int, int],
) -> tuple[list[EndedTask], tuple[int, int] | None]:
    """Return the next archived tasks, and the position up to which they are complete, or None if no more follow.

    `unplaced` receives the result of `_never_placed` for their jobs.
    """
    unavailable: list[Segment] = []
    matches = await archive.search(query, unavailable)
    note_expiry(context, query.jobs.active_since_unix_s)
    note_unavailable(context, unavailable)
    tasks: list[EndedTask] = []
    end = None
    for batch in _batches(matches):
        jobs = {finished.job.id: finished.job for finished in await archive.load(batch)}
        rows, _ = await trio.to_thread.run_sync(ended_tasks, jobs, None, after, count + 1)
        tasks += rows
        unplaced |= _never_placed(jobs)
        if len(tasks) > count:
            return tasks, (tasks[-1].job, tasks[-1].index)
        last_id = max(jobs)
        end = (last_id, max(jobs[last_id].indices[-1], max(jobs[last_id].unpacked, default=0)))
    return tasks, end if len(matches) == query.jobs.limit else None


def _position(text: str) -> tuple[int, int]:
    job, _, index = text.partition(".")
    if not (text.isascii() and job.isdigit() and index.isdigit() and len(text) <= 32):
        raise InvalidValue("after", text, "Use JOB.INDEX, such as 12001.0.")
    return int(job), int(index)
