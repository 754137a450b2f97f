"""Run a job list or a search on the home nodes.

This module decides which home nodes to call, when to read a replicated ledger instead, and which nodes the response
reports as missing. If neither source is available, a caller can reconstruct running jobs from their executing nodes.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from urllib.parse import urlencode

import msgspec
import trio

from cluster.host_status import REACHABLE_STATES
from node.api.framework import node_documents
from node.api.framework.archived_jobs import note_unread_ledgers
from node.api.framework.forward import BUSY_TIMEOUT_S, FAN_OUT_TIMEOUT_S, STATE_POLL_S, forward_to_each, issuing_home
from node.api.framework.forwarded_requests import PREFIX
from node.api.framework.redaction import redact_for_caller
from node.api.framework.request import RequestContext
from node.api.framework.rolling_cache import RollingCalls
from node.api.framework.services import Services
from node.api.jobs.list_rows import decode_summaries
from node.api.schema import render
from node.api.schema.documents import JobSummaryDocument
from node.base.errors import Busy, PeerError
from node.peers.fan_out import fan_out
from scheduler.model.resources import Resources
from scheduler.queries.job_index import counts_of, partition_names, with_text
from scheduler.queries.job_list import JobFilter, ShownTasks
from scheduler.queries.job_search import UNFINISHED, JobFacets

RETRY_S = 0.5


class HomeFanOut[T](ABC):
    """One request's query of the home nodes that may have jobs which match `job_filter`. Subclasses send the query."""

    includes_own_node = False
    timeout_s = FAN_OUT_TIMEOUT_S
    """How long a home node that is alive may take to respond."""

    def __init__(self, context: RequestContext, job_filter: JobFilter) -> None:
        self._context = context
        self._services = context.services
        self._filter = job_filter

    @abstractmethod
    async def _call(self, home: str, timeout_s: float) -> T | None:
        """Return a home node's own result, or None if it refuses the query. Raises PeerError or Busy."""

    @abstractmethod
    async def _from_ledger(self, services: Services) -> T:
        """Return the result from the ledger that is loaded in `services.jobs`."""

    async def _query_homes(self, call_homes: RollingCalls[T], *, waits: bool = False) -> tuple[dict[str, T], list[str]]:
        """Return the results by home node, and the unresponsive home nodes, which the response reports as missing.

        With `waits`, slow nodes get more time, and the caller must account for each job that was requested by ID.
        """
        reachable, unreachable, archived = self._homes()
        responses = await fan_out(reachable, self._while_reachable if waits else self._promptly, call_homes)
        recorded = await fan_out([*unreachable, *archived], self._from_record)
        for error in (responses.errors | recorded.errors).values():  # These come from the query, not from a node.
            raise error
        results = responses.values | recorded.values
        note_unread_ledgers(self._context, set(archived) - results.keys())
        unresponsive = sorted({*reachable, *unreachable} - results.keys())
        if not (waits and self._filter.ids):
            self._context.missing += unresponsive
        return results, unresponsive

    def _homes(self) -> tuple[list[str], list[str], list[str]]:
        """Return the reachable, the unreachable, and the removed or sleeping home nodes that may have matching jobs."""
        services = self._services
        ids = self._filter.ids
        states = services.homes.states()
        homes = {issuing_home(services, job_id) for job_id in ids} - {""} if ids else set(states)
        alive = {name for name, state in states.items() if state in REACHABLE_STATES}
        if not ids and services.jobs.activity is not None:
            homes = services.jobs.activity.homes_for(self._filter, homes, alive)
        archived = node_documents.archived_homes(services, homes if ids else None)
        others = homes - {services.node, *archived}
        own = [services.node] if self.includes_own_node else []
        if self._filter.selects_only_unfinished:
            archived = [name for name in archived if name not in services.hosts.records.power.off]
        return own + sorted(others & alive), sorted(others - alive), archived

    async def _promptly(self, home: str) -> T | None:
        if home == self._services.node:
            return await self._from_ledger(self._services)
        if self._services.homes.status(home).state != "alive":
            return await self._from_record(home) or await self._from_home(home, FAN_OUT_TIMEOUT_S)
        return await self._from_home(home, self.timeout_s) or await self._from_record(home)

    async def _while_reachable(self, home: str) -> T | None:
        """Wait for a slow or restarting home node, until gossip finds that it has failed."""

        async def cancel_on_failure(scope: trio.CancelScope) -> None:
            await trio.sleep(STATE_POLL_S)
            while self._services.homes.status(home).is_reachable:  # noqa: ASYNC110
                await trio.sleep(STATE_POLL_S)
            scope.cancel()

        result = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_on_failure, nursery.cancel_scope)
            result = await self._with_retries(home)
            nursery.cancel_scope.cancel()
        return result or await self._from_record(home)

    async def _with_retries(self, home: str) -> T | None:
        deadline_s = trio.current_time() + BUSY_TIMEOUT_S
        while (remaining_s := deadline_s - trio.current_time()) > 0:
            result = await self._from_home(home, remaining_s) or await self._from_record(home)
            if result is not None or self._filter.ids:  # Other nodes can report on jobs that are named by ID.
                return result
            await trio.sleep(RETRY_S)
        return None

    async def _from_home(self, home: str, timeout_s: float) -> T | None:
        try:
            return await self._call(home, timeout_s)
        except PeerError, Busy:
            return None  # The response reports the home node as missing.

    async def _from_record(self, home: str) -> T | None:
        """Return the result from a home node's replicated ledger, or None if that cannot be read."""
        recorded = self._services.recorded
        jobs = await recorded.jobs_of(home) if recorded is not None else None
        return None if jobs is None else await self._from_ledger(replace(self._services, jobs=jobs))


