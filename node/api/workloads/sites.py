"""Endpoints for sites, which are containers that the gateway starts on demand, and for their applications.

Any node serves requests for all sites. Another user's site is indistinguishable from a missing one. Tokens with the
role `gateway` can create, view and wake the sites of every user, as reverse proxies require, but can do nothing else.
"""

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
from starlette.responses import Response

from node.api.framework.parameters import CACHE, OWNER, WAIT, YES, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.rolling_cache import RollingCalls
from node.api.framework.routes import MISSING, ResponseType, route
from node.api.jobs.admission import Work, admit
from node.api.schema.documents import SiteDocument, SiteIncidentDocument, SiteStatisticsDocument
from node.api.schema.render import to_document
from node.base.errors import NotPermitted, UnknownSite
from node.gateway.proxy.catalogue import Catalogue
from node.gateway.proxy.site_builder import build_site
from node.gateway.proxy.site_request import Busy, SiteRequest, busy_s, check
from node.gateway.sites.directory import SiteDirectory
from node.security.tokens import Role
from scheduler.model.job import JobSpec
from scheduler.model.site import SiteStatistics, SiteView
from scheduler.model.spec_size import SERVICE_BYTES_MAX, check_total_size
from scheduler.sites.hosts import REVERSE_PROXY, with_declared_hosts

KEY_LENGTH_MAX = 64
ASLEEP = Parameter("asleep", YES, "do not start the site until its first request")


class ApplicationDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An application, as defined in the catalogue file."""

    name: str
    about: str
    image: str
    port: str
    options: dict[str, list[str]]
    command: list[str]
    env: dict[str, str]
    memory: str
    cpu: str
    cpu_limit: str
    pids: int
    home: str
    idle: str
    frozen: str
    ready_timeout: str
    ready_path: str
    health_path: str
    health_interval: str
    min_instances: int
    answer_timeout: str = ""
    tmp: str = ""
    cron: list[str] = []
    cron_every: str = ""
    single_writer: bool | None = None
    stop_timeout: str = ""


@route(
    "POST /v1/sites",
    WAIT,
    ASLEEP,
    responses=(ResponseType(SiteDocument), ResponseType(SiteDocument, 201)),
    allows_proxies=True,
)
async def want(context: RequestContext, body: SiteRequest, *, sites: SiteDirectory, catalogue: Catalogue) -> Response:
    """Create or update a site and wake it. With `wait_s`, respond when the site is awake or the time expires."""
    wait_s = context.wait_s()
    asleep = context.flag("asleep")
    check(body)
    if asleep and wait_s:
        context.refuse("wait_s", because="a site that stays asleep has no start to wait for")
    if not _can_access_all_sites(context) and body.user != context.principal.name:
        raise NotPermitted(
            "Only operators and reverse proxies can create sites for other users. "
            f"You are authenticated as {_caller_name(context)}."
        )
    # The lowest claim to a host name wins (see scheduler/sites/hosts.py).
    if context.principal.role is Role.DOOR:
        claim = REVERSE_PROXY
    elif context.principal.operator:
        claim = -time.time()
    else:
        claim = time.time()
    site = with_declared_hosts(build_site(body, catalogue), claim)
    may_exist = await sites.may_exist(body.backend)

    async def commit(specs: list[JobSpec]) -> SiteView:
        check_total_size(specs[0], SERVICE_BYTES_MAX, "A site")
        admitted = msgspec.structs.replace(site, spec=specs[0])
        with context.services.long_polls.by(_caller_name(context)):
            return await (sites.define(admitted) if asleep else sites.ensure_awake(admitted, wait_s))

    view, _ = await admit(context, Work.SITE, site.spec, commit, owner=site.owner)
    status = 200 if may_exist else 201
    return Response(msgspec.json.encode(document(view)), status, media_type="application/json")


@route("GET /v1/sites", OWNER, CACHE, headers=MISSING, allows_proxies=True)
async def list_sites(context: RequestContext, *, sites: SiteDirectory) -> list[SiteDocument]:
    """List the sites of all controllers that respond in time. The X-Fofoca-Missing header lists the other nodes."""
    owner = context.owner_filter(sees_all=_can_access_all_sites(context))
    if owner is None:
        return []
    call_nodes = RollingCalls(context, list[SiteView], bool)
    views, missing = await sites.list_sites(owner, call_nodes)
    context.missing += missing
    return list(map(document, views))


@route("GET /v1/sites/{key}", allows_proxies=True)
async def show(context: RequestContext, *, sites: SiteDirectory) -> SiteDocument:
    """Show a site."""
    return document(await _visible(context, sites))


@route("DELETE /v1/sites/{key}", allows_proxies=True)
async def remove(context: RequestContext, *, sites: SiteDirectory) -> SiteDocument:
    """Stop a site's container and remove the site."""
    return await _apply_action(context, sites, lambda sites, key: sites.drop(key))


