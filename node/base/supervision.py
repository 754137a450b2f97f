"""Keep a bug in one background task from stopping the agent."""

from collections.abc import Awaitable, Callable
from typing import TypeVarTuple

import trio

from node.base import logs

RESTART_S = 10.0
Arguments = TypeVarTuple("Arguments")

log = logs.get("agent")


def start_supervised[*Arguments](
    nursery: trio.Nursery, run: Callable[[*Arguments], Awaitable[None]], *arguments: *Arguments
) -> None:
    """Start a task that is logged and restarted whenever it raises an exception.

    `run` must be safe to call again. Tasks that protect a guarantee, such as the ledger's lock, must stop the agent
    instead.
    """

    async def supervise() -> None:
        while True:
            try:
                await run(*arguments)
            except Exception:
                log.exception("a background task failed and will restart", task=run.__qualname__, in_s=RESTART_S)
            else:
                return
            await trio.sleep(RESTART_S)

    nursery.start_soon(supervise, name=run)
