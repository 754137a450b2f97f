"""What a batch job of a trace is on a cluster's nodes: one task, or a gang of even shares on different nodes.

Owns how many nodes it takes: as many as the trace says, or else the fewest with room for a share each. Memory counts
where the nodes' is known, and GPUs where they have any. The agents' own queue (`agents_queue.py`) and whole agents
(`sim.agents`) get the same jobs of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import ceil
from typing import NamedTuple

from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.settings import Account, Licence, Partition
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import Queueing
from scheduler.placement.fit import first_unmet, fits
from scheduler.settings.store import ClusterSettings
from sim.replay.workload import Details

MIB = 1 << 20
"""Where nodes' memory is not known, nodes and jobs have so much for each processor, so that it decides nothing."""
GPU = "gpu"
OVERRUN_S = 600.0
"""Schedulers end a job some time after its limit, and accountings count that as run time."""


class Host(NamedTuple):
    """A node. `memory_mib` 0: nothing is known of it."""

    name: str
    processors: int
    labels: tuple[tuple[str, str], ...] = ()
    memory_mib: int = 0
    gpus: int = 0

    @property
    def capacity(self) -> Resources:
        extra = ((GPU, self.gpus),) if self.gpus else ()
        return Resources(self.processors * 1000, (self.memory_mib or self.processors) * MIB, extra)


class JobShapes:
    """`settings`: of the cluster; a job finds its room among its partition's nodes."""

    def __init__(self, hosts: Sequence[Host], settings: ClusterSettings) -> None:
        self._hosts = hosts
        self._settings = settings
        self._has_memory_data = all(host.memory_mib for host in hosts)
        self._partitions = dict(settings.of_kind(Partition))
        self._default = next((name for name, each in self._partitions.items() if each.default), "")
        self._capacities: dict[str, Counter[Resources]] = {}

    def job(self, need: int, estimate_s: float, details: Details) -> JobSpec | None:
        """Return the job as its owner would submit it; None: its partition never has room for it."""
        partition = details.partition if self._partitions else ""
        capacities = self._partition_capacities(partition or self._default)
        nodes, share = self._share(need, details, capacities)
        if not nodes:
            return None
        account = details.account if self._settings.get(Account, details.account) else ""
        licences = {name: ceil(count / nodes) for name, count in details.licences if self._settings.get(Licence, name)}
        return JobSpec(
            name="job",
            argv=("run",),
            request=share,
            time_limit_s=self._limit_s(partition or self._default, estimate_s),
            gang=Gang(nodes=nodes) if nodes > 1 else None,
            queueing=Queueing(account=account, partition=partition, licences=licences),
        )

    def _limit_s(self, partition: str, estimate_s: float) -> float:
        """A job that was ended at its partition's longest time had asked for that, and no more."""
        max_s = self._partitions[partition].time_limit_max_s if partition in self._partitions else None
        return max_s if max_s is not None and max_s < estimate_s <= max_s + OVERRUN_S else estimate_s

    def _share(self, need: int, details: Details, capacities: Counter[Resources]) -> tuple[int, Resources]:
        """Return on how many nodes a job runs, and what it has on each; 0 where there are never enough."""
        largest = max((capacity.cpu_milli for capacity in capacities), default=1) // 1000
        for nodes in range(max(1, details.nodes, ceil(need / largest)), capacities.total() + 1):
            cores = ceil(need / nodes)
            memory_mib = max(1, ceil(details.memory_mib / nodes)) if self._has_memory_data else cores
            extra = ((GPU, ceil(details.gpus / nodes)),) if details.gpus else ()
            share = Resources(cores * 1000, memory_mib * MIB, extra)
            if sum(count for capacity, count in capacities.items() if fits(share, capacity)) >= nodes:
                return nodes, share
        return 0, Resources()

    def _partition_capacities(self, partition: str) -> Counter[Resources]:
        """Return what the nodes of a partition have, and how many have it; of one that is not there, as all nodes."""
        capacities = self._capacities.get(partition)
        if capacities is None:
            value = self._partitions.get(partition)
            constraints = value.constraints if value is not None else ()
            capacities = self._capacities[partition] = Counter(
                host.capacity
                for host in self._hosts
                if first_unmet(constraints, {"node": host.name, **dict(host.labels)}) is None
            )
        return capacities
