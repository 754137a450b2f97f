"""The node report, which describes a node's capacity, its free resources and its expected releases."""

from typing import Annotated

import msgspec

from scheduler.model.gpu_usage import GpuLoad
from scheduler.model.resources import Resources

LEDGER_UNREACHABLE = "its ledger is unreachable"
"""The fault of a node that cannot write to etcd. Other nodes compare this text."""
RANGES = "ranges"
"""The label of nodes that support task ranges. See `task_range.py` for its values."""


class ExpectedRelease(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Resources that are estimated to become free at `at_ms` on the node's clock."""

    at_ms: int
    amount: Resources


GangKey = tuple[int, int]
"""The job and the array index of a gang."""


class PreemptibleCapacity(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The resources that would be free on a node if all tasks of this tier and below were preempted."""

    tier: int
    free: Resources
    qos: tuple[str, ...] = ()
    """If set, only the tasks with one of these QOS are counted."""
    ends: tuple[ExpectedRelease, ...] | None = None
    """The additions to `free` as other tasks finish or become preemptible."""
    gangs: tuple[tuple[GangKey, Resources], ...] = ()
    """The parts of `free` that gangs hold, in preemption order. A preempted gang also leaves its other nodes."""


class Outlook(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A node's forecast of the combined peak demand of its tasks.

    `learns_cpu` and `learns_memory` are true if the node derives its overcommit ratio from this forecast instead of
    using a fixed ratio.
    """

    peak: Resources
    confidence_permille: int = 0
    """The confidence in `peak`, in thousandths."""
    learns_cpu: bool = False
    learns_memory: bool = False
    pressure: tuple[int, ...] = ()
    """The percentage of the last ten seconds in which some process was stalled on CPU, memory and disk.

    Empty if the kernel does not report it.
    """


class SiteLoad(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The demand of a node's sites that its commitments and its headroom do not show."""

    growth_bytes: int = 0
    """The further memory that the awake sites are expected to need."""
    frozen_bytes: int = 0
    """The memory that frozen sites occupy, and that the node can reclaim."""
    dormant_bytes: int = 0
    """The memory that the frozen sites are expected to need if they wake."""
    lacks_addresses: bool = False
    """Whether the node would stop a frozen site to get an address for another container."""


NO_SITES = SiteLoad()
TagsText = Annotated[str, msgspec.Meta(max_length=512)]
FAULT_CHARS_MAX = 160
REASON_CHARS_MAX = 100
NO_REASON = ("", "", 0)
"""The `closed_for` value of a node that is not cordoned. Only this exact object is omitted from gossip."""
FaultText = Annotated[str, msgspec.Meta(max_length=FAULT_CHARS_MAX)]


class Withdrawal(msgspec.Struct, frozen=True, gc=False):
    """The devices of a node that are withdrawn for the same reason. `is_cordoned` is whether an operator chose that."""

    resource: str
    reason: str
    is_cordoned: bool
    indexes: tuple[int, ...]


class Report(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The state that a node publishes about itself.

    A higher (`boot_epoch`, `sequence`) supersedes a lower one, regardless of how the report arrived. Ratios are in
    thousandths of the allocatable amount, so 1500 permits committing 1.5 times that amount.
    """

    node: str
    number: int
    boot_epoch: int
    sequence: int
    capacity: Resources
    allocatable: Resources
    committed: Resources = Resources()
    used: Resources = Resources()
    cpu_ratio_permille: int = 1000
    memory_ratio_permille: int = 1000
    containers: int = 0
    accepting: bool = True
    labels: tuple[tuple[str, str], ...] = ()
    ends: tuple[ExpectedRelease, ...] = ()
    """The times at which committed resources become free, in order.

    Tasks that never finish on their own are omitted.
    """
    clock_ms: int = 0
    """The node's clock when the report was sent or resent."""
    draining: bool = False
    runs: TagsText = ""
    """The tags of the running tasks, as many as fit (see placement/affinity.py)."""
    tiers: tuple[PreemptibleCapacity, ...] = ()
    """The preemptible capacity by tier, lowest first. Empty if no task can be preempted."""
    trouble: FaultText = ""
    """A human-readable description of a current fault. If the fault prevents all work, `accepting` is false too."""
    unix_s: int = 0
    """The node's wall-clock time when the report was made, or 0 if it is not reported."""
    clock_off_s: int = 0
    """The node's clock skew relative to most other nodes, if they reject its calls because of it.

    Such a node cannot be the queue leader.
    """
    orphans: tuple[tuple[str, int], ...] = ()
    """The number of orphaned tasks on the node, by home. A task is orphaned if its home lost the job's record."""
    outlook: Outlook | None = None
    """The node's demand forecast, or None if it is not reported."""
    closed_for: tuple[str, str, int] = NO_REASON
    """The reason, the operator and the time of a cordon."""
    failing: tuple[int, int] | None = None
    """If an array recently avoided the node, its consecutive failures here and its successes in total."""
    spare: tuple[int, int] | None = None
    """The millicores and bytes of `headroom`."""
    gpu_reserve: Resources | None = None
    """The CPU and memory that jobs without GPUs should leave for each free GPU."""
    runs_digest: int | None = None
    """The checksum of all tags, if `runs` omits some."""
    all_runs: str = ""
    """All tags, if `runs` omits some. Only direct messages have space for them, and gossip has not."""
    sites: SiteLoad | None = None
    gpu_load: GpuLoad | None = None
    withdrawn: tuple[tuple[str, int], ...] = ()
    """The devices that are not allocatable until they have recovered, as in `Resources.extra`."""
    withdrawals: tuple[Withdrawal, ...] = ()
    """The reasons for `withdrawn`, if the report has space for them."""
    drain_unix_s: int | None = None
    """The deadline of the node's drain, if it has one."""

    @property
    def lacks_tags(self) -> bool:
        """Whether the node runs tasks whose tags are not in this report."""
        return self.runs_digest is not None and not self.all_runs

    @property
    def headroom(self) -> Resources:
        """The CPU and memory that new tasks can really use (see executor/headroom.py). It can be negative.

        If the node reports no estimate, all its tasks count with at least their requests.
        """
        if self.spare is not None:
            return Resources(*self.spare)
        uncommitted_bytes = self.allocatable.memory_bytes - self.committed.memory_bytes
        unused_bytes = self.capacity.memory_bytes - self.used.memory_bytes
        return Resources(self.allocatable.cpu_milli - self.committed.cpu_milli, min(uncommitted_bytes, unused_bytes))

    @property
    def learns_memory(self) -> bool:
        """Whether the node currently derives its memory ratio from measurements."""
        return self.outlook is not None and self.outlook.learns_memory

    @property
    def is_unfit(self) -> bool:
        """Whether the node refuses new tasks because of a fault."""
        return not self.accepting and bool(self.trouble) and not self.draining

    @property
    def permitted(self) -> Resources:
        """The maximum that can be committed: allocatable times the overcommit ratio.

        Extra resources are never overcommitted.
        """
        return Resources(
            self.allocatable.cpu_milli * self.cpu_ratio_permille // 1000,
            self.allocatable.memory_bytes * self.memory_ratio_permille // 1000,
            self.allocatable.extra,
        )

    @property
    def largest(self) -> Resources:
        """The largest request that the node could admit if it were empty.

        A learned overcommit ratio is ignored, because it depends on the tasks that are running. Withdrawn devices are
        included, so that jobs wait for them.
        """
        permitted = self.permitted
        if self.withdrawn:
            permitted += Resources(extra=self.withdrawn)
        if self.outlook is None or not (self.outlook.learns_cpu or self.outlook.learns_memory):
            return permitted
        allocatable = self.allocatable
        cpu_milli = allocatable.cpu_milli if self.outlook.learns_cpu else permitted.cpu_milli
        memory_bytes = allocatable.memory_bytes if self.outlook.learns_memory else permitted.memory_bytes
        return Resources(cpu_milli, memory_bytes, permitted.extra)

    @property
    def free(self) -> Resources:
        return self.permitted - self.committed
