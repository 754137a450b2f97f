"""Endpoints to create, show, pause, resume, run and remove schedules.

Any node accepts a change, and the schedule's controller then applies it. Users manage their own schedules. Operators
select another user's schedule with `owner`.
"""

import time

import msgspec
import trio
from msgspec.structs import replace

from node.api.framework.parameters import OF_USER, OWNER, STRICT, YES, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.jobs.admission import Work, admit
from node.api.jobs.admission_context import SubmissionBody
from node.api.schema.job_schema import JobBody, job_spec
from node.api.schema.render import to_document
from node.api.workloads.service_routes import owner_and_name
from node.base.errors import InvalidValue
from scheduler.model.events import ControlSchedule, ScheduleStep
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import warning_fields
from scheduler.model.schedule import Missed, Overlap, Schedule, ScheduleView
from scheduler.model.service import service_key
from scheduler.settings.change import repetition


class RunDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of one scheduled run.

    `state` is the job's final state, `started` if the job is unfinished, or `skipped`.
    """

    unix_s: int
    job: int | None
    state: str
    reason: str


class ScheduleDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A schedule and its last ten runs.

    `doing` is what a due run is waiting for. `source` holds the original crontab lines. `from_service` is the service
    whose image the runs use.
    """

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
    from_service: str | msgspec.UnsetType = msgspec.UNSET
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET
    warning_codes: list[str] | msgspec.UnsetType = msgspec.UNSET


class ScheduleBody(SubmissionBody, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A job body with a schedule.

    With `from_service`, the full name of a service, each run gets that service's current image, variables and secrets.
    """

    every: str
    timezone: str = "UTC"
    overlap: Overlap = Overlap.SKIP
    missed: Missed = Missed.LAST
    source: str = ""
    from_service: str = ""


@route("GET /v1/schedules", OWNER)
async def list_schedules(context: RequestContext) -> list[ScheduleDocument]:
    """List the schedules of the caller or of `owner`. Operators see all schedules."""
    owner = context.owner_filter()
    if owner is None:
        return []
    documents = []
    for view in context.services.jobs.machine.schedules(owner, time.time()):
        documents.append(document(view))
        await trio.lowlevel.checkpoint()  # Hundreds of schedules must not delay other requests.
    return documents


@route("GET /v1/schedules/{name}", OF_USER)
async def show(context: RequestContext) -> ScheduleDocument:
    """Show a schedule and its recent runs."""
    return document(context.services.jobs.machine.schedule("/".join(owner_and_name(context)), time.time()))


@route(
    "PUT /v1/schedules/{name}",
    OF_USER,
    STRICT,
    Parameter("new", YES, "fail if a schedule with this name exists"),
    Parameter("test", YES, "validate the request without changing anything"),
)
async def put(context: RequestContext, body: ScheduleBody) -> ScheduleDocument:
    """Create or replace a schedule."""
    owner, name = owner_and_name(context)
    requested = job_spec(body, prefix="", escaped=b"\\u" in await context.body())
    is_test = context.flag("test")
    if body.from_service:
        requested = _with_image_of_service(context, requested, service_key(owner, body.from_service))

    async def commit(specs: list[JobSpec]) -> ScheduleView:
        (spec,) = specs
        has_default_name = body.name == JobBody().name
        if has_default_name:
            spec = replace(spec, name=name)
        schedule = Schedule(
            owner=owner,
            name=name,
            born=0,
            keeper="",
            spec=spec,
            every=body.every,
            timezone=body.timezone,
            overlap=body.overlap,
            missed=body.missed,
            source=body.source,
            service=body.from_service,
        )
        return await context.services.jobs.set_schedule(
            schedule, new=context.flag("new"), test=is_test, by=context.principal.name
        )

    view, warnings = await admit(
        context, Work.SCHEDULE, requested, commit, owner=owner, dry_run=is_test, submitter=body.submitter
    )
    return replace(document(view), **warning_fields(warnings))


def _with_image_of_service(context: RequestContext, spec: JobSpec, key: str) -> JobSpec:
    """Return a job with the image and project of a service, so that it is admitted like its runs."""
    if spec.image:
        raise InvalidValue("image", spec.image, "Omit it, because the runs use the image of the service.")
    service = context.services.services.show(key).service
    source = service.spec_of(service.version) or service.versions[-1].spec
    return replace(spec, image=source.image, project=source.project)


@route("DELETE /v1/schedules/{name}", OF_USER)
async def remove(context: RequestContext) -> ScheduleDocument:
    """Remove a schedule. Runs that have started continue."""
    return await _apply_step(context, ScheduleStep.REMOVE)


@route("POST /v1/schedules/{name}/pause", OF_USER)
async def pause(context: RequestContext) -> ScheduleDocument:
    """Pause a schedule, so that it starts no new runs."""
    return await _apply_step(context, ScheduleStep.PAUSE)


@route("POST /v1/schedules/{name}/resume", OF_USER)
async def resume(context: RequestContext) -> ScheduleDocument:
    """Resume a paused schedule."""
    return await _start(context, ScheduleStep.RESUME)


@route("POST /v1/schedules/{name}/run", OF_USER)
async def run(context: RequestContext) -> ScheduleDocument:
    """Start an extra run now."""
    return await _start(context, ScheduleStep.RUN)


async def _start(context: RequestContext, step: ScheduleStep) -> ScheduleDocument:
    """Apply a step that makes a schedule submit its job."""
    schedule = context.services.jobs.machine.schedule("/".join(owner_and_name(context)), time.time()).schedule
    change = repetition(schedule.spec, grows=step is ScheduleStep.RUN or schedule.paused)
    started, _ = await admit(context, Work.SCHEDULE, change, lambda _: _apply_step(context, step), owner=schedule.owner)
    return started


async def _apply_step(context: RequestContext, step: ScheduleStep) -> ScheduleDocument:
    key = "/".join(owner_and_name(context))
    caller = context.principal
    event = ControlSchedule(key, step, time.time(), caller.name, caller.operator)
    return document(await context.services.jobs.request(event))


def document(view: ScheduleView) -> ScheduleDocument:
    """Convert a schedule view to its API document."""
    schedule = view.schedule
    return to_document(
        ScheduleDocument,
        schedule,
        overlap=schedule.overlap.value,
        missed=schedule.missed.value,
        next_unix_s=view.next_unix_s or None,
        doing=view.doing,
        image="" if schedule.service else schedule.spec.image,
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
        from_service=schedule.service or msgspec.UNSET,
    )
