"""Serve cluster events as pages of JSON or as a stream of server-sent events.

Users see the events of their own jobs, and operators see all events.
"""

import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

import msgspec
import trio
from starlette.responses import Response, StreamingResponse

from node.api.framework.forward import JOB_ID_MAX
from node.api.framework.parameters import CACHE, OWNER, WAIT, YES, Parameter
from node.api.framework.redaction import redact_for_caller
from node.api.framework.request import RequestContext
from node.api.framework.rolling_cache import RollingCalls
from node.api.framework.routes import PAGED, ResponseType, route
from node.api.jobs.job_list import NEXT_HEADER
from node.api.schema.documents import EventDocument
from node.api.schema.render import to_document
from node.base.errors import InvalidValue, NotPermitted
from node.base.notation.task_ranges import format_ranges
from node.peers.events.cluster import ClusterEvents, EventBatch
from node.peers.events.cursor import Cursor
from node.peers.events.event import PAGE_MAX, Event, EventFilter, EventPage
from scheduler.model.layout import RANK_STRIDE
from scheduler.model.ranges import Ranges
from scheduler.model.spec.queueing import UNIX_MAX_S

STREAM = "text/event-stream"
DEFAULT_LIMIT = 1_000
KINDS_MAX = 50
NAME_LENGTH_MAX = 100
_KIND = re.compile(r"[a-z]+(\.[a-z-]+)?", re.ASCII)

_encode = msgspec.json.Encoder().encode


@route(
    "GET /v1/events",
    OWNER,
    Parameter("job", "integer", "only events of this job", JOB_ID_MAX),
    Parameter("node", "string", "only events of this node and its tasks"),
    Parameter("service", "string", "only events of this service and its instances"),
    Parameter(
        "kind",
        "string",
        "only these kinds, such as `task.ended,node`, where `node` matches all kinds that start with `node.`",
    ),
    Parameter("since", "timestamp", "only events at or after this time", UNIX_MAX_S),
    Parameter(
        "after",
        "string",
        "the cursor from the `X-Next-After` header of an earlier response. It is valid on any node",
    ),
    Parameter(
        name="limit",
        values="integer",
        meaning="return the last N events, or the first N with `since` or `after`",
        high=PAGE_MAX,
        low=1,
        default=DEFAULT_LIMIT,
    ),
    Parameter("follow", YES, "stream server-sent events (see below)"),
    WAIT,
    CACHE,
    responses=(ResponseType(list[EventDocument]), ResponseType(STREAM)),
    headers=PAGED,
)
async def list_events(context: RequestContext) -> list[EventDocument] | Response:
    """List the most recent events, or the first events after a time or cursor."""
    events = context.services.events
    event_filter = _filter(context)
    headers = context.request.headers
    follow = context.flag("follow") or STREAM in headers.get("accept", "")
    limit = context.integer("limit")
    wait_s = context.wait_s()
    after = (headers.get("last-event-id", "") if follow else "") or context.text("after")
    cursor = Cursor.parse(after) if after else Cursor()
    from_now = not after and not event_filter.since_unix_s
    if (follow or after or wait_s) and context.text("cache") != "off":
        context.refuse("cache", because="stored responses cannot continue a stream of events")
    if follow:
        context.refuse("limit", "wait_s", because="a stream of events has no end")
        if from_now:
            await events.page(event_filter, cursor, 0, newest=True)  # An empty page only advances the cursor.
        stream = _stream(context, events.follow(event_filter, cursor))
        return StreamingResponse(stream, media_type=STREAM, headers={"cache-control": "no-store"})
    call_nodes = RollingCalls(context, EventPage, lambda response: bool(response.events))
    page, missing = await events.page(event_filter, cursor, limit, newest=from_now, call_nodes=call_nodes)
    if wait_s and not page:
        with context.services.long_polls.by(context.principal.name):
            page = await _wait_for_events(events, event_filter, cursor, wait_s)
    hosts = context.services.hosts.others()
    context.report_absent([*missing, *hosts.unreachable], hosts.sleeping)
    context.headers[NEXT_HEADER] = str(cursor)
    return [redact_for_caller(context, document(event)) for event in page]


async def _wait_for_events(
    events: ClusterEvents, event_filter: EventFilter, cursor: Cursor, wait_s: float
) -> list[Event]:
    """Wait for the next events. Return an empty list if there are none within `wait_s`."""
    with trio.move_on_after(wait_s):
        async with aclosing(events.follow(event_filter, cursor)) as stream:
            async for followed in stream:
                if followed:
                    return [event for event, _ in followed]
    return []


async def _stream(context: RequestContext, followed: AsyncGenerator[EventBatch]) -> AsyncIterator[bytes]:
    """Yield events in server-sent event format.

    Periodic comments keep the connection open and show that it is alive.
    """
    with context.services.long_polls.by(context.principal.name):
        async with aclosing(followed):
            yield b": events\n\n"
            async for batch in followed:
                messages = []
                for event, after in batch:
                    data = _encode(redact_for_caller(context, document(event)))
                    messages.append(b"id: %s\ndata: %s\n\n" % (after.encode(), data))
                yield b"".join(messages) if messages else b":\n\n"


def document(event: Event) -> EventDocument:
    notice = event.notice
    return to_document(
        EventDocument,
        notice,
        id=f"{event.position}.{event.source}",
        unix_s=round(event.unix_s, 3),
        source=event.source,
        job=notice.job or None,
        tasks=_format_tasks(notice.tasks),
        attempt=notice.attempt or None,
    )


def _filter(context: RequestContext) -> EventFilter:
    owner = context.owner_filter()
    if owner is None:
        raise NotPermitted("Only operators can see the events of other users' jobs.")
    kinds = tuple(kind for kind in context.text("kind").split(",") if kind)
    for kind in kinds:
        if len(kinds) > KINDS_MAX or _KIND.fullmatch(kind) is None:
            raise InvalidValue("kind", kind, "Use comma-separated event kinds, such as task.ended or node.")
    return EventFilter(
        owner=owner,
        job=context.integer("job"),
        node=context.text("node")[:NAME_LENGTH_MAX],
        service=context.text("service")[:NAME_LENGTH_MAX],
        kinds=kinds,
        since_unix_s=context.seconds("since") or 0.0,
    )


def _format_tasks(tasks: Ranges) -> str:
    """Format task indices. In an array of gangs, `0-3/1` is rank 1 of the elements 0 to 3."""
    parts = []
    for first, last in tasks:
        rank, element = divmod(first, RANK_STRIDE)
        elements = format_ranges(((element, last % RANK_STRIDE),))
        parts.append(f"{elements}/{rank}" if rank else elements)
    return ",".join(parts)
