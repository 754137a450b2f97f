"""Find the memory of the GPUs that each job can use. A slurm.conf does not have it."""

from functools import cache
from math import ceil

from msgspec.structs import replace

from sim.planning.cluster import GPU_BYTES_MIN, MIB, Cluster, NodeType
from sim.planning.scenario import Scenario, partition_members
from sim.replay.workload import SLICE, Details


class GpuSizes:
    """The GPU sizes of a scenario. `cluster` has its nodes with the sizes that could be added.

    An unknown size is `default_bytes`, or else the largest peak of the jobs that can only have run on that model.
    """

    def __init__(self, scenario: Scenario, default_bytes: int = 0) -> None:
        self._types = scenario.cluster.types if scenario.cluster else ()
        self._members = partition_members(scenario) if scenario.cluster else {}
        self._default_partition = scenario.default_partition
        self._usable = cache(self._find_usable)
        self._sizes = {_key(kind, model): size for kind in self._types for model, size in kind.gpu_sizes.items()}
        work = scenario.source.workload
        peaks: dict[str, int] = {}
        for job, usage in zip(work.details, work.usage, strict=False):
            if (
                usage.gpu_memory_mib
                and not default_bytes
                and len(keys := self._usable(job.partition, job.gpu_model)) == 1
            ):
                (key,) = keys
                if not self._sizes[key] and usage.gpu_memory_mib * MIB >= GPU_BYTES_MIN:
                    peaks[key] = max(peaks.get(key, 0), ceil(usage.gpu_memory_mib) * MIB)
        self._sizes = {key: size or peaks.get(key, default_bytes) for key, size in self._sizes.items()}
        assumed = ", ".join(f"{size / 2**30:.3g}G for {key}" for key, size in sorted(peaks.items()))
        self.assumption = assumed and f"without gpu_memory, a GPU's size is the largest peak on it: {assumed}"

    @property
    def cluster(self) -> Cluster:
        sizes = ({model: self._sizes[_key(kind, model)] for model in kind.gpu_counts} for kind in self._types)
        return Cluster(tuple(replace(kind, gpu_memory=size) for kind, size in zip(self._types, sizes, strict=True)))

    def smallest_mib(self, job: Details, at_least_mib: float = 0) -> int:
        """Return the size of the smallest GPU that the job can use and that is large enough, or 0 if none is known."""
        sizes = (self._sizes[key] // MIB for key in self._usable(job.partition, job.gpu_model))
        return min((size for size in sizes if size and size >= at_least_mib), default=0)

    def _find_usable(self, partition: str, wanted: str) -> set[str]:
        nodes = self._members.get(partition or self._default_partition)
        types = [kind for kind in self._types if nodes is None or {spec.name for spec in kind.specs()} & set(nodes)]
        if SLICE.fullmatch(wanted):
            return set()
        is_offered = any(wanted in kind.gpu_counts for kind in types if wanted)
        return {
            _key(kind, model) for kind in types for model in kind.gpu_counts if not is_offered or model in (wanted, "")
        }


def _key(kind: NodeType, model: str) -> str:
    """Return the name of the GPUs that have the same size. GPUs without a model are alike only within a node type."""
    return model or kind.name
