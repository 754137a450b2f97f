"""Keep a script on exclusive nodes, whose memory follows their size, within the limits that apply to it."""

from msgspec.structs import replace

from scheduler.model.allocated import whole_node
from scheduler.model.job import JobSpec
from scheduler.model.resize import NO_LIMIT_BYTES, resized, script_limit_bytes
from scheduler.model.settings import Partition
from scheduler.model.spec.sizing import MemoryUnit
from scheduler.settings.job_limits import limits_memory
from scheduler.settings.store import ClusterSettings


def with_bounded_memory(settings: ClusterSettings, owner: str, spec: JobSpec) -> JobSpec:
    """Return the spec with its memory ceiling per node. Under any memory limit, it can use only what it is charged."""
    if spec.sizing is None or not spec.queueing.exclusive:
        return spec
    # The elements of an array share one `sizing`, whichever of its partitions they run in.
    names = (spec.queueing.partition, *(spec.queueing.partitions if spec.array is not None else ()))
    partitions = [partition for name in names if (partition := settings.get(Partition, name))]
    per_cpu_bytes = _lowest([partition.memory_per_cpu_bytes_max for partition in partitions])
    cores = -(-spec.request.cpu_milli // 1000)
    nodes = max(spec.gang.nodes, spec.gang.nodes_max) if spec.gang is not None else 1
    ceilings = [partition.memory_per_node_bytes_max for partition in partitions]
    ceilings += [int(partition.job_resources_max.get("memory", 0)) // nodes for partition in partitions]
    if whole_node(spec) == "memory":
        ceilings.append(per_cpu_bytes * cores)
    elif whole_node(spec) == "all" and per_cpu_bytes:
        spec = resized(spec, memory_bytes=per_cpu_bytes * cores, memory_per=MemoryUnit.CORE)
    assert spec.sizing is not None
    ceiling_bytes = _lowest(ceilings)
    request = spec.request
    limit_bytes = spec.limit.memory_bytes
    if whole_node(spec) in ("memory", "all"):
        if spec.sizing.memory_per is MemoryUnit.ALL and ceiling_bytes:  # Such a request is only a placeholder.
            request = replace(request, memory_bytes=min(request.memory_bytes, ceiling_bytes))
        if limit_bytes and limit_bytes == spec.sizing.memory_bytes_max:  # It is from the former partition.
            limit_bytes = NO_LIMIT_BYTES
        limit_bytes = min(limit_bytes, ceiling_bytes or limit_bytes)
    elif limit_bytes == NO_LIMIT_BYTES and (ceiling_bytes or per_cpu_bytes or limits_memory(settings, owner, spec)):
        limit_bytes = script_limit_bytes(request)
    limit = replace(spec.limit, memory_bytes=limit_bytes)
    return replace(spec, request=request, limit=limit, sizing=replace(spec.sizing, memory_bytes_max=ceiling_bytes))


def _lowest(maxima: list[int]) -> int:
    """Return the lowest maximum, where 0 means that there is none."""
    return min(filter(None, maxima), default=0)
