"""Exchange the status of jobs between homes, for dependencies.

The watching home repeats its request for as long as the status can change. The other home may therefore forget the
watch, after a restart or a lost message, without harm. It also pushes changes, so that a dependent job does not have to
wait for the next poll.

Only a job's owner may see its status, so watches are keyed by (job, element, owner). `dependencies.py` evaluates the
status.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice

from scheduler.core.effects import Effects
from scheduler.home.dependencies import JobProgress, has_exited
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.reruns import progress_with_reruns, successes
from scheduler.home.runs import runs_of
from scheduler.model.actions import RecallJobs
from scheduler.model.job_id import home_number
from scheduler.model.messages import BATCH_MAX, WatchedJobStatus, WatchJob
from scheduler.model.ranges import Ranges, index_ranges
from scheduler.settings.shared import Component, Shared

STATUS_DELAY_S = 0.02
STATUS_DELAY_PER_TASK_S = 1e-5
NOTHING_YET = -1
Target = tuple[int, int | None]
"""A job's ID, and the index of one of its array elements or None for the whole job."""
WatchKey = tuple[int, int | None, str]
"""A watched target, and the owner of the jobs that depend on it."""


@dataclass(slots=True)
class _WatchedJob:
    """The watchers of a local job, and the status that they last received."""

    homes: dict[int | None, dict[tuple[str, Target], bool]] = field(default_factory=dict)
    """For each watched task, or None for the whole job, maps (home, target) to whether it needs per-task status.

    The target's ID can be an array element's.
    """
    sent: tuple[bool, int, int] = (False, 0, 0)
    announced_rerun: int = 0
    """The ID of the latest rerun whose submission was reported."""


