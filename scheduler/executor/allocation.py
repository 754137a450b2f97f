"""The record of an allocation on this node, shared by all parts of the executing node."""

from dataclasses import dataclass

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import AllocationRecord
from scheduler.executor.allocation_rows import AllocationRows
from scheduler.model.condition import NO_CONDITION, Condition, FreezeTotals, FrozenFor, GpuIdleness
from scheduler.model.gpu_table import NO_GPUS, GpuChoice
from scheduler.model.gpu_usage import GpuTally, GpuUsage, combine
from scheduler.model.messages import Admit
from scheduler.model.task import NO_ENDPOINT, Allocation, AllocationId, Endpoint, Result


def allocation_for(id_: AllocationId, home: str, request: Admit, gpus: GpuChoice = NO_GPUS) -> Allocation:
    """Return the allocation of one task of an admission request."""
    restarts = dict(request.restarts).get(id_.index)
    checkpoint = dict(request.checkpoints).get(id_.index, "")
    return Allocation(
        id=id_,
        home=home,
        owner=request.owner,
        spec=request.spec,
        gang_nodes=request.gang_nodes,
        timeline=request.timeline,
        restarts=restarts,
        checkpoint=checkpoint,
        awaits_gang=request.awaits_gang,
        memory_peak_bytes=dict(request.memory_peaks).get(id_.index, 0),
        gang_cores=request.gang_cores,
        gang_tasks=request.gang_tasks,
        gang_gpus=request.gang_gpus,
        grant=request.grant,
        gpus=gpus.gpus,
        gpu_part_bytes=gpus.part_bytes,
        gpu_group=gpus.group,
    )


@dataclass(slots=True)
class LocalAllocation:
    """An allocation on this node.

    It is admitted, running, stopping, or finished and waiting for its home node to acknowledge the result.
    """

    allocation: Allocation
    rows: AllocationRows
    running: bool = False
    started_unix_s: float = 0.0
    endpoint: Endpoint = NO_ENDPOINT
    condition: Condition = NO_CONDITION
    unhealthy: str = ""
    frozen_for: FrozenFor | None = None
    freeze_totals: FreezeTotals | None = None
    """The number and total duration of the task's completed freezes."""
    stopping: bool = False
    is_preempted: bool = False
    has_notice: bool = False
    """Whether the task continued after its preemption (see `preemption_notices.py`)."""
    eviction_reason: str = ""
    """The reason why this node is evicting the task, if the node has run out of resources that it committed."""
    update_revision: int = 0
    """The revision of the latest limit change that the home node requested."""
    result: Result | None = None
    gpus: tuple[GpuTally, ...] = ()
    idleness: GpuIdleness | None = None

    @classmethod
    def restored(cls, record: AllocationRecord, rows: AllocationRows) -> LocalAllocation:
        return cls(
            record.allocation,
            rows,
            unhealthy=record.unhealthy,
            frozen_for=record.frozen_for,
            freeze_totals=record.stood,
            eviction_reason=record.sent_away,
            result=record.result,
            gpus=record.gpus,
        )

    @property
    def chosen_gpus(self) -> GpuChoice:
        return GpuChoice(self.allocation.gpus, self.allocation.gpu_part_bytes, self.allocation.gpu_group)

    @property
    def live(self) -> bool:
        """Whether the allocation has neither finished nor begun to stop."""
        return self.result is None and not self.stopping

    @property
    def is_frozen(self) -> bool:
        return self.frozen_for is not None or self.condition.frozen

    def gpu_usage(self, run_s: float | None = None) -> GpuUsage | None:
        """Return the usage of the task's GPUs in its whole run, or else so far."""
        if not self.gpus:
            return GpuUsage(len(self.allocation.gpus)) if self.allocation.gpus else None
        return combine(gpu.usage(gpu.metered_s if run_s is None else run_s) for gpu in self.gpus)

    def with_observations(self, result: Result) -> Result:
        """Return a container's result with what only the node has recorded about it."""
        if self.unhealthy or self.stopping or self.freeze_totals:
            result = replace(result, unhealthy=self.unhealthy, stopped=self.stopping, stood=self.freeze_totals)
        gpu_usage = self.gpu_usage(result.run_s)
        return replace(result, gpu=gpu_usage) if gpu_usage else result

    def write(self, fx: Effects) -> None:
        """Persist the state that a restarted agent needs for this allocation."""
        record = AllocationRecord(
            self.allocation,
            self.result,
            self.unhealthy,
            self.frozen_for,
            self.freeze_totals,
            self.eviction_reason,
            gpus=self.gpus,
        )
        self.rows.put(fx, record)


def matches_request(allocation: Allocation, home: str, request: Admit) -> bool:
    """Return whether an allocation belongs to the job in a home node's request.

    The job ID is not enough, because two ledgers may have issued the same ID. Limits are not compared, because they may
    have been updated.
    """
    if allocation.home != home or allocation.owner != request.owner:
        return False
    spec = allocation.spec
    requested = request.spec
    if (spec.name, spec.argv, spec.image_digest) != (requested.name, requested.argv, requested.image_digest):
        return False
    timeline_unknown = not allocation.timeline or not request.timeline
    return timeline_unknown or allocation.timeline == request.timeline