@route("POST /v1/sites/{key}/sleep")
async def sleep(context: RequestContext, *, sites: SiteDirectory) -> SiteDocument:
    """Stop a site's container now. The next request starts it again."""
    return await _apply_action(context, sites, lambda sites, key: sites.sleep(key))


@route("POST /v1/sites/{key}/restart")
async def restart(context: RequestContext, *, sites: SiteDirectory) -> SiteDocument:
    """Replace a site's container, using the current image. A frozen container is stopped instead."""
    return await _apply_action(context, sites, lambda sites, key: sites.restart(key))


@route("POST /v1/sites/{key}/wake", WAIT, allows_proxies=True)
async def wake(context: RequestContext, *, sites: SiteDirectory) -> SiteDocument:
    """Start or thaw a site's container. With `wait_s`, respond when the site is awake or the time expires."""
    wait_s = context.wait_s()
    view = await _visible(context, sites)
    with context.services.long_polls.by(_caller_name(context)):
        return document(await sites.wake(view.key, wait_s))


@route("POST /v1/sites/{key}/busy")
async def busy(context: RequestContext, body: Busy, *, sites: SiteDirectory) -> SiteDocument:
    """Mark a site as in use for a period of time."""
    for_s = busy_s(body)
    return await _apply_action(context, sites, lambda sites, key: sites.busy(key, for_s))


@route("GET /v1/applications", allows_proxies=True)
async def applications(context: RequestContext, *, catalogue: Catalogue) -> list[ApplicationDocument]:
    """List the applications in this node's catalogue."""
    entries = ((name, catalogue.get(name)) for name in catalogue.names())
    return [to_document(ApplicationDocument, app, name=name, port=str(app.port)) for name, app in entries]


def document(view: SiteView) -> SiteDocument:
    times = {"retry_s": round(view.retry_s, 3), "idle_for_s": round(view.idle_for_s, 3)}
    statistics = _statistics_document(view.statistics) if view.statistics is not None else None
    return to_document(SiteDocument, view, job=view.job or None, statistics=statistics, **times)


def _statistics_document(statistics: SiteStatistics) -> SiteStatisticsDocument:
    history = statistics.history
    return SiteStatisticsDocument(
        memory_limit_bytes=statistics.limit.memory_bytes,
        cpu_limit_milli=statistics.limit.cpu_milli,
        pids_max=statistics.pids_max,
        request_bytes=statistics.request_bytes,
        memory_bytes=statistics.memory_bytes,
        peak_bytes=history.peak_bytes,
        kills=history.kills,
        moves=history.moves,
        incidents=[SiteIncidentDocument(*incident) for incident in history.incidents],
    )


async def _apply_action(
    context: RequestContext, sites: SiteDirectory, action: Callable[[SiteDirectory, str], Awaitable[SiteView]]
) -> SiteDocument:
    if context.principal.role is Role.DOOR:
        raise NotPermitted("A token with the role `gateway` can only create, view and wake sites.")
    view = await _visible(context, sites)
    return document(await action(sites, view.key))


async def _visible(context: RequestContext, sites: SiteDirectory) -> SiteView:
    """Return the site in the path. Raises UnknownSite if it does not exist or the caller may not see it."""
    key = context.path("key")
    if len(key) <= KEY_LENGTH_MAX:
        with suppress(UnknownSite):
            view = await sites.show(key)
            if view.owner == _caller_name(context) or _can_access_all_sites(context):
                return view
    # Use the same error in both cases, so that another user's site is indistinguishable from a missing one.
    raise UnknownSite(f"Site {key[:KEY_LENGTH_MAX]} not found.")


def _caller_name(context: RequestContext) -> str:
    return context.principal.name


def _can_access_all_sites(context: RequestContext) -> bool:
    return context.principal.operator or context.principal.role is Role.DOOR
