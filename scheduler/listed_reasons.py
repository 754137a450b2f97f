"""Add the reasons that need a scan of the nodes to the rows of a job list."""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.home.explain import main_unschedulable_reason, unschedulable_reasons
from scheduler.home.jobs import Job
from scheduler.home.unfit_nodes import exclude_unfit_nodes
from scheduler.placement.diagnosis import DiagnosisCache
from scheduler.placement.requirements import requirements
from scheduler.settings.job_policy import RESERVED_AS, JobPolicy
from scheduler.views import (
    JobSummary,
)

DIAGNOSED_SHAPES_MAX = 32
"""The number of different requests that one batch of a job list checks against all nodes."""


class ListedReasons:
    """The reasons for one batch of a list. One scan serves all jobs with equal requirements."""

    def __init__(self, policy: JobPolicy, diagnoses: DiagnosisCache) -> None:
        self._policy = policy
        self._diagnoses = diagnoses
        self._unschedulable: dict[object, str] = {}
        self._is_blocked: dict[object, bool] = {}

    def add_to(self, summary: JobSummary, job: Job) -> JobSummary:
        if summary.waits_for not in ("resources", "priority"):
            return summary
        if reason := self._unschedulable_reason(job):
            summary = replace(summary, waits_for="resources", unschedulable=reason)
        if names := self._blocking_reservations(job):
            why = f"its nodes are {RESERVED_AS} {', '.join(names)}"
            summary = replace(summary, waits_for="reservation", why=why, why_code="")
        return summary

    def _unschedulable_reason(self, job: Job) -> str:
        if exclude_unfit_nodes(job):
            return ""
        spec = job.spec
        shape = (spec.request, requirements(spec), spec.gang, spec.placement.depends_on_siblings and job.id)
        if shape not in self._unschedulable and len(self._unschedulable) < DIAGNOSED_SHAPES_MAX:
            self._unschedulable[shape] = main_unschedulable_reason(job, self._diagnoses)
        return self._unschedulable.get(shape, "")

    def _blocking_reservations(self, job: Job) -> tuple[str, ...]:
        """Return the names of other users' reservations, if nothing else blocks the job."""
        spec = job.spec
        now = self._policy.wall.now
        names = self._policy.conflicting_reservations(spec, now)
        if not names:
            return ()
        key = (names, spec.request, requirements(spec), spec.gang)
        if key not in self._is_blocked:
            reserved = self._policy.reserved_nodes(spec, now)
            is_unschedulable = bool(unschedulable_reasons(job, self._diagnoses, reserved))
            self._is_blocked[key] = is_unschedulable and not unschedulable_reasons(job, self._diagnoses)
        return names if self._is_blocked[key] else ()
