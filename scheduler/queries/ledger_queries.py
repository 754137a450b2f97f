"""Read-only queries of a home node's job records: admission checks, the archive, artifacts and dependencies."""

from collections.abc import Iterable
from functools import partial

from scheduler.components import Components
from scheduler.home.archived import FinishedJob
from scheduler.home.artifacts import archives_of_input, artifacts_of, with_ancestors
from scheduler.home.jobs import Job
from scheduler.home.runs import runs_of
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.messages import Draws


class LedgerQueries:
    """A part of `Queries`. The caller must not change a returned job."""

    def __init__(self, parts: Components) -> None:
        self._home = home = parts.home
        self.check_submission = home.intake.check
        self.check_submissions = home.intake.check_all
        self.submitted_job = home.intake.idempotency_keys.job_id
        self.find_job = home.jobs.find
        self.runs_of = partial(runs_of, home.jobs)
        self.workflow_jobs = home.jobs.of_workflow
        self.artifacts_of = partial(artifacts_of, home.jobs)
        self.with_ancestors = partial(with_ancestors, home.jobs)
        self.archives_of_input = partial(archives_of_input, home.jobs)
        self.jobs_to_archive = home.jobs_to_archive
        self.watched_archived_jobs = home.eligibility.job_watches.deferred_ids
        self.unanswered_watches = home.eligibility.job_watches.unanswered
        self.watched_job_status = home.eligibility.job_watches.status

    def jobs_of(self, owner: str) -> list[Job]:
        return list(self._home.jobs.by_owner.get(owner, {}).values())

    def task_locations(self, owner: str, job_id: int) -> dict[str, list[int]]:
        """Return the indices of the tasks that may be running, by node. Another owner's job has none."""
        job = self._home.jobs.by_owner.get(owner, {}).get(job_id)
        if job is None:
            return {}
        locations: dict[str, list[int]] = {}
        for index in (*job.live, *(job.stopping or ())):
            locations.setdefault(job.tasks[index].node, []).append(index)
        for bound in job.ranges.values():
            locations.setdefault(bound.node, []).extend(bound.left)
        return locations

    def finished_jobs(self) -> list[FinishedJob]:
        return [self._home.with_usage(job) for job in self._home.jobs.values() if job.finished]

    def jobs_to_recall(self, ids: Iterable[int]) -> tuple[list[int], int]:
        """Return the IDs that `find_job` needs from the archive, and the generation for `JobsRecalled`."""
        table = self._home.jobs
        return table.jobs_to_recall(ids), table.generation

    def update_growth(self, job_id: int, spec: JobSpec) -> Draws:
        """Return what a new spec would add to the limits on unfinished jobs. Raises UnknownJob."""
        return self._home.quotas.move_growth(self._home.job(job_id), spec)

    def resize_growth(self, job_id: int, spec: JobSpec) -> Draws:
        """Return what a new spec would add to the limits on running tasks. Raises UnknownJob."""
        return self._home.quotas.running_growth(self._home.job(job_id), spec)

    def has_jobs(self) -> bool:
        return bool(self._home.jobs)

    def has_unfinished_jobs(self) -> bool:
        return self._home.has_unfinished_jobs

    def has_unfinished_batch_jobs(self) -> bool:
        jobs = self._home.jobs.values() if self._home.has_unfinished_jobs else ()
        return any(not job.finished and job.record.spec.kind is JobKind.BATCH for job in jobs)

    def awaits_results(self) -> bool:
        """Return whether this home has unfinished jobs, or cancelled tasks that have not exited."""
        if self._home.attempts.are_stopping():
            return True
        return any(job.stopping or not job.finished for job in self._home.jobs.values())
