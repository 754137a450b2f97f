"""Endpoints to show the cluster version, and to hold or release it."""

import msgspec

from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.version.monitor import VersionMonitor, VersionStatus
from scheduler.model.notice import NoticeKind


class VersionHold(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to stop the cluster version from rising, or to let it rise again."""

    held: bool


@route("GET /v1/cluster/version")
async def show(context: RequestContext, *, monitor: VersionMonitor) -> VersionStatus:
    """Show the cluster version and what keeps it from rising."""
    return monitor.status()


@route("POST /v1/cluster/version", admins="hold or release the cluster version")
async def hold(context: RequestContext, body: VersionHold, *, monitor: VersionMonitor) -> VersionStatus:
    """Hold or release the cluster version. A hold keeps a rollback possible after all hosts are upgraded."""
    await monitor.set_held(body.held)
    context.record_event(NoticeKind.SETTING_CHANGED, f"{'held' if body.held else 'released'} the cluster version")
    return await show(context, monitor=monitor)
