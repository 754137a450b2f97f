"""Admission control: decide whether a task attempt may start on this node.

The node is the final authority on its resources. Whatever other nodes assume, admission never commits more than the
permitted amount in any dimension.

Admission also fences attempts. An attempt starts only if it is newer than every attempt of the same task that was
refused or has finished here. Starting and stopping allocations is the executor's job.
"""

from collections import OrderedDict
from collections.abc import Callable

import msgspec

from scheduler.core.effects import Effects
from scheduler.executor.gang_reservations import GangReservations
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.allocated import has_all_gpus
from scheduler.model.gpu_table import GpuChoice
from scheduler.model.gpus import part_of
from scheduler.model.job import JobKind
from scheduler.model.job_warning import WarningCode
from scheduler.model.messages import ANSWERED_BEFORE, NODE_RESTARTED, OLDER_LEADER, Admit, Refused, Tasks
from scheduler.model.reasons import for_job
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId
from scheduler.model.task_range import occupancy_s
from scheduler.placement import addresses
from scheduler.placement.affinity import RUNNING_TAGS, affinity_constraints
from scheduler.placement.fit import first_unmet, has_headroom, shortage
from scheduler.placement.requirements import describe_unmet, requirements
from scheduler.placement.site_room import LOAD_MAX, expected_load
from scheduler.settings.gpu_sharing import with_gpu_request
from scheduler.settings.imposed_constraints import named_exclusions

FENCE_ENTRIES_MAX = 100_000
"""Number of finished or refused tasks that a node remembers, so that late duplicate requests start nothing."""


class Refusal(msgspec.Struct, frozen=True):
    """The reason why an attempt may not start. `Refused` describes the fields."""

    cause: str
    need: int = 0
    free: int = 0
    code: str = ""

    def message(self, job: int, tasks: Tasks) -> Refused:
        return Refused(job, tasks, cause=self.cause, need=self.need, free=self.free, code=self.code)