async def jobs_from_executors(
    context: RequestContext, homes: Sequence[str], job_filter: JobFilter
) -> Sequence[JobSummaryDocument]:
    """Reconstruct the jobs of unresponsive home nodes from the nodes that run their tasks. Each job appears once."""
    others = context.services.homes.others()
    query = {"held": ",".join(homes), "tasks": ShownTasks.ALL.value, "ids": ",".join(map(str, job_filter.ids))}
    query |= {"owner": job_filter.owner or "", "name": job_filter.name or "", "service": job_filter.service or ""}
    query_string = urlencode({name: value for name, value in query.items() if value})
    responses = await forward_to_each(context, others, f"{PREFIX}jobs?{query_string}", reports_absent=False)
    local_jobs = context.services.jobs.machine.held_jobs(
        homes, msgspec.structs.replace(job_filter, states=frozenset(), tasks=ShownTasks.ALL)
    )
    jobs: dict[int, JobSummaryDocument] = {}
    local_summaries = (redact_for_caller(context, render.summary(job)) for job in local_jobs)
    for job in chain(local_summaries, *(decode_summaries(response.body) for response in responses.values.values())):
        jobs[job.id] = _merge_views(jobs[job.id], job) if job.id in jobs else job
    return list(jobs.values())


def _merge_views(first: JobSummaryDocument, second: JobSummaryDocument) -> JobSummaryDocument:
    """Merge two nodes' partial views of the same job."""
    listed = tuple(sorted((*first.listed, *second.listed), key=lambda task: (task.index, task.attempt)))
    starts = [view.started_unix_s for view in (first, second) if view.started_unix_s]
    return msgspec.structs.replace(
        first,
        state="running" if "running" in (first.state, second.state) else first.state,
        tasks=dict(Counter(first.tasks) + Counter(second.tasks)),
        frozen=first.frozen + second.frozen,
        started_unix_s=min(starts, default=0.0),
        submitted_unix_s=min(starts, default=0.0),
        listed=listed,
    )


def listed_facets(job: JobSummaryDocument) -> JobFacets:
    """Return the searchable facets of a reconstructed job."""
    request = job.asked
    running_tasks = job.tasks.get("running", 0)
    allocated = Resources(request.cpu_milli, request.memory_bytes, tuple(sorted(request.extra.items()))) * running_tasks
    counts = counts_of(running_tasks, job.tasks.get("pending", 0), allocated)
    nodes = set(job.nodes or ())
    for task in job.listed:
        nodes.add(task.node)
        nodes.update(attempt.node for attempt in task.previous or ())
    facets = JobFacets(
        id=job.id,
        name=job.name,
        owner=job.owner,
        account=request.account,
        partitions=partition_names(request.partition, request.partitions if counts.waiting else ()),
        nodes=tuple(sorted(filter(None, nodes))),
        workflow=request.workflow,
        state=job.state,
        waits_for=job.waits_for,
        submitted_unix_s=job.submitted_unix_s,
        started_unix_s=job.started_unix_s,
        ended_unix_s=0.0 if job.state in UNFINISHED else job.ended_unix_s or job.submitted_unix_s,
        text="",
        counts=msgspec.structs.replace(counts, unschedulable=1) if job.unschedulable else counts,
    )
    return with_text(facets, request.title, request.image, request.command)
