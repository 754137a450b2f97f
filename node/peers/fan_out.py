"""Send one request to several nodes, and account for every node that has not contributed to the result."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple

import trio

from node.base import logs
from node.base.errors import NodeError

type CallNodes[T] = Callable[[Iterable[str], Callable[[str], Awaitable[T | None]]], Awaitable[dict[str, T | None]]]
"""The type of `call_all` and its replacements, for calls that return None if a node does not respond."""

log = logs.get("peers")


class Targets(NamedTuple):
    """The nodes that may have data for a request. Only the reachable ones are called."""

    reachable: Sequence[str]
    unreachable: Sequence[str] = ()
    sleeping: Sequence[str] = ()


class Responses[T](NamedTuple):
    """The result of `fan_out`.

    `values`: the responses by node, in the order of the names.
    `silent`: the nodes that are unreachable or did not respond.
    `sleeping`: the hosts that are switched off on purpose.
    `errors`: the error of each silent node whose call raised one.
    """

    values: dict[str, T]
    silent: list[str]
    sleeping: list[str]
    errors: dict[str, NodeError]


async def call_all[T](nodes: Iterable[str], call: Callable[[str], Awaitable[T]]) -> dict[str, T]:
    """Run `call` for all nodes concurrently, and return the results by node. Use `fan_out` if a call can fail."""
    results: dict[str, T] = {}

    async def call_one(node: str) -> None:
        results[node] = await call(node)

    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(call_one, node)
    return results


async def fan_out[T](
    nodes: Targets | Iterable[str], call: Callable[[str], Awaitable[T | None]], call_nodes: CallNodes[T] = call_all
) -> Responses[T]:
    """Call the reachable nodes concurrently. A node is silent if its call raises NodeError or returns None.

    `call_nodes` can supply stored responses instead of making every call.
    """
    targets = nodes if isinstance(nodes, Targets) else Targets(list(nodes))
    errors: dict[str, NodeError] = {}

    async def call_one(node: str) -> T | None:
        try:
            return await call(node)
        except NodeError as error:
            log.debug("a node did not respond", node=node, why=str(error))
            errors[node] = error
            return None

    results = await call_nodes(targets.reachable, call_one)
    values = {node: value for node in sorted(results) if (value := results[node]) is not None}
    silent = sorted({*targets.reachable, *targets.unreachable} - values.keys())
    return Responses(values, silent, sorted(targets.sleeping), errors)
