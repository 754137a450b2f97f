"""Serve the measured usage of a node, user or site, hour by hour, summed over the nodes that recorded it."""

from collections import defaultdict
from urllib.parse import urlencode

import msgspec

from node.api.cluster.trends import at_named_host
from node.api.framework.forward import collect_from_all
from node.api.framework.parameters import Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import MISSING, route
from node.base.errors import NotPermitted, UnknownSite, shorten
from node.driver.hourly_file import KEEP_HOURS, Hour
from node.driver.hourly_usage import HOUR_S, SITE_KEY_MAX, HourlyUsage
from node.gateway.sites.directory import SiteDirectory
from node.security.tokens import check_user_name


class HourDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The measured usage in the hour that began at `unix_s`.

    `memory_kib_s` is the used memory multiplied by its duration. `memory_peak_bytes` is that of the largest container.
    The requests and bytes are those of sites. `kills` counts the containers that were killed for lack of memory.
    """

    unix_s: int
    cpu_ms: int
    memory_kib_s: int
    memory_peak_bytes: int
    requests: int
    received_bytes: int
    sent_bytes: int
    kills: int


@route(
    "GET /v1/usage/hours",
    Parameter("user", "string", "only this user. Only operators can name another user"),
    Parameter("site", "string", "only this site"),
    Parameter("node", "string", "only this node"),
    Parameter("hours", "integer", "the number of hours, including the current one", KEEP_HOURS, low=1, default=24),
    headers=MISSING,
    at=at_named_host,
)
async def list_hours(context: RequestContext, *, usage: HourlyUsage, sites: SiteDirectory) -> list[HourDocument]:
    """Report measured CPU, memory, requests and kills by hour. Users see only their own usage."""
    user = await _user(context, sites)
    site = context.text("site")
    hours = context.integer("hours")
    documents = [_document(hour, used) for hour, used in (await usage.read(hours, user, site)).items()]
    if not context.text("node"):
        query = urlencode({"user": user, "site": site, "hours": hours})
        documents += await collect_from_all(context, HourDocument, get=f"/v1/usage/hours?{query}", from_disk=True)
    return _sum_by_hour(documents)


async def _user(context: RequestContext, sites: SiteDirectory) -> str:
    """Return the user to report, or "" for all users."""
    caller = context.principal
    user = context.text("user")
    site = context.text("site")
    if user:
        if check_user_name(user) != caller.name and not caller.operator:
            raise NotPermitted(f"Only operators can see the usage of other users. You are {caller.name}.")
        return user
    if not site:
        return "" if caller.operator else caller.name
    # Another user's site must be indistinguishable from a missing one.
    unknown = UnknownSite(f"Site {shorten(site)} not found. For a removed site, also specify its user.")
    if len(site) > SITE_KEY_MAX:
        raise unknown
    try:
        owner = (await sites.show(site)).owner
    except UnknownSite:
        raise unknown from None
    if owner != caller.name and not caller.operator:
        raise unknown
    return owner


def _document(hour: int, used: Hour) -> HourDocument:
    fields = msgspec.structs.asdict(used)
    cpu_ms = fields.pop("cpu_ns") // 1_000_000
    return HourDocument(unix_s=hour * HOUR_S, cpu_ms=cpu_ms, **fields)


def _sum_by_hour(documents: list[HourDocument]) -> list[HourDocument]:
    by_hour: defaultdict[int, list[HourDocument]] = defaultdict(list)
    for document in documents:
        by_hour[document.unix_s].append(document)
    return [_sum(by_hour[unix_s]) for unix_s in sorted(by_hour)]


def _sum(parts: list[HourDocument]) -> HourDocument:
    fields = {}
    for name in HourDocument.__struct_fields__:
        combine = max if name in ("unix_s", "memory_peak_bytes") else sum
        fields[name] = combine(getattr(part, name) for part in parts)
    return HourDocument(**fields)
