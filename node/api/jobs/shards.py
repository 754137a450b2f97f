"""Turn a request for Slurm's `shard` resource into a part of one GPU."""

from msgspec.structs import replace

from node.api.jobs.admission_checks import Request
from scheduler.model.gpus import GPU, GpuNeed
from scheduler.model.job import JobSpec
from scheduler.model.settings import Partition
from scheduler.model.spec.part import require
from scheduler.settings.change import Change, Source

SHARD = "shard"


def with_shards_as_part(request: Request, change: Change) -> JobSpec:
    """Return the spec with a part in place of its shards, unless a node defines `shard` as a custom resource.

    `with_shard_size` must follow once the submission rule has chosen the partition. Raises InvalidSpec.
    """
    spec = change.new
    count = spec.request.get(SHARD)
    if not count or _is_fixed(change):
        return spec
    if any(node.report and node.report.largest.get(SHARD) for node in request.services.jobs.machine.nodes()):
        return spec
    _check(spec, count)
    extra = dict(spec.request.extra)
    names = [name for name in extra if name.partition("/")[0] == SHARD]
    require(all(extra[name] == count for name in names), "extra", ",".join(names), "Use shards of one type.")
    need = GpuNeed(milli=1, type=max(names, key=len).partition("/")[2], shards=count)
    others = tuple((name, amount) for name, amount in extra.items() if name not in names)
    return replace(spec, request=replace(spec.request, extra=others), gpu=need)


def with_shard_size(request: Request, change: Change) -> JobSpec:
    """Size a part by its shards in the job's partition, or in the one with the largest shards. Raises InvalidSpec."""
    spec = change.new
    need = spec.gpu
    if not need.shards or _is_fixed(change):
        return spec
    per_gpu = min(_shards_per_gpu(request, spec, name) for name in spec.queueing.listed_partitions)
    expected = f"The shards of a job are on one GPU, which has {per_gpu}. Request fewer, or whole GPUs."
    require(0 < need.shards <= per_gpu, "extra", f"{SHARD}:{need.shards}", expected)
    return replace(spec, gpu=replace(need, milli=1000 * need.shards // per_gpu))


def _is_fixed(change: Change) -> bool:
    return change.source is Source.STORED or change.is_running_job


def _check(spec: JobSpec, count: int) -> None:
    value = f"{SHARD}:{count}"
    has_others = spec.request.get(GPU) or spec.gpu.memory_bytes
    require(not has_others, "extra", value, "Request either shards, or GPUs and their memory.")
    per_task = spec.gang and spec.gang.per_task
    require(not (per_task and SHARD in per_task.extra), "extra", value, "Request shards for each node, not each task.")


def _shards_per_gpu(request: Request, spec: JobSpec, name: str) -> int:
    machine = request.services.jobs.machine
    name, _ = machine.partition_groups(replace(spec, queueing=replace(spec.queueing, partition=name)))
    return (machine.cluster_settings.get(Partition, name) or Partition()).shards_per_gpu
