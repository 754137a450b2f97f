"""Find the memory of the GPUs that each job can use. A slurm.conf does not have it."""

from functools import cache
from math import ceil

from msgspec.structs import replace

from scheduler.model.resources import MIB
from sim.planning.cluster import GPU_BYTES_MIN, Cluster, NodeType
from sim.planning.scenario import Scenario, partition_members
from sim.replay.workload import SLICE, Details


class GpuSizes:
    """The GPU sizes of the cluster on which a history ran.

    An unknown size is `default_bytes`, or else the largest peak of the jobs that can only have run on that model. GPUs
    without a model are alike only within their node type.
    """

    def __init__(self, scenario: Scenario, default_bytes: int = 0) -> None:
        self._types = scenario.cluster.types if scenario.cluster else ()
        self._members = partition_members(scenario) if scenario.cluster else {}
        self._default_partition = scenario.default_partition
        self._default_bytes = default_bytes
        self._usable = cache(self._find_usable)
        self._peaks: dict[str, int] = {}
        work = scenario.source.workload
        for job, usage in zip(work.details, work.usage, strict=False):
            peak_bytes = ceil(usage.gpu_memory_mib or 0) * MIB
            if peak_bytes >= GPU_BYTES_MIN and not default_bytes:
                gpus = self._usable(job.partition, job.gpu_model)
                if len(gpus) == 1 and not gpus[0][1]:
                    self._peaks[gpus[0][0]] = max(self._peaks.get(gpus[0][0], 0), peak_bytes)
        assumed = ", ".join(f"{size / 2**30:.3g}G for {name}" for name, size in sorted(self._peaks.items()))
        self.assumption = assumed and f"without gpu_memory, a GPU's size is the largest peak on it: {assumed}"

    @property
    def cluster(self) -> Cluster:
        """The nodes, with the sizes that could be added."""
        return Cluster(tuple(map(self._with_sizes, self._types)))

    def smallest_mib(self, job: Details, at_least_mib: float = 0) -> int:
        """Return the size of the smallest sufficient GPU that the job can use, or 0 if any size is unknown."""
        sizes = [self._size(*gpu) // MIB for gpu in self._usable(job.partition, job.gpu_model)]
        return min((size for size in sizes if size >= at_least_mib), default=0) if all(sizes) else 0

    def _size(self, name: str, given_bytes: int) -> int:
        return given_bytes or self._peaks.get(name, self._default_bytes)

    def _with_sizes(self, kind: NodeType) -> NodeType:
        sizes = {model: self._size(model or kind.name, size) for model, size in kind.gpu_sizes.items()}
        return replace(kind, gpu_memory=dict(sizes))

    def _find_usable(self, partition: str, wanted: str) -> list[tuple[str, int]]:
        """Return the name and the given bytes of each kind of GPU that jobs for a model can get in a partition."""
        nodes = self._members.get(partition or self._default_partition)
        types = [kind for kind in self._types if nodes is None or {spec.name for spec in kind.specs()} & set(nodes)]
        gpus = [(kind.name, model, size) for kind in types for model, size in kind.gpu_sizes.items()]
        if wanted and any(model == wanted for _, model, _ in gpus):
            gpus = [(name, model, size) for name, model, size in gpus if model in (wanted, "")]
        return [] if SLICE.fullmatch(wanted) else sorted({(model or name, size) for name, model, size in gpus})
