"""Routes that show a user's workloads, and suspend and resume users."""

import msgspec

from node.api.framework.forward import collect_from_all
from node.api.framework.request import RequestContext
from node.api.framework.routes import MISSING, route
from node.api.schema.documents import JobSummaryDocument
from node.base.errors import InvalidValue
from node.gateway.sites.directory import SiteDirectory
from node.security.tokens import check_user_name
from node.store.suspensions import Suspensions
from scheduler.model.job import State
from scheduler.model.notice import NoticeKind
from scheduler.queries.job_list import JobFilter

JOBS_MAX = 100
UNFINISHED = frozenset({State.PENDING, State.RUNNING})


class WorkloadsDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A user's workloads, which do not depend on a token.

    `jobs`: the ids of up to 100 unfinished jobs, including those of services and sites.
    `more_jobs`: whether there are more unfinished jobs than are listed.
    """

    schedules: list[str]
    services: list[str]
    sites: list[str]
    jobs: list[int]
    more_jobs: bool


class UserDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A user. While the user is suspended, `suspended_by` names the operator and `suspended_unix_s` is the time."""

    name: str
    suspended: bool
    suspended_by: str = ""
    suspended_unix_s: float = 0.0
    workloads: WorkloadsDocument | msgspec.UnsetType = msgspec.UNSET


@route("GET /v1/suspensions", operators="list suspended users")
async def list_suspensions(context: RequestContext, *, suspensions: Suspensions) -> list[UserDocument]:
    """List the suspended users."""
    return [_document(suspensions, suspension.user) for suspension in suspensions.active()]


@route("GET /v1/users/{name}", headers=MISSING, operators="see users' workloads")
async def show(context: RequestContext, *, suspensions: Suspensions, sites: SiteDirectory) -> UserDocument:
    """Show whether a user is suspended, and list the user's workloads."""
    name = check_user_name(context.path("name"))
    return msgspec.structs.replace(_document(suspensions, name), workloads=await workloads(context, sites, name))


@route("POST /v1/users/{name}/suspend", headers=MISSING, operators="suspend users")
async def suspend(context: RequestContext, *, suspensions: Suspensions, sites: SiteDirectory) -> UserDocument:
    """Suspend a user on all nodes.

    The user's requests are refused, schedules are paused, services and sites are stopped, and waiting jobs are held.
    Running batch tasks continue, and nothing is deleted.
    """
    return await _change(context, suspensions, sites, suspended=True)


@route("POST /v1/users/{name}/resume", headers=MISSING, operators="resume users")
async def resume(context: RequestContext, *, suspensions: Suspensions, sites: SiteDirectory) -> UserDocument:
    """End a user's suspension on all nodes."""
    return await _change(context, suspensions, sites, suspended=False)


async def workloads(context: RequestContext, sites: SiteDirectory, user: str) -> WorkloadsDocument:
    """Collect a user's workloads from all nodes. Nodes that do not respond are added to `context.missing`."""
    services = context.services
    query = f"/v1/jobs?owner={user}&state=pending,running&limit={JOBS_MAX + 1}"
    remote_jobs = await collect_from_all(context, JobSummaryDocument, get=query)
    local_jobs = services.jobs.machine.jobs(JobFilter(owner=user, states=UNFINISHED, limit=JOBS_MAX + 1))
    job_ids = {job.id for job in local_jobs} | {job.id for job in remote_jobs}
    views, missing = await sites.list_sites(user)
    context.missing = sorted({*context.missing, *missing})
    return WorkloadsDocument(
        schedules=sorted(schedule.name for schedule in services.jobs.machine.schedule_definitions(user)),
        services=[view.service.name for view in services.services.all_of(user)],
        sites=sorted(view.key for view in views),
        jobs=sorted(job_ids)[:JOBS_MAX],
        more_jobs=len(job_ids) > JOBS_MAX,
    )


async def _change(
    context: RequestContext, suspensions: Suspensions, sites: SiteDirectory, *, suspended: bool
) -> UserDocument:
    name = check_user_name(context.path("name"))
    caller = context.principal.name
    if suspended and name == caller:
        raise InvalidValue("user", name, "You cannot suspend yourself.")
    unconfirmed = await suspensions.change(name, caller, suspended=suspended)
    context.record_event(NoticeKind.SETTING_CHANGED, f"user {name} is {'suspended' if suspended else 'resumed'}")
    document = await workloads(context, sites, name)
    context.missing = sorted({*unconfirmed, *context.services.homes.others().unreachable})
    return msgspec.structs.replace(_document(suspensions, name), workloads=document)


def _document(suspensions: Suspensions, name: str) -> UserDocument:
    entry = suspensions.get(name)
    if entry is None:
        return UserDocument(name=name, suspended=False)
    return UserDocument(name=name, suspended=True, suspended_by=entry.by, suspended_unix_s=entry.unix_s)
