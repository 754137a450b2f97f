"""Convert a batch job from a trace to a job spec: either one task, or a gang with an equal share on each node.

A job that ran on one node is never split, because it may be unable to use several nodes. Any other job uses the fewest
nodes on which its shares fit, and at least the node count from the trace. Memory is considered if the
nodes' memory is known, and GPUs if the nodes have any. Both `agents_queue.py` and `sim.agents` use this module, so they
simulate the same jobs.
"""

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from functools import cache
from math import ceil
from typing import NamedTuple

from scheduler.model.gpu_packing import describe_gpus
from scheduler.model.gpus import GPU as GPU
from scheduler.model.gpus import NO_NEED, Extra, Gpu, GpuNeed, with_gpu_need
from scheduler.model.job import JobSpec, OnLost
from scheduler.model.layout import choose_layout
from scheduler.model.resources import MIB, Resources
from scheduler.model.settings import DEFAULT_QOS, Account, Licence, Partition, Qos
from scheduler.model.spec.gang import Gang, GangAmount
from scheduler.model.spec.queueing import Queueing
from scheduler.placement.fit import first_unmet, fits
from scheduler.settings.store import ClusterSettings
from sim.replay.nodes import WHOLE_MILLI
from sim.replay.workload import Details

UNKNOWN_GPU_BYTES = 1000 * MIB
"""The placeholder for the size of a GPU, on which fractions of it are exact."""
_SMALLEST = Resources(1000, MIB)
"""If node memory is unknown, nodes and jobs get one MiB per processor, so that memory never affects placement."""
_NO_PARTITION = Partition()


class Host(NamedTuple):
    """A simulated node. A `memory_mib` of 0 means that its memory is unknown."""

    name: str
    processors: int
    labels: tuple[tuple[str, str], ...] = ()
    memory_mib: int = 0
    gpus: int = 0
    """The number of whole GPUs."""
    gpu_models: tuple[tuple[str, int], ...] = ()
    """The number of devices that jobs can request by each model, including the slices. A known model can have 0."""
    slices: tuple[str, ...] = ()
    """The models that are MIG slices. Only jobs that request such a model get them."""
    devices: tuple[Gpu, ...] = ()
    """The individual GPUs and slices. They are listed only if some job requests a part."""

    def gpu_count(self, pool: str) -> int:
        """Return the number of devices of a model, or of all whole GPUs for ""."""
        return dict(self.gpu_models).get(pool, 0) if pool else self.gpus

    @property
    def capacity(self) -> Resources:
        extra = _gpu_resources({"": len(self.devices) or self.gpus, **dict(self.gpu_models)})
        capacity = Resources(self.processors * 1000, (self.memory_mib or self.processors) * MIB, extra)
        return capacity + describe_gpus(self.devices) if self.devices else capacity


def _gpu_resources(counts: Mapping[str, int]) -> Extra:
    return tuple((f"{GPU}/{pool}" if pool else GPU, count) for pool, count in sorted(counts.items()) if count)


