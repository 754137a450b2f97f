"""Find the reasons that need a scan of the nodes for the rows of a job list."""

from typing import NamedTuple
from weakref import WeakValueDictionary

from msgspec.structs import replace

from scheduler.home.explain import diagnose_job, main_unschedulable_reason, unschedulable_reasons
from scheduler.home.jobs import Job
from scheduler.home.partition_reasons import in_all_partitions
from scheduler.home.unfit_nodes import exclude_unfit_nodes
from scheduler.model.resources import WHOLE_NODE
from scheduler.model.settings import Reservation
from scheduler.placement.diagnosis import NO_RESERVED_NODES, Diagnosis, DiagnosisCache
from scheduler.placement.requirements import requirements
from scheduler.queries.views import JobSummary
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.reservations import RESERVED_AS

DIAGNOSED_SHAPES_MAX = 32
"""The number of different requests that one batch of a job list checks against all nodes."""


class Shape:
    """The identity that jobs with equal requirements share. It is much faster to look up than the requirements."""

    __slots__ = ("__weakref__",)


Shapes = WeakValueDictionary[object, Shape]


class NodeReasons(NamedTuple):
    """The reasons why a job could not start on idle nodes."""

    unschedulable: str = ""
    reservations: tuple[str, ...] = ()
    """The names of other users' reservations, if nothing else blocks the job."""

    def add_to(self, summary: JobSummary) -> JobSummary:
        if self.unschedulable:
            summary = replace(summary, waits_for="resources", unschedulable=self.unschedulable)
        if self.reservations:
            reason = f"its nodes are {RESERVED_AS} {', '.join(self.reservations)}"
            summary = replace(summary, waits_for="reservation", why=reason, why_code="")
        return summary


NO_NODE_REASONS = NodeReasons()


class ListedReasons:
    """The reasons for one list. One scan serves all jobs of a shape."""

    def __init__(self, policy: JobPolicy, diagnoses: DiagnosisCache, shapes: Shapes) -> None:
        self._policy = policy
        self._diagnoses = diagnoses
        self._shapes = shapes
        self._has_reservations = any(policy.settings.of_kind(Reservation))
        self._unschedulable: dict[Shape, NodeReasons] = {}
        self._lacking: dict[Shape, str] = {}
        self._is_blocked: dict[object, bool] = {}
        self.scans = 0

    def begin_batch(self) -> None:
        self.scans = 0

    def shape_of(self, job: Job) -> Shape:
        spec = job.spec
        job_id = job.id if spec.placement.depends_on_siblings else 0  # Such a job shares its shape with no other.
        choice = (spec.queueing.partitions, job.record.owner, spec.time_limit_s) if spec.queueing.partitions else ()
        key = (
            spec.request,
            requirements(spec),
            spec.gang,
            job.exclusive_demand,
            job_id,
            exclude_unfit_nodes(job),
            choice,
            tuple(job.of_size(size).spec.request for size in job.waiting_sizes),
        )
        return self._shapes.setdefault(key, Shape())

    def find(self, shape: Shape, job: Job) -> NodeReasons:
        """Return the reasons for a job of this shape."""
        reasons = self._unschedulable.get(shape) or self._scan(shape, job)
        names = self._blocking_reservations(shape, job) if self._has_reservations else ()
        if names:
            return NodeReasons(reasons.unschedulable, names)
        return reasons

    def lacking(self, shape: Shape, job: Job) -> str:
        """Return what the nodes lack for a job of this shape, or "" if that is not known.

        The result is `matching nodes`, `available nodes`, or resources such as `cpu and memory`. A job that waits in
        several partitions is checked in its first one.
        """
        if shape not in self._lacking:
            diagnosis = diagnose_job(job, self._diagnoses, NO_RESERVED_NODES)
            self._lacking[shape] = _lacking(diagnosis, job.spec.gang.nodes if job.spec.gang is not None else 1)
        return self._lacking[shape]

    def _scan(self, shape: Shape, job: Job) -> NodeReasons:
        if self.scans >= DIAGNOSED_SHAPES_MAX or exclude_unfit_nodes(job):
            return NO_NODE_REASONS
        self.scans += 1
        options = in_all_partitions(self._policy, job)
        reasons = [main_unschedulable_reason(option, self._diagnoses) for option in options]
        self._unschedulable[shape] = NodeReasons(reasons[0] if all(reasons) else "")
        return self._unschedulable[shape]

    def _blocking_reservations(self, shape: Shape, job: Job) -> tuple[str, ...]:
        now = self._policy.wall.now
        names = self._policy.reservations.conflicting(job.spec, now)
        if not names:
            return ()
        key = (names, shape)
        if key not in self._is_blocked:
            reserved = self._policy.reservations.reserved_nodes(job.spec, now)
            options = in_all_partitions(self._policy, job)
            is_unschedulable = all(unschedulable_reasons(option, self._diagnoses, reserved) for option in options)
            self._is_blocked[key] = is_unschedulable and not unschedulable_reasons(job, self._diagnoses)
        return names if self._is_blocked[key] else ()


def _lacking(diagnosis: Diagnosis, nodes_needed: int) -> str:
    if diagnosis.fitting >= nodes_needed:
        return ""
    # Finished tasks help only on the nodes that are large enough. Without enough of those, only the size matters.
    can_wait = diagnosis.able >= nodes_needed
    exhausted = diagnosis.exhausted()
    nodes = {short.dimension: short.nodes - short.never if can_wait else short.never for short in exhausted}
    if most := max(nodes.values(), default=0):
        names = ("idle nodes" if name == WHOLE_NODE else name for name in nodes if nodes[name] == most)
        return " and ".join(sorted(names))
    if diagnosis.short_headrooms:
        return "memory"
    return "available nodes" if diagnosis.disabled() else "matching nodes"
