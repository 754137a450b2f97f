"""The structs of the API's responses about nodes."""

import msgspec

from node.api.schema.power_documents import NodePowerDocument
from scheduler.model.report import Withdrawal


class Amounts(msgspec.Struct, frozen=True, omit_defaults=True):
    """Amounts of resources. `extra` holds custom resources, if there are any."""

    cpu_milli: int
    memory_bytes: int
    extra: dict[str, int] = {}


class Ratios(msgspec.Struct, frozen=True):
    """A ratio for each resource, such as committed / allocatable."""

    cpu: float
    memory: float


class NodeReservationDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A current or future reservation of a node."""

    name: str
    start_unix_s: float
    end_unix_s: float


class GpuLoadDocument(msgspec.Struct, frozen=True):
    """The mean utilization, from 0 to 1, the used memory and the power of a node's GPUs. Null means unknown."""

    utilization: float | None
    used_memory_bytes: int | None
    power_watts: int | None


class NodeDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A node, as seen by the responding node.

    - `state`: alive, suspect, down, failed, left, asleep or starting.
    - `condition`: cordoned, draining, drained, unhealthy, recent error, about to sleep, about to reboot, or empty.
    - `trouble`: a description of what the node currently cannot do. If it can do nothing, `accepting` is false.
    - `closed_for`: the operator's reason for cordoning or draining the node.
    - `drain_deadline_unix_s`: the time at which a drain evicts the remaining batch tasks, or null.
    - `suspect`: the evidence, if an array recently avoided the node because its tasks failed only there.
    - `withdrawn`: the number of devices that are not allocatable until they have recovered, by resource.
    - `withdrawals`: the reasons for `withdrawn`. They can be absent if there are very many.
    - `orphans`: the number of running tasks whose home node has lost their record, by home node.
    - `headroom`: the CPU and memory that new tasks can really use. It is negative if a shortage is expected.
    - `peak`: the predicted worst-case combined usage of its tasks, or null if the node does not report it.
    - `sure`: the confidence of that prediction, from 0 to 1.
    - `learns`: the resources for which the node learns its overcommit ratio.
    - `pressure`: the fraction of the last ten seconds in which a process waited for cpu, memory or io.
    - `committed_gpus`: `gpu` and `gpu/TYPE` with parts as fractions. In `committed`, a shared GPU counts as a whole.
    - `reservations`: the current and future reservations, earliest first.
    - `stand_in`: the failover node that has taken over the jobs of this failed node.
    - `partitions`: the partitions that include the node. It is absent if there are none.
    - `power`: absent unless the host has been switched off, or has been requested to.
    """

    name: str
    number: int | None
    state: str
    capacity: Amounts
    allocatable: Amounts
    committed: Amounts
    used: Amounts
    overcommit: Ratios
    permitted: Ratios
    containers: int
    labels: dict[str, str]
    leader: bool
    address: str
    accepting: bool
    draining: bool = False
    drain_deadline_unix_s: int | None = None
    condition: str = ""
    trouble: str = ""
    suspect: str = ""
    closed_for: str = ""
    closed_by: str = ""
    closed_unix_s: int = 0
    withdrawn: dict[str, int] = {}
    withdrawals: tuple[Withdrawal, ...] = ()
    orphans: dict[str, int] = {}
    headroom: Amounts | None = None
    peak: Amounts | None = None
    sure: float = 0.0
    learns: list[str] = []
    pressure: dict[str, float] = {}
    committed_gpus: dict[str, float] = {}
    gpu_load: GpuLoadDocument | None = None
    reservations: tuple[NodeReservationDocument, ...] = ()
    stand_in: str = ""
    partitions: list[str] | msgspec.UnsetType = msgspec.UNSET
    power: NodePowerDocument | msgspec.UnsetType = msgspec.UNSET


class NodeOrderDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a node after a cordon, uncordon or drain request."""

    node: str
    accepting: bool
    draining: bool = False


class MemberDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster member in one node's gossip view. `since_s` is the time that it has spent in its current state.

    `host_id` is the random ID in its data directory. It is empty if the ID is unknown.
    """

    name: str
    state: str
    host: str = ""
    port: int = 0
    incarnation: int = 0
    boot_epoch: int = 0
    since_s: float = 0.0
    host_id: str = ""
