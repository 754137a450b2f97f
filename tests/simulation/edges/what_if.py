"""Compute a what-if forecast in the agent's process, because a child cannot run in virtual time."""

import msgspec
import trio

from fofoca_cli import what_if_child
from node.api.schema.what_if_documents import WhatIfInput
from node.features.console.what_if_runs import REPORT_S, TIME_LIMIT_S

DELAY_S = 0.0
CHILD_LIMIT_S = 60.0


async def simulate(encoded: bytes) -> bytes:
    await trio.sleep(DELAY_S)
    request = msgspec.msgpack.decode(encoded, type=WhatIfInput)
    assert 0 < request.time_limit_s <= TIME_LIMIT_S - REPORT_S
    return msgspec.msgpack.encode(what_if_child.respond(msgspec.structs.replace(request, time_limit_s=CHILD_LIMIT_S)))
