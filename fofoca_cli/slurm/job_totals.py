"""Add up the tasks and resources of a flexible gang, whose request per node is only a minimum."""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from fofoca.documents import AskedDocument, GangAmountDocument, NodeShareDocument

ONE_GPU: GangAmountDocument = {"extra": {"gpu": 1}}


class Totals(NamedTuple):
    """The size of a job across its nodes."""

    tasks: int
    cpus: int
    memory_bytes: int
    extra: dict[str, int]


def allocated_totals(shares: Sequence[NodeShareDocument]) -> Totals:
    """Return the totals of an attempt's layout."""
    extra = Counter[str]()
    for share in shares:
        extra.update(share.get("extra", {}))
    return Totals(
        tasks=sum(share["tasks"] for share in shares),
        cpus=sum(_whole_cores(share["cpu_milli"]) for share in shares),
        memory_bytes=sum(share["memory_bytes"] for share in shares),
        extra=dict(extra),
    )


def smallest_totals(request: AskedDocument) -> Totals | None:
    """Return the totals that every layout has at least, or None if the job is not a flexible gang."""
    gang = request.get("flexible")
    if not gang:
        return None
    nodes = request.get("nodes", 1)
    gpus = gang.get("gpus", 0)
    tasks = gang.get("tasks") or gpus * gang.get("tasks_per_gpu", 0) or nodes * gang.get("tasks_per_node", 1)
    per_task = gang.get("per_task")
    needs: list[tuple[AskedDocument | GangAmountDocument, int]] = [
        (request, nodes),
        (request if per_task is None else per_task, tasks),
        (gang.get("per_gpu", ONE_GPU), gpus),
    ]
    extra = Counter[str]()
    for amount, count in needs:
        extra |= Counter({name: units * count for name, units in amount.get("extra", {}).items()})
    return Totals(
        tasks=tasks,
        cpus=_whole_cores(max(amount.get("cpu_milli", 0) * count for amount, count in needs)),
        memory_bytes=max(amount.get("memory_bytes", 0) * count for amount, count in needs),
        extra=dict(extra),
    )


def _whole_cores(cpu_milli: int) -> int:
    return max(1, -(-cpu_milli // 1000))