class JobWatches(Component):
    """Implements both sides of the watch protocol. This class only reads `jobs`."""

    def __init__(self, shared: Shared, jobs: JobTable, may_run: Callable[[int, float], bool]) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._watched: dict[int, _WatchedJob] = {}
        self._dependents: dict[WatchKey, dict[int, None]] = {}
        self._task_dependents: dict[WatchKey, dict[int, None]] = {}
        """The dependents that need the status of each task."""
        self._announced: dict[WatchKey, tuple[bool, ...]] = {}
        """The facts that all dependents have evaluated. A status that repeats them causes no work for each."""
        self._progress: dict[WatchKey, JobProgress] = {}
        self._open: dict[WatchKey, int] = {}
        """The watches that are polled, each with the last task index of the pages received so far."""
        self._failed: dict[WatchKey, None] = {}
        """The watched jobs that did not succeed. They are polled too, because their owners can rerun them."""
        self._deferred: dict[tuple[str, WatchJob], set[int]] = {}
        """The requests that wait for a search of the archive, with their senders and the job IDs that they need."""
        self._may_run = may_run
        """Returns whether an unknown job may be running anyway, because it belongs to a lost ledger."""
        self._timers.handle(job_watches=self.on_watches_timer, watched_job=self.on_watched_job_timer)
        self._timers.handle(watchers_expiry=self._on_watchers_expired)

    # --- The watching side

    def progress(self, target: Target, owner: str) -> JobProgress | None:
        """Return the known status of a job that one of this owner's local jobs depends on."""
        return self._progress.get((*target, owner))

    def peek(self, target: Target, owner: str, now: float) -> JobProgress | None:
        """Return the status of a local or already watched job, without starting to watch it."""
        resolved = self._resolve_for_owner(*target, owner)
        if resolved is None:
            return self.progress(target, owner)
        return progress_with_reruns(self._jobs, *resolved, now)

    def is_final(self, job_id: int, owner: str) -> bool:
        """Return whether the status of a watched job is complete and can no longer change."""
        return (job_id, None, owner) in self._progress and (job_id, None, owner) not in self._open

    def watch(self, fx: Effects, target: Target, dependent: int, *, task_by_task: bool) -> None:
        """Start tracking the status of `target`, because the local job `dependent` depends on it.

        `task_by_task` also requests which of its tasks have succeeded, which an `aftercorr` dependency needs.
        """
        key = *target, self._jobs[dependent].record.owner
        self._dependents.setdefault(key, {})[dependent] = None
        if task_by_task:
            self._task_dependents.setdefault(key, {})[dependent] = None
        self._open[key] = NOTHING_YET
        job_id, _ = target
        if self._view.home_of(job_id) == self._me and not self._jobs.jobs_to_recall([job_id]):
            resolved = self._resolve_for_owner(*key)
            if resolved is None:
                self._progress[key] = JobProgress(known=False)
            else:
                self._progress[key] = progress_with_reruns(self._jobs, *resolved, fx.now)
        elif key in self._failed:  # A rerun may have started since the last poll.
            self._progress.pop(key, None)
        if self._announced.get(key) != self._facts(key):
            self._announced.pop(key, None)
        self._poll(fx, [key])
        self._timers.set_if_unset(("job_watches", None), fx.now + self._config.follow_interval_s)

    def unwatch(self, target: Target, owner: str, dependent: int) -> None:
        """Stop watching `target` on behalf of `dependent`."""
        key = *target, owner
        dependents = self._dependents.get(key, {})
        dependents.pop(dependent, None)
        self._task_dependents.get(key, {}).pop(dependent, None)
        if not dependents:
            self._task_dependents.pop(key, None)
            self._announced.pop(key, None)
            self._dependents.pop(key, None)
            self._progress.pop(key, None)
            self._open.pop(key, None)
            self._failed.pop(key, None)

    def on_watched_job_status(self, fx: Effects, sender: str | None, status: WatchedJobStatus) -> list[int]:
        """Merge a status from the watched job's home, and return the local jobs that must evaluate it.

        A `sender` of None stands for the last ledger of a removed home.
        """
        if sender is not None and self._view.home_of(status.job) != sender:
            return []
        return self._merge_status(fx, (status.job, status.task, status.owner), status)

    def _merge_status(self, fx: Effects, key: WatchKey, status: WatchedJobStatus) -> list[int]:
        if key not in self._dependents:
            return []
        begun_s = fx.now - status.begun_ago_s if status.begun_ago_s >= 0 else None
        newer = JobProgress(status.known, begun_s, status.ended, status.succeeded, status.is_rerunning)
        self._progress.setdefault(key, JobProgress()).merge(newer)
        if newer.is_final and not newer.is_rerunning and self._open.get(key) == status.past:
            if status.more:
                _, last_index = status.ranges[-1]
                self._open[key] = last_index
                self._poll(fx, [key])
            else:
                del self._open[key]
                self._failed.pop(key, None)
                if newer.known and not newer.succeeded:
                    self._failed[key] = None
        if self._announced.get(key) == self._facts(key):
            return list(self._task_dependents.get(key, ()))
        self._announced[key] = self._facts(key)
        return list(self._dependents[key])

    def _facts(self, key: WatchKey) -> tuple[bool, ...]:
        progress = self._progress.get(key)
        if progress is None:
            return ()
        return progress.known, progress.begun_s is None, progress.ended, progress.succeeded, progress.is_rerunning

    def on_watches_timer(self, fx: Effects) -> None:
        """Poll a batch of the watched jobs whose status can still change, least recently polled first."""
        for key in list(islice(self._failed, self._config.window)):
            self._failed[key] = self._failed.pop(key)  # Moves the key to the end.
            if self._live_home(key) is not None:
                self._open.setdefault(key, NOTHING_YET)
        due = list(islice(self._open, self._config.window))
        for key in due:
            self._open[key] = self._open.pop(key)
        self._poll(fx, due)
        if self._open or self._failed:
            self._timers.set(("job_watches", None), fx.now + self._config.follow_interval_s)

    def waiting_for(self, number: int) -> list[int]:
        """Return the local jobs that still await the status of a job whose home has the node number `number`."""
        watched = [key for key in self._open if home_number(key[0]) == number]
        return list({dependent: None for key in watched for dependent in self._dependents[key]})

    def unanswered(self, number: int) -> list[WatchJob]:
        """Return the open requests for the jobs of a node number that no live node has."""
        keys = [key for key in self._open if home_number(key[0]) == number]
        return [self._request(key) for key in keys if self._live_home(key) is None]

    def on_up(self, fx: Effects, node: str) -> None:
        """Renew the watches at a home that has returned.

        Its jobs may have changed, and it may have forgotten its watchers.
        """
        keys = [key for key in self._open if self._view.home_of(key[0]) == node]
        for key in keys:
            self._announced.pop(key, None)  # The pending reasons may still describe the outage.
        self._poll(fx, keys)

    def _poll(self, fx: Effects, keys: list[WatchKey]) -> None:
        for key in keys:
            home = self._live_home(key)
            if home is not None:
                fx.send(home, self._request(key))

    def _live_home(self, key: WatchKey) -> str | None:
        job_id, _, _ = key
        home = self._view.home_of(job_id)
        return home if home is not None and self._view.alive(home) else None

    def _request(self, key: WatchKey) -> WatchJob:
        job_id, task, owner = key
        task_by_task = bool(self._task_dependents.get(key))
        return WatchJob(job_id, owner, task_by_task, past=self._open[key], task=task)

    # --- The watched side

    def on_watch_job(self, fx: Effects, home: str, watch: WatchJob) -> None:
        """Send a job's status now, and again when it changes. Another owner's job is reported as unknown."""
        resolved = self._resolve_for_owner(watch.job, watch.task, watch.owner)
        job, index = resolved or (None, None)
        if needed_ids := self._jobs.jobs_to_recall([watch.job]):
            self._deferred.setdefault((home, watch), set()).update(needed_ids)
            fx.act(RecallJobs())
            return
        if resolved is None and self._may_run(watch.job, fx.now):
            return
        status = self.status(watch, fx.now)
        if job is not None and not (status.succeeded and has_exited(job)):
            watched = self._watched.setdefault(job.id, _WatchedJob(sent=self._status_fingerprint(job)))
            watched.homes.setdefault(index, {})[home, (watch.job, watch.task)] = watch.task_by_task
            if index is not None and job.changed_tasks is None:
                job.changed_tasks = _stopping_tasks(job)
            if has_exited(job):
                self._expire_watchers_later(fx, job.id)
        fx.send(home, status)

    def deferred_ids(self) -> set[int]:
        return {job_id for needed_ids in self._deferred.values() for job_id in needed_ids}

    def on_recalled(self, fx: Effects) -> None:
        deferred = list(self._deferred)
        self._deferred.clear()
        for home, watch in deferred:
            self.on_watch_job(fx, home, watch)

    def status(self, watch: WatchJob, now: float) -> WatchedJobStatus:
        """Return a local job's status.

        With `task_by_task`, the status includes one page of the succeeded tasks with indices above `past`.
        """
        resolved = self._resolve_for_owner(watch.job, watch.task, watch.owner)
        if resolved is None:
            return WatchedJobStatus(watch.job, known=False, past=watch.past, owner=watch.owner, task=watch.task)
        job, element = resolved
        progress = progress_with_reruns(self._jobs, job, element, now)
        ago_s = -1.0 if progress.begun_s is None else max(0.0, now - progress.begun_s)
        ranges: Ranges = ()
        if watch.task_by_task:
            indices = sorted(index for index in successes(self._jobs, job) if index > watch.past)
            ranges = tuple(index_ranges(indices))
        page = ranges[:BATCH_MAX]
        more = len(ranges) > BATCH_MAX
        return WatchedJobStatus(
            job=watch.job,
            known=True,
            begun_ago_s=ago_s,
            ended=progress.ended,
            succeeded=progress.succeeded,
            ranges=page,
            past=watch.past,
            more=more,
            owner=watch.owner,
            task=watch.task,
            is_rerunning=progress.is_rerunning,
        )

    def job_changed(self, fx: Effects, job: Job) -> None:
        """Send a changed job's status to its watchers, immediately if the job has finished and otherwise after a short
        delay.
        """
        if self._watched and (job.record.rerun_of or job.spec.original_job or self._jobs.reruns_of(job)):
            self._on_rerun_changed(fx, job)
        watched = self._watched.get(job.id)
        if watched is None or (watched.sent == self._status_fingerprint(job) and not has_exited(job)):
            return
        if has_exited(job):
            self._timers.cancel(("watched_job", job.id))
            self._notify(fx, job.id, only_changed=False)
            job.changed_tasks = None
            if progress_with_reruns(self._jobs, job, None, fx.now).succeeded:
                del self._watched[job.id]
            else:
                self._expire_watchers_later(fx, job.id)
        else:
            pause_s = STATUS_DELAY_S + STATUS_DELAY_PER_TASK_S * len(job.tasks)
            self._timers.set_if_unset(("watched_job", job.id), fx.now + pause_s)

    def _on_rerun_changed(self, fx: Effects, rerun: Job) -> None:
        for job_id in (run.id for run in runs_of(self._jobs, rerun) if run is not rerun):
            watched = self._watched.get(job_id)
            if watched is not None and (has_exited(rerun) or watched.announced_rerun < rerun.id):
                watched.announced_rerun = max(watched.announced_rerun, rerun.id)
                self._notify(fx, job_id, only_changed=False)
                self._expire_watchers_later(fx, job_id)

    def _expire_watchers_later(self, fx: Effects, job_id: int) -> None:
        """Keep the watchers of a finished job while they poll it, so that a rerun is reported to them at once."""
        self._timers.set(("watchers_expiry", job_id), fx.now + 2 * self._config.follow_interval_s)

    def _on_watchers_expired(self, _fx: Effects, job_id: int) -> None:
        job = self._jobs.get(job_id)
        if job is None or all(map(has_exited, runs_of(self._jobs, job))):
            self._watched.pop(job_id, None)

    def on_watched_job_timer(self, fx: Effects, job_id: int) -> None:
        self._notify(fx, job_id, only_changed=True)

    def _notify(self, fx: Effects, job_id: int, *, only_changed: bool) -> None:
        job = self._jobs.get(job_id)
        watched = self._watched.get(job_id)
        if job is None or watched is None:
            return
        watched.sent = self._status_fingerprint(job)
        indices = [None, *sorted(job.changed_tasks or ())] if only_changed else list(watched.homes)
        if job.changed_tasks is not None:
            job.changed_tasks = _stopping_tasks(job)  # Their exit may not change their records.
        for index in indices:
            for (home, (id_, task)), task_by_task in watched.homes.get(index, {}).items():
                fx.send(home, self.status(WatchJob(id_, job.record.owner, task_by_task, NOTHING_YET, task), fx.now))

    def _resolve_for_owner(self, id_: int, task: int | None, owner: str) -> tuple[Job, int | None] | None:
        job, index = self._jobs.find(id_, task) or (None, None)
        if job is not None and job.record.owner == owner:
            return job, index
        return None

    @staticmethod
    def _status_fingerprint(job: Job) -> tuple[bool, int, int]:
        return job.begun_s is not None, job.succeeded_count, len(job.tasks) - len(job.live) - len(job.stopping or ())


def _stopping_tasks(job: Job) -> set[int]:
    stopping = job.stopping or ()
    return set(stopping if job.gangs is None else map(job.spec.element_of, stopping))
