"""Schedules: set, pause, resume, run and remove them, and show what became of their runs.

Any node takes a change, and the schedule's keeper follows it. Users see and change their own schedules; operators name
another user's by `owner`.
"""

from __future__ import annotations

import time

import msgspec
import trio
from msgspec.structs import replace

from node.api.framework.parameters import OF_USER, OWNER, STRICT, YES, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.jobs.job_routes import apply_permissions, complete_spec
from node.api.jobs.plain_processes import image_warnings
from node.api.jobs.warnings import warnings_of
from node.api.schema.job_schema import JobBody, body_field, job_spec
from node.api.workloads.service_routes import owner_and_name
from node.base.errors import InvalidValue
from scheduler.model.errors import InvalidSpec
from scheduler.model.events import ControlSchedule, ScheduleStep
from scheduler.model.job import JobSpec
from scheduler.model.schedule import Missed, Overlap, Schedule, ScheduleView


class RunDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What became of a moment of a schedule. `state`: that of the job once it has ended, else started; or skipped."""

    unix_s: int
    job: int | None
    state: str
    reason: str


class ScheduleDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A schedule, with its last ten runs. `doing`: what a run that is due waits for; `source`: lines of a crontab."""

    name: str
    owner: str
    every: str
    timezone: str
    overlap: str
    missed: str
    paused: bool
    next_unix_s: int | None
    doing: str
    keeper: str
    image: str
    command: list[str]
    runs: list[RunDocument]
    source: str = ""
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET


class ScheduleBody(JobBody, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A job's body, and when it runs."""

    every: str
    timezone: str = "UTC"
    overlap: Overlap = Overlap.SKIP
    missed: Missed = Missed.LAST
    source: str = ""


@route("GET /v1/schedules", OWNER)
async def list_schedules(context: RequestContext) -> list[ScheduleDocument]:
    """List the caller's schedules, or those of `owner`. Operators see all."""
    if (owner := context.owner_filter()) is None:
        return []
    requests = context.services.jobs.machine.parts.schedule_requests
    documents = []
    for view in requests.views(owner, time.time()):
        documents.append(document(view))
        await trio.lowlevel.checkpoint()  # Hundreds of schedules must not delay other requests.
    return documents


@route("GET /v1/schedules/{name}", OF_USER)
async def show(context: RequestContext) -> ScheduleDocument:
    """Show a schedule with its last runs."""
    return document(
        context.services.jobs.machine.parts.schedule_requests.view("/".join(owner_and_name(context)), time.time())
    )


@route(
    "PUT /v1/schedules/{name}",
    OF_USER,
    STRICT,
    Parameter("new", YES, "fail if a schedule with this name exists"),
    Parameter("test", YES, "validate the request without changing anything"),
)
async def put(context: RequestContext, body: ScheduleBody) -> ScheduleDocument:
    """Have a job run at these times from now on."""
    owner, name = owner_and_name(context)
    spec, permission_warnings = apply_permissions(
        context, complete_spec(context, job_spec(body, "", b"\\u" in await context.body()))
    )
    assert isinstance(spec, JobSpec)
    warnings = [*await warnings_of(context, spec), *permission_warnings, *image_warnings(context.services, [spec])]
    spec = spec if body.name != JobBody().name else replace(spec, name=name)
    schedule = Schedule(
        owner, name, 0, "", spec, body.every, body.timezone, body.overlap, body.missed, source=body.source
    )
    try:
        view = await context.services.jobs.set_schedule(
            schedule, new=context.flag("new"), test=context.flag("test"), by=context.principal.name
        )
    except InvalidSpec as error:
        raise InvalidValue(body_field(error.field), error.value, f"{error.expected}") from None
    return replace(document(view), warnings=list(map(str, warnings)) or msgspec.UNSET)


@route("DELETE /v1/schedules/{name}", OF_USER)
async def remove(context: RequestContext) -> ScheduleDocument:
    """Forget a schedule. Runs that have begun go on."""
    return await _apply_step(context, ScheduleStep.REMOVE)


@route("POST /v1/schedules/{name}/pause", OF_USER)
async def pause(context: RequestContext) -> ScheduleDocument:
    """Start no more runs."""
    return await _apply_step(context, ScheduleStep.PAUSE)


@route("POST /v1/schedules/{name}/resume", OF_USER)
async def resume(context: RequestContext) -> ScheduleDocument:
    """Go on after a pause."""
    return await _apply_step(context, ScheduleStep.RESUME)


@route("POST /v1/schedules/{name}/run", OF_USER)
async def run(context: RequestContext) -> ScheduleDocument:
    """Start a run now, beside the schedule's times."""
    return await _apply_step(context, ScheduleStep.RUN)


async def _apply_step(context: RequestContext, step: ScheduleStep) -> ScheduleDocument:
    key, caller = "/".join(owner_and_name(context)), context.principal
    event = ControlSchedule(key, step, time.time(), caller.name, caller.operator)
    return document(await context.services.jobs.request(event))


def document(view: ScheduleView) -> ScheduleDocument:
    """Return a schedule as users see it."""
    schedule = view.schedule
    return ScheduleDocument(
        name=schedule.name,
        owner=schedule.owner,
        every=schedule.every,
        timezone=schedule.timezone,
        overlap=schedule.overlap.value,
        missed=schedule.missed.value,
        paused=schedule.paused,
        next_unix_s=view.next_unix_s or None,
        doing=view.doing,
        keeper=schedule.keeper,
        image=schedule.spec.image,
        command=list(schedule.spec.words),
        runs=[
            RunDocument(
                unix_s=run.unix_s,
                job=run.job or None,
                state=run.state or ("started" if run.job else "skipped"),
                reason=run.why,
            )
            for run in schedule.runs
        ],
        source=schedule.source,
    )