class Admission(NodePart):
    """Admission control for one node. Its state is not persisted."""

    def __init__(self, node: NodeShared, gang_reservations: GangReservations) -> None:
        super().__init__(node)
        self._gang_reservations = gang_reservations
        self._fence: OrderedDict[tuple[int, int], int] = OrderedDict()
        self.is_second_writer: Callable[[Admit], bool] = lambda _request: False
        """Returns whether a service instance must wait for another instance that writes to the same files."""
        self.precedes_revocation: Callable[[str, Admit], bool] = lambda _home, _request: False

    def decide(self, fx: Effects, home: str, request: Admit, id_: AllocationId) -> Refusal | None:
        """Return the reason to refuse an attempt, or None if it may start.

        Any gang reservation of this attempt or of an older one is released.
        """
        if self._gang_reservations.release(home, id_):
            return None
        self._gang_reservations.drop_older(home, id_)
        if id_.attempt <= self._fence.get((id_.job, id_.index), 0):
            return Refusal(ANSWERED_BEFORE)
        return self.refusal_for(fx, home, request) or self._peak_refusal(request, id_)

    def with_permitted_sharing(self, request: Admit) -> Admit:
        """Return a request whose part shares its GPU only as this node's settings allow. The home's can be outdated."""
        part = part_of(request.spec.request)
        if part is None or part.group == request.owner:
            return request
        return msgspec.structs.replace(request, spec=with_gpu_request(self._settings, request.owner, request.spec))

    def choose_gpus(self, request: Admit) -> GpuChoice | None:
        """Return the GPUs for one task of the request, or None if they are not free."""
        return self._capacity.gpus.choose(request.spec.request, takes_all=has_all_gpus(request.spec))

    def _peak_refusal(self, request: Admit, id_: AllocationId) -> Refusal | None:
        """Return a refusal if other batch tasks have taken the headroom of an evicted one since its placement."""
        if not request.memory_peaks or request.spec.kind is not JobKind.BATCH or request.spec.gang is not None:
            return None
        peak_bytes = dict(request.memory_peaks).get(id_.index, 0)
        if peak_bytes > max(0, self._capacity.headroom.memory_bytes) and self._capacity.releases():
            return Refusal("the node has too little memory headroom for the evicted task")
        return None

    def raise_fence(self, id_: AllocationId) -> None:
        """Prevent this attempt and all older attempts of its task from starting on this node in the future.

        Only the `FENCE_ENTRIES_MAX` most recently barred tasks are remembered.
        """
        key = (id_.job, id_.index)
        self._fence[key] = max(id_.attempt, self._fence.get(key, 0))
        self._fence.move_to_end(key)
        while len(self._fence) > FENCE_ENTRIES_MAX:
            self._fence.popitem(last=False)

    def refusal_for(self, fx: Effects, home: str, request: Admit) -> Refusal | None:
        """Return the reason why one more task of the job cannot start here, or None if it can."""
        if request.boot_epoch != self._boot_epoch:
            return Refusal(NODE_RESTARTED, request.boot_epoch, self._boot_epoch)
        if request.epoch and request.epoch < self._reporter.epoch:
            return Refusal(OLDER_LEADER, request.epoch, self._reporter.epoch)
        if self.precedes_revocation(home, request):
            return Refusal("the request was delayed, and its tasks may have been replaced")
        if self._reporter.measured is None:
            return Refusal("the node is starting")
        if not self._reporter.accepting:
            return Refusal("the node is not accepting new tasks")
        if self._reporter.disabled_reason:
            return Refusal(self._reporter.disabled_reason)
        affinity = affinity_constraints(request.spec, request.job)
        constraints = (*requirements(request.spec), *affinity)
        labels = self._labels(running_tags=bool(affinity))
        constraint = first_unmet(constraints, labels)
        if constraint is not None:
            cause = describe_unmet(constraint, labels)
            return Refusal(named_exclusions(request.spec).get(cause, cause))
        reservation_refusal = self._job_policy.reservations.refusal(request.spec, self._me, fx.now)
        if reservation_refusal is not None:
            return Refusal(reservation_refusal, code=WarningCode.RESERVED)
        if self.is_second_writer(request):
            return Refusal("another instance of the service is still using its volume")
        if volume := self._root_volume_in_use(request):
            return Refusal(f"another task is using the volume {volume} as its root file system")
        return self._capacity_refusal(fx, home, request)

    def _capacity_refusal(self, fx: Effects, home: str, request: Admit) -> Refusal | None:
        if not self._reporter.running_tags.addresses.admits(request.job, request.spec):
            return Refusal(addresses.EXHAUSTED)
        free = self._capacity.free
        deficit = shortage(request.spec.request, free)
        if deficit is not None:
            return Refusal(deficit.dimension, deficit.need, deficit.free)
        if request.expects_headroom and not self._has_headroom(request):
            return Refusal("the node's load has risen since its last report")
        return self._blocked_by_hold(fx, home, request, free)

    def _has_headroom(self, request: Admit) -> bool:
        site = request.spec.site
        if site is not None and expected_load(self._reporter.report(), site.expected_bytes) > LOAD_MAX:
            return False
        return has_headroom(request.spec.request, self._capacity.headroom)

    def _root_volume_in_use(self, request: Admit) -> str:
        """Return the job's root volume if another task has the same one. Two overlay mounts would corrupt it."""
        name = request.spec.files.root_volume
        if not name:
            return ""
        for local in self._allocations.values():
            allocation = local.allocation
            if local.live and allocation.owner == request.owner and allocation.spec.files.root_volume == name:
                return name
        return ""

    def _labels(self, running_tags: bool) -> dict[str, str]:
        measured = self._reporter.measured
        labels = {"node": self._me, **dict(measured.labels if measured else ())}
        if running_tags:
            labels[RUNNING_TAGS] = self._reporter.running_tags.as_label()
        return labels

    def _blocked_by_hold(self, fx: Effects, home: str, request: Admit, free: Resources) -> Refusal | None:
        """Return a refusal if the task would use capacity that the queue leader reserved for a higher-ranked job."""
        hold = self._holds.blocking_hold(
            now=fx.now,
            requester=home,
            job=request.job,
            rank=request.rank,
            leader_position=(request.epoch, request.directive_id),
            estimate_s=occupancy_s(request.spec, self._config),
            need=request.spec.request,
            free=free,
        )
        if hold is None:
            return None
        return Refusal(f"held {for_job(hold.job)}")
