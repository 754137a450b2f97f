"""Move waiting jobs to the new node of a user volume that was deleted and created again."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from scheduler.core.effects import Effects
from scheduler.home.jobs import Job
from scheduler.model.events import VolumesMoved
from scheduler.model.job import JobSpec, State
from scheduler.model.volume_jobs import pinned_node
from scheduler.settings.shared import Component, Shared

FOLLOW_AFTER_S = 5.0
"""The delay that lets an import reach the new node first. That node refuses other tasks until the import is done."""


class VolumeMoves(Component):
    """Updates the volume pins of one home's jobs. `replace_spec` changes a job's spec for its future attempts."""

    def __init__(
        self, shared: Shared, jobs: Mapping[int, Job], replace_spec: Callable[[Effects, Job, JobSpec], None]
    ) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._replace_spec = replace_spec
        self._timers.handle(volume_moves=self._on_timer)

    def on_moved(self, fx: Effects, event: VolumesMoved) -> None:
        known = self._job_policy.volumes
        if any(known.get(key) != node for key, node in event.nodes.items()):
            known.update(event.nodes)
            self._timers.set_if_unset(("volume_moves", None), fx.now + FOLLOW_AFTER_S)

    def _on_timer(self, fx: Effects) -> None:
        for job in self._jobs.values():
            if job.spec.files.volumes and not job.finished:
                spec = self._job_policy.pin_to_volumes(job.record.owner, job.spec)
                if self._should_follow(job, pinned_node(job.spec), pinned_node(spec)):
                    self._replace_spec(fx, job, spec)

    def _should_follow(self, job: Job, old: str, new: str) -> bool:
        if old == new:
            return False
        if not new:  # The volume was deleted. A node that is alive can create it again.
            keys = (f"{job.record.owner}/{name}" for name in job.spec.files.personal_volumes)
            return not self._view.alive(old) and all(key in self._job_policy.volumes for key in keys)
        return not old or not _has_run(job)  # A job must not continue on other data, as after a network partition.


def _has_run(job: Job) -> bool:
    return job.has_finished_task or any(
        task.tries
        or task.state is State.RUNNING
        or any(each.result is not None and each.result.started_unix_s for each in task.previous)
        for task in job.unpacked.values()
    )
