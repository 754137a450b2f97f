"""Limit the calls that a polling client causes in a large cluster.

A list that merges the data of all nodes normally calls every node. With `cache=use`, a request calls at most
`CALLS_MAX` of the nodes that were called before, and uses the stored responses of the others. Successive requests
rotate through all nodes.
"""

import time
import zlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

import msgspec
import trio

from node.api.framework.parameters import CACHE
from node.api.framework.request import RequestContext
from node.peers.fan_out import call_all

CALLS_MAX = 50
AGE_HEADER = "x-fofoca-age"


class _Entry(msgspec.Struct, frozen=True, array_like=True):
    """One node's stored response. `active` is true if the response had items, or if the node did not respond."""

    called_s: float
    active: bool
    compressed: bytes


_encode = msgspec.msgpack.Encoder().encode
_decode_entry = msgspec.msgpack.Decoder(_Entry).decode


class RollingCalls[T]:
    """A replacement for `call_all` that follows the request's `cache` parameter.

    `kind` is the type of a node's response, and `has_items` returns whether a response is not an empty list. A node
    that does not respond has the result None. A route that makes several kinds of call names each with `part`.
    """

    def __init__(self, context: RequestContext, kind: type[T], has_items: Callable[[T], bool], part: str = "") -> None:
        self._part = part
        self._context = context
        self._kind: Any = kind
        self._has_items = has_items

    async def __call__(self, nodes: Iterable[str], call: Callable[[str], Awaitable[T | None]]) -> dict[str, T | None]:
        context = self._context
        nodes = list(nodes)
        mode = context.text("cache") if CACHE in context.parameters else "off"
        if mode == "off" or len(nodes) <= CALLS_MAX:
            return await call_all(nodes, call)
        cache = context.services.rolling_responses
        key = self._part, _query_key(context)
        user = context.principal.name
        stored = {node: cache.lookup(node, key, user) for node in nodes if node != context.services.node}
        entries = {node: _decode_entry(entry) for node, entry in stored.items() if entry and mode == "use"}
        for node in _due(entries):
            del entries[node]
        now_s = trio.current_time()
        results = await call_all([node for node in nodes if node not in entries], call)
        for node, result in results.items():
            is_active = result is None or self._has_items(result)
            entry = _Entry(called_s=now_s, active=is_active, compressed=zlib.compress(_encode(result), level=1))
            cache.store(node, key, _encode(entry), user)
        decode = msgspec.msgpack.Decoder(self._kind | None).decode
        for node, entry in entries.items():
            results[node] = decode(zlib.decompress(entry.compressed))
            if entry.active:
                await trio.lowlevel.checkpoint()
        oldest_s = min((entry.called_s for entry in entries.values()), default=now_s)
        context.headers[AGE_HEADER] = str(max(int(context.headers.get(AGE_HEADER, 0)), round(now_s - oldest_s)))
        return results


def _due(entries: Mapping[str, _Entry]) -> list[str]:
    """Return the nodes to call again, oldest response first.

    Half of the calls are reserved for active nodes, because their responses are the most likely to change.
    """
    oldest_first = sorted(entries, key=lambda node: entries[node].called_s)
    active = [node for node in oldest_first if entries[node].active][: CALLS_MAX // 2]
    return list(dict.fromkeys([*active, *oldest_first]))[:CALLS_MAX]


def _query_key(context: RequestContext) -> object:
    """Return the cache key of a request. Times count as minutes before now, so a moving window has a constant key."""
    values: dict[str, int | str] = {}
    for parameter in context.parameters:
        if parameter == CACHE or not context.is_given(parameter.name):
            continue
        if parameter.values == "timestamp":
            age_s = time.time() - (context.seconds(parameter.name) or 0.0)
            values[parameter.name] = round(age_s / 60)
        else:
            values[parameter.name] = context.request.query_params[parameter.name]
    return context.request.scope["path"], context.principal.role, values
