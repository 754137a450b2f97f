"""Request the scheduling order and the places of jobs from the queue leader.

These only add to a response, so an unreachable leader is not an error.
"""

from collections.abc import Sequence

import msgspec
import trio

from node.api.framework.forward import FAN_OUT_TIMEOUT_S
from node.api.framework.request import RequestContext
from node.api.framework.routes import call
from node.api.framework.services import Services
from node.api.schema.documents import ExplanationDocument
from node.base.errors import Busy, PeerError
from node.peers.method import NOTHING, Method, msgpack
from scheduler.model.job import JobSpec
from scheduler.queries.job_index import partition_names
from scheduler.queries.queue_places import Candidate, Place

ORDER = Method("queue.order", NOTHING, msgpack(list[int]))
PLACES = Method("queue.places", msgpack(list[int]), msgpack(dict[int, Place]))
AHEAD = Method("queue.ahead", msgpack(Candidate), msgpack(int))
PLACES_PER_CALL = 1_000


@call(ORDER)
async def _on_order(services: Services, _request: None) -> list[int]:
    async with services.job_list_cache.building:
        return services.jobs.machine.queue_order()


@call(PLACES)
async def _on_places(services: Services, ids: list[int]) -> dict[int, Place]:
    async with services.job_list_cache.building:
        return services.jobs.machine.queue_places(ids, trio.current_time())


@call(AHEAD)
async def _on_ahead(services: Services, job: Candidate) -> int:
    async with services.job_list_cache.building:
        return services.jobs.machine.queued_ahead_of(job, trio.current_time())


class LeaderQueue:
    """One request's view of the queue."""

    def __init__(self, context: RequestContext) -> None:
        self._context = context
        self._peers = context.services.peers
        self._leader = context.services.jobs.machine.leader
        self._has_failed = False
        self.responder = ""
        """The leader, once it has responded."""

    async def order(self) -> list[int]:
        """Return the queued jobs in scheduling order. They can include jobs that the caller may not see."""
        try:
            ids = await self._peers.call(self._leader, ORDER, None, FAN_OUT_TIMEOUT_S)
        except PeerError, Busy:
            self._has_failed = True
            return []
        self.responder = self._leader
        return ids

    async def places(self, ids: Sequence[int]) -> dict[int, Place]:
        if self._has_failed:
            return {}
        places: dict[int, Place] = {}
        for first in range(0, len(ids), PLACES_PER_CALL):
            batch = list(ids[first : first + PLACES_PER_CALL])
            try:
                batch_places = await self._peers.call(self._leader, PLACES, batch, FAN_OUT_TIMEOUT_S)
            except PeerError, Busy:
                break  # The remaining jobs are shown without places.
            places |= batch_places
            self.responder = self._leader
        return places


async def with_place(context: RequestContext, document: ExplanationDocument) -> ExplanationDocument:
    """Add a queued job's place among its competitors to its explanation."""
    if document.position is None:
        return document
    places = await LeaderQueue(context).places([document.id])
    found = places.get(document.id)
    if found is None:
        return document
    queueing = context.job.spec.queueing
    partition = ",".join(partition_names(queueing.partition, queueing.partitions))
    return msgspec.structs.replace(document, place=found.place, competing=found.competing, partition=partition)


async def jobs_ahead(context: RequestContext, owner: str, spec: JobSpec) -> int | None:
    """Return the number of competitors that would precede a new job, or None if the leader does not report it."""
    machine = context.services.jobs.machine
    candidate = machine.queue_candidate(owner, spec, trio.current_time())
    try:
        return await context.services.peers.call(machine.leader, AHEAD, candidate, FAN_OUT_TIMEOUT_S)
    except PeerError, Busy:
        return None  # Clients show the length of the whole queue instead.