class JobShapes:
    """Builds job specs for a cluster. Each job is sized for the nodes of its partition."""

    def __init__(self, hosts: Sequence[Host], settings: ClusterSettings) -> None:
        self._hosts = hosts
        self._settings = settings
        self._has_memory_data = all(host.memory_mib for host in hosts)
        self._models = {model for host in hosts for model, _ in host.gpu_models}
        self._slices = {model for host in hosts for model in host.slices}
        self._has_devices = any(host.devices for host in hosts)
        self._gpu_sizes = cache(self._find_gpu_sizes)
        self._partitions = dict(settings.of_kind(Partition))
        self._default = next((name for name, partition in self._partitions.items() if partition.default), "")
        self._shares: dict[Hashable, tuple[int, Resources]] = {}
        self._members: dict[str, list[Host]] = {}
        self._capacities: dict[str, Counter[Resources]] = {}

    def job(self, need: int, estimate_s: float, details: Details) -> JobSpec | None:
        """Return the spec that the job's owner would submit, or None if the job can never fit in its partition."""
        partition = details.partition if self._partitions else ""
        nodes, share = self.share(need, details)
        gang = Gang(nodes=nodes) if nodes > 1 else None
        if not nodes:
            gang = self._unequal_gang(need, details)
            if gang is None:
                return None
            nodes = gang.nodes
            share = _SMALLEST
        account = self._account(details.account)
        if details.qos and not self._settings.get(Qos, details.qos):
            qos = details.qos.lower()
        else:
            qos = details.qos
        qos = qos if qos == DEFAULT_QOS or self._settings.get(Qos, qos) else ""
        licences = {name: ceil(count / nodes) for name, count in details.licences if self._settings.get(Licence, name)}
        # The trace itself submits the next run of a job that it records as requeued.
        restarts = self._partitions.get(partition or self._default, _NO_PARTITION).requeue and not details.requeued
        return JobSpec(
            name="job",
            argv=("run",),
            request=share,
            gpu=self._part(details),
            time_limit_s=estimate_s,
            on_lost=OnLost.REQUEUE if restarts else OnLost.FAIL,
            gang=gang,
            queueing=Queueing(account=account, partition=partition, qos=qos, licences=licences),
        )

    def gpu_pools(self, details: Details) -> tuple[str, ...]:
        """Return the pools of `Host.gpu_count` on which a job draws. It can use any GPU if its model is unknown."""
        if not details.gpus:
            return ()
        if details.gpu_model in self._slices:
            return (details.gpu_model,)
        return ("", details.gpu_model) if details.gpu_model in self._models else ("",)

    def _gpu_request(self, details: Details, count: int) -> Extra:
        if (part := self._part(details)) != NO_NEED:
            return with_gpu_need(Resources(), part).extra
        pools = self.gpu_pools(details)
        # The agents count a slice as a GPU too, and their choice of devices keeps it from other jobs.
        return _gpu_resources(dict.fromkeys(("", *pools) if pools and self._has_devices else pools, count))

    def _part(self, details: Details) -> GpuNeed:
        """Return a job's part. Among equal GPUs it is a fraction, because only that counts exactly against quotas."""
        if not (details.gpu_milli and self._has_devices):
            return NO_NEED
        model = self.gpu_pools(details)[-1]
        sizes = self._gpu_sizes(details.partition, model) if details.gpu_memory_mib else ()
        part_bytes = details.gpu_memory_mib * MIB
        milli = ceil(part_bytes * WHOLE_MILLI / sizes[0]) if sizes else details.gpu_milli
        return GpuNeed(part_bytes, type=model) if len(sizes) > 1 else GpuNeed(milli=milli, type=model)

    def _find_gpu_sizes(self, partition: str, model: str) -> tuple[int, ...]:
        gpus = (gpu for host in self.hosts_in(partition) for gpu in host.devices if model in ("", gpu.type))
        return tuple({gpu.memory_bytes for gpu in gpus} - {0, UNKNOWN_GPU_BYTES})

    def _account(self, recorded: str) -> str:
        """Return the account to request. An unknown one is omitted, unless the cluster requires an association."""
        # An import has no associations with Slurm's root account.
        is_checked = self._settings.policy.require_association and recorded != "root"
        return recorded if is_checked or self._settings.get(Account, recorded) else ""

    def share(self, need: int, details: Details) -> tuple[int, Resources]:
        """Return the job's node count and its resources per node. The count is 0 if too few nodes are large enough."""
        partition = (details.partition or self._default) if self._partitions else ""
        gpus = details.gpus, details.gpu_model, details.gpu_milli, details.gpu_memory_mib
        key = partition, need, details.nodes, details.memory_mib, details.cpu_milli, *gpus
        shape = self._shares.get(key)
        if shape is None:
            shape = self._shares[key] = self._split(need, details, self._partition_capacities(partition))
        return shape

    def _split(self, need: int, details: Details, capacities: Counter[Resources]) -> tuple[int, Resources]:
        cores_max = max(1, max((capacity.cpu_milli for capacity in capacities), default=0) // 1000)
        nodes_max = 1 if details.nodes == 1 or details.gpu_milli else capacities.total()
        for nodes in range(max(1, details.nodes, ceil(need / cores_max)), nodes_max + 1):
            cores = ceil(need / nodes)
            memory_mib = max(1, ceil(details.memory_mib / nodes)) if self._has_memory_data else cores
            extra = self._gpu_request(details, ceil(details.gpus / nodes))
            share = Resources(cores * 1000, memory_mib * MIB, extra)
            if details.cpu_milli and nodes == 1:
                memory_bytes = share.memory_bytes if self._has_memory_data else details.cpu_milli * MIB // 1000
                share = Resources(details.cpu_milli, memory_bytes, extra)
            if sum(count for capacity, count in capacities.items() if fits(share, capacity)) >= nodes:
                return nodes, share
        return 0, Resources()

    def _unequal_gang(self, need: int, details: Details) -> Gang | None:
        """Return a flexible gang with one task per processor on the recorded number of nodes, if that fits."""
        if not 2 <= details.nodes <= min(need, details.gpus or need) or details.gpu_model in self._slices:
            return None
        memory_bytes = details.memory_mib * MIB // need if self._has_memory_data else MIB
        gang = Gang(
            nodes=details.nodes,
            tasks=need,
            per_task=GangAmount(cpu_milli=1000, memory_bytes=memory_bytes),
            gpus=details.gpus,
            per_gpu=GangAmount(extra=dict(_gpu_resources(dict.fromkeys(self.gpu_pools(details) or ("",), 1)))),
        )
        shape = gang.shape(_SMALLEST)
        slots = (shape.slots(host.capacity) for host in self.hosts_in(details.partition))
        return gang if choose_layout(shape.counts, [node for node in slots if node.tasks]) else None

    def hosts_in(self, partition: str) -> list[Host]:
        """Return the nodes of a partition, or of the default partition for "". An unknown partition has all nodes."""
        if partition not in self._members:
            value = self._partitions.get(partition or self._default)
            constraints = value.constraints if value is not None else ()
            self._members[partition] = [
                host
                for host in self._hosts
                if first_unmet(constraints, {"node": host.name, **dict(host.labels)}) is None
            ]
        return self._members[partition]

    def _partition_capacities(self, partition: str) -> Counter[Resources]:
        """Count the nodes of a partition by capacity."""
        capacities = self._capacities.get(partition)
        if capacities is None:
            capacities = self._capacities[partition] = Counter(host.capacity for host in self.hosts_in(partition))
        return capacities
