"""Serve the load history of the cluster or a node for the last hours, day or week."""

import time
from typing import Any

import msgspec

from node.api.framework.forward import at_host
from node.api.framework.parameters import Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import LocalHandler, route
from node.api.schema.node_documents import Amounts
from node.driver.load_history import LoadHistory
from node.driver.trends import SPANS, TrendStep


class LoadDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The mean load during the interval that started at `unix_s`.

    `ended` is the number of attempts that finished in the interval. `failed` counts those that failed without having
    been stopped on request. `waiting` is the number of jobs in the queue.
    """

    unix_s: int
    nodes: float
    containers: float
    permitted: Amounts
    committed: Amounts
    used: Amounts
    waiting: float
    oldest_wait_s: int
    ended: int
    failed: int


class TrendDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The load history of one node, or of the whole cluster (`node` is empty) as seen by the responding node.

    Intervals without samples, in which the agent was not running, are omitted.
    """

    node: str
    step_s: int
    steps: list[LoadDocument]


async def at_named_host(context: RequestContext, handle_locally: LocalHandler) -> Any:
    return await at_host(context, handle_locally, context.text("node"))


@route(
    "GET /v1/trends",
    Parameter("node", "string", "only this node"),
    Parameter("span", tuple(SPANS), "the period: the last 3 hours, day or week"),
    at=at_named_host,
)
async def show(context: RequestContext, *, load: LoadHistory) -> TrendDocument:
    """Return the history of resource usage, queue length and task outcomes for the cluster or a node."""
    name = context.text("node")
    span = context.text("span")
    step_s = SPANS[span].step_s
    steps = (load.local if name else load.cluster).steps(span, time.time())
    return TrendDocument(node=name, step_s=step_s, steps=[_document(step, step_s) for step in steps])


def _document(step: TrendStep, step_s: int) -> LoadDocument:
    total = step.sum
    samples = step.samples

    def amounts(name: str) -> Amounts:
        cpu_milli, memory_bytes = (getattr(total, f"{name}_{unit}") for unit in ("cpu_milli", "memory_bytes"))
        return Amounts(cpu_milli=round(cpu_milli / samples), memory_bytes=round(memory_bytes / samples))

    return LoadDocument(
        unix_s=step.number * step_s,
        nodes=round(total.nodes / samples, 2),
        containers=round(total.containers / samples, 2),
        permitted=amounts("permitted"),
        committed=amounts("committed"),
        used=amounts("used"),
        waiting=round(total.waiting / samples, 2),
        oldest_wait_s=round(total.oldest_wait_s / samples),
        ended=total.ended,
        failed=total.failed,
    )
