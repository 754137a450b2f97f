"""Relax a gang's mandatory topology rule to a preference once the gang has waited for `within_wait_s`."""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.home.jobs import Job
from scheduler.model.job import JobSpec
from scheduler.settings.shared import Component, Shared


class TopologyWaits(Component):
    """Measures the time for which a gang is continuously eligible but not placed. It restarts with the agent.

    `commit` durably replaces a job's spec.
    """

    def __init__(
        self, shared: Shared, jobs: Mapping[int, Job], commit: Callable[[Effects, Job, JobSpec], None]
    ) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._commit = commit
        self._timers.handle(topology_wait=self.on_timer)

    def changed(self, fx: Effects, job: Job) -> None:
        gang = job.spec.gang
        if gang is None or not gang.within_wait_s:
            return
        if job.placeable:
            self._timers.set_if_unset(("topology_wait", job.id), fx.now + gang.within_wait_s)
        elif job.pending_reasons or job.finished:
            self._timers.cancel(("topology_wait", job.id))

    def on_timer(self, fx: Effects, job_id: int) -> None:
        job = self._jobs.get(job_id)
        if job is None or job.finished or (job.live and not job.placeable):
            return
        if spec := relaxed_spec(job.spec):
            self._commit(fx, job, spec)


def relaxed_spec(spec: JobSpec) -> JobSpec | None:
    """Return the spec that applies after `within_wait_s`, or None if the job has no such timeout."""
    gang = spec.gang
    if gang is None or not gang.within_wait_s:
        return None
    return replace(spec, gang=replace(gang, within="", domains_max=1, within_wait_s=0.0, prefer_within=gang.within))
