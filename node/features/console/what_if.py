"""The endpoint that forecasts the waits after a change to the cluster."""

from functools import partial

import msgspec
import trio

from node.api.framework import node_documents
from node.api.framework.forward import FORWARD_TIMEOUT_S, get_from
from node.api.framework.request import RequestContext
from node.api.framework.routes import MISSING, route
from node.api.schema.what_if_documents import WhatIfBody, WhatIfDocument, WhatIfInput, WhatIfOutput
from node.base.errors import CallerError, NodeError
from node.driver.start_forecasts import CONCURRENT_CALLS
from node.features.console.what_if_runs import USE_COMMAND, WhatIfRuns, simulate
from node.peers.fan_out import fan_out


class _Page(msgspec.Struct, frozen=True):
    next: int | None = None


@route("POST /v1/what-if", headers=MISSING, operators="forecast a change to the cluster")
async def forecast_change(context: RequestContext, body: WhatIfBody, *, runs: WhatIfRuns) -> WhatIfDocument:
    """Forecast the waits of the waiting jobs with and without changes, as `fofoca sim what-if` does."""
    with runs.reserve(context.principal.name) as stop_s:
        nodes = await node_documents.encode_all(context.services)
        homes = [node.name for node in context.services.jobs.machine.nodes()]
        pages = await fan_out(homes, partial(_snapshot_pages, context, trio.Semaphore(CONCURRENT_CALLS)))
        request = WhatIfInput(body, nodes, pages.values, stop_s - trio.current_time())
        try:
            output = msgspec.msgpack.decode(await simulate(msgspec.msgpack.encode(request)), type=WhatIfOutput)
        except OSError as error:
            raise NodeError(f"The forecast failed: {error}. {USE_COMMAND}") from None
    if output.result is None:
        raise CallerError(output.error, code="invalid-value")
    context.missing += output.result.missing
    return output.result


async def _snapshot_pages(context: RequestContext, slots: trio.Semaphore, node: str) -> list[bytes] | None:
    server = context.services.node if context.services.hosts.records.is_dormant(node) else node
    pages = []
    after: int | None = 0
    while after is not None:
        path = f"/v1/nodes/{node}/snapshot?after={after}&all_fields=1"  # Release 0.10 needs the second parameter.
        async with slots:
            page = await get_from(context, server, path, FORWARD_TIMEOUT_S)
        if page is None:
            return None
        pages.append(page)
        after = msgspec.json.decode(page, type=_Page).next
    return pages
