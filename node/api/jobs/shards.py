"""Turn a request for Slurm's `shard` resource into a part of one GPU."""

from msgspec.structs import replace

from node.api.jobs.admission_checks import Request
from scheduler.model.gpus import GPU, GpuNeed
from scheduler.model.job import JobSpec
from scheduler.model.settings import Partition
from scheduler.model.spec.part import require

SHARD = "shard"


def with_shards_as_part(request: Request, spec: JobSpec) -> JobSpec:
    """Return the spec with a part in place of its shards, unless a node defines `shard` as a custom resource.

    The size follows the job's partition, or the one with the largest shards if it lists several. Raises InvalidSpec.
    """
    machine = request.services.jobs.machine
    need = spec.gpu
    if count := spec.request.get(SHARD):
        if any(node.report.largest.get(SHARD) for node in machine.nodes() if node.report is not None):
            return spec
        _check(spec, count)
        extra = dict(spec.request.extra)
        names = [name for name in extra if name.partition("/")[0] == SHARD]
        require(all(extra[name] == count for name in names), "extra", ",".join(names), "Use shards of one type.")
        need = GpuNeed(type=max(names, key=len).partition("/")[2], shards=count)
        others = tuple((name, amount) for name, amount in extra.items() if name not in names)
        spec = replace(spec, request=replace(spec.request, extra=others))
    if not need.shards:
        return spec
    per_gpu = min(_shards_per_gpu(request, spec, name) for name in spec.queueing.listed_partitions)
    expected = f"The shards of a job are on one GPU, which has {per_gpu}. Request fewer, or whole GPUs."
    require(0 < need.shards <= per_gpu, "extra", f"{SHARD}:{need.shards}", expected)
    return replace(spec, gpu=replace(need, milli=1000 * need.shards // per_gpu))


def _check(spec: JobSpec, count: int) -> None:
    value = f"{SHARD}:{count}"
    has_others = spec.request.get(GPU) or spec.gpu.memory_bytes
    require(not has_others, "extra", value, "Request either shards, or GPUs and their memory.")
    per_task = spec.gang and spec.gang.per_task
    require(not (per_task and SHARD in per_task.extra), "extra", value, "Request shards for each node, with --gres.")


def _shards_per_gpu(request: Request, spec: JobSpec, name: str) -> int:
    machine = request.services.jobs.machine
    name, _ = machine.partition_groups(replace(spec, queueing=replace(spec.queueing, partition=name)))
    return (machine.cluster_settings.get(Partition, name) or Partition()).shards_per_gpu
