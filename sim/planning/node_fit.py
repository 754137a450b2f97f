"""Find and explain the jobs that are too large for a single node of the given types."""

from collections.abc import Sequence

from scheduler.model.resources import MIB
from sim.planning.cluster import NodeType
from sim.traces.batch_trace import BatchTrace


def _shortages(source: BatchTrace, job: int, sizes: Sequence[tuple[int, int, int]]) -> list[str]:
    """Describe the job's requests per node that the closest of the (cores, MiB, GPUs) sizes cannot satisfy."""
    details = source.workload.details_of(job)
    nodes = max(1, details.nodes)
    totals = (source.workload.needs[job], details.memory_mib, details.gpus)
    cores, mib, gpus = (-(-total // nodes) for total in totals)  # The division rounds up.
    lacking = []
    for size in sizes:
        lacking.append([index for index, need in enumerate((cores, mib, gpus)) if need > size[index]])
    gpu_noun = "GPU" if gpus == 1 else "GPUs"
    texts = f"{cores} cores", f"{mib / 1024:.4g}G of memory", f"{gpus} {gpu_noun}"
    return [texts[index] for index in min(lacking, key=len)]


def _sizes(types: Sequence[NodeType]) -> list[tuple[int, int, int]]:
    return [(kind.cpu_milli // 1000, kind.memory_bytes // MIB, kind.gpus + sum(kind.slices.values())) for kind in types]


def oversized_jobs(source: BatchTrace, types: Sequence[NodeType]) -> list[int]:
    """Return the indexes of the jobs whose share per recorded node fits on none of the types."""
    sizes = _sizes(types)
    return [job for job in range(len(source.workload)) if _shortages(source, job, sizes)]


def needs_larger_nodes(source: BatchTrace, types: Sequence[NodeType]) -> bool:
    """Return whether a job that cannot be split has more cores than one of the types. A processor pool hides that."""
    work = source.workload
    cores = min(kind.cpu_milli // 1000 for kind in types)
    return any(details.nodes == 1 and need > cores for details, need in zip(work.details, work.needs, strict=False))


def describe_oversized(source: BatchTrace, types: Sequence[NodeType]) -> str:
    """Return a sentence that names one oversized job and the resource that it lacks, or "" if there is none."""
    work = source.workload
    has_gpu_nodes = any(node_type.gpus or node_type.slices for node_type in types)
    for job in oversized_jobs(source, types):
        details = work.details_of(job)
        if details.nodes == 1 or (details.gpus and not has_gpu_nodes):  # Other jobs can be split.
            name = f"job {work.ids[job]}" if work.ids[job] else f"a job of {details.user}"  # Unserved jobs have no ID.
            return f"For example, {name} needs {' and '.join(_shortages(source, job, _sizes(types)))}."
    return ""
