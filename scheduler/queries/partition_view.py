"""The capacity of each partition, counted as `sinfo` counts it."""

from collections.abc import Iterable

import msgspec

from scheduler.model.allocated import count_gpus
from scheduler.model.gpu_packing import as_gpu_fractions, as_whole_gpus
from scheduler.model.gpus import GPU
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition
from scheduler.model.spec.queueing import ALL_NODES
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import first_unmet
from scheduler.queries.job_search import NO_JOBS, JobCounts
from scheduler.settings.store import ClusterSettings


class Capacity(msgspec.Struct, frozen=True):
    """An amount of physical resources, without overcommit. `gpu_parts_milli` is the free rest of shared GPUs."""

    cpu_milli: int
    memory_bytes: int
    gpus: int
    gpu_parts_milli: int = 0


class PartitionView(msgspec.Struct, frozen=True, kw_only=True):
    """A partition. `free` is the unallocated capacity of the `available_nodes`, which are those that accept tasks."""

    name: str
    default: bool
    open: bool
    time_limit_s: float | None
    nodes: int
    available_nodes: int
    capacity: Capacity
    free: Capacity
    jobs: JobCounts = NO_JOBS


def usable_partitions(settings: ClusterSettings) -> dict[str, Partition]:
    """Return the partitions by name. If none is the default, jobs can also use a partition of all nodes."""
    partitions = dict(settings.of_kind(Partition))
    if not any(partition.default for partition in partitions.values()):
        partitions.setdefault(ALL_NODES, Partition(default=True))
    return partitions


def partition_views(view: ClusterView, settings: ClusterSettings) -> list[PartitionView]:
    """Return the partitions without their jobs."""
    partitions = usable_partitions(settings)
    return [_partition_view(name, partitions[name], view) for name in sorted(partitions)]


def _partition_view(name: str, partition: Partition, view: ClusterView) -> PartitionView:
    nodes = [node for node in view.nodes() if first_unmet(partition.constraints, node.labels) is None]
    available = [node.report for node in nodes if node.report is not None and node.usable]
    free = _total(report.allocatable - as_whole_gpus(report.committed) for report in available)
    unused_parts = sum(_free_parts(report.committed) for report in available)
    return PartitionView(
        name=name,
        default=partition.default,
        open=partition.open,
        time_limit_s=partition.time_limit_max_s,
        nodes=len(nodes),
        available_nodes=len(available),
        capacity=_total(node.report.allocatable for node in nodes if node.report is not None),
        free=msgspec.structs.replace(free, gpu_parts_milli=round(1000 * unused_parts)),
    )


def _free_parts(committed: Resources) -> float:
    """Return how much of a node's shared GPUs is free."""
    return as_whole_gpus(committed).get(GPU) - as_gpu_fractions(committed).get(GPU, 0) if committed.extra else 0


def _total(amounts: Iterable[Resources]) -> Capacity:
    """Sum the amounts of nodes. The negative remainder of an overcommitted node counts as 0."""
    amounts = list(amounts)
    return Capacity(
        cpu_milli=sum(max(0, amount.cpu_milli) for amount in amounts),
        memory_bytes=sum(max(0, amount.memory_bytes) for amount in amounts),
        gpus=sum(max(0, count_gpus(amount)) for amount in amounts),
    )
