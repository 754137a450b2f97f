"""Move waiting jobs to the new node of a user volume that was moved, or deleted and created again."""

from collections.abc import Callable, Mapping

from scheduler.core.effects import Effects
from scheduler.home.jobs import Job
from scheduler.model.events import VolumesMoved
from scheduler.model.job import JobSpec, State
from scheduler.model.volume_jobs import pinned_node, pinned_volumes
from scheduler.placement.requirements import failover_host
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
        self._released: set[int] = set()
        """The jobs whose volume was deleted while they were not using it. They follow it even if they ran before."""
        self._moved_from: dict[str, str] = {}
        self._timers.handle(volume_moves=self._on_timer)

    def on_moved(self, fx: Effects, event: VolumesMoved) -> None:
        volume_nodes = self._job_policy.volumes
        moved_from = self._moved_from
        is_move = any(moved_from.get(key, "") != node for key, node in event.moved_from.items())
        moved_from.update(event.moved_from)
        if is_move or any(volume_nodes.get(key) != node for key, node in event.nodes.items()):
            self._release({key for key, node in event.nodes.items() if not node and volume_nodes.get(key)})
            volume_nodes.update(event.nodes)
            self._timers.set_if_unset(("volume_moves", None), fx.now + (0.0 if is_move else FOLLOW_AFTER_S))

    def _release(self, deleted: set[str]) -> None:
        if deleted:
            for job in self._jobs.values():
                if job.finished or deleted.isdisjoint(_volume_keys(job)):
                    continue
                is_running = any(task.state is State.RUNNING for task in job.unpacked.values())
                if not (is_running and self._is_host_alive(pinned_node(job.spec))):
                    self._released.add(job.id)

    def _on_timer(self, fx: Effects) -> None:
        still_moving = set()
        for job in self._jobs.values():
            if job.spec.files.volumes and not job.finished:
                spec = self._job_policy.pin_to_volumes(job.record.owner, job.spec)
                if self._should_follow(job, _pinned_nodes(job.spec), _pinned_nodes(spec)):
                    self._replace_spec(fx, job, spec)
                if len(_pinned_nodes(spec)) != 1 or not all(map(self._job_policy.volumes.get, _volume_keys(job))):
                    still_moving.add(job.id)
        self._released &= still_moving

    def _is_host_alive(self, name: str) -> bool:
        """Return whether a node is alive on its own host. A failover agent does not have the node's volumes."""
        node = self._view.get(name)
        return self._view.alive(name) and not (node is not None and failover_host(node.report))

    def _should_follow(self, job: Job, old: set[str], new: set[str]) -> bool:
        if old == new:
            return False
        if not new:  # The volume was deleted. A node that is alive can create it again.
            is_known = all(key in self._job_policy.volumes for key in _volume_keys(job))
            return is_known and not any(map(self._is_host_alive, old))
        if any(self._moved_from.get(key) in old for key in _volume_keys(job)):
            return True
        # A job must not continue on other data that nobody chose, as after a network partition.
        return not old or job.id in self._released or not _has_run(job)


def _pinned_nodes(spec: JobSpec) -> set[str]:
    """Return the nodes of a job's volumes. There are several while its volumes move one after the other."""
    return {constraint.values[0] for constraint in spec.constraints if pinned_volumes(constraint)}


def _volume_keys(job: Job) -> list[str]:
    return [f"{job.record.owner}/{name}" for name in job.spec.files.personal_volumes]


def _has_run(job: Job) -> bool:
    if job.has_finished_task:
        return True
    for task in job.unpacked.values():
        if task.tries or task.state is State.RUNNING:
            return True
        if any(attempt.result is not None and attempt.result.started_unix_s for attempt in task.previous):
            return True
    return False
