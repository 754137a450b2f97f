"""Run at most one job per owner and name at a time, across all homes (Slurm's `--dependency=singleton`).

A singleton waits for every unfinished job with the same owner and name that was submitted earlier or has already been
cleared to start. Each home queues its singletons, and only the head of a queue queries the other homes. A query also
announces its job, so if two homes query concurrently, the later job waits (Ricart and Agrawala, CACM 1981, ordered by
submission time). A home that reported a blocking job is polled until that job has finished.

Unreachable homes are not waited for, so one job can run on each side of a network partition. The state is not durable.
After a restart, the homes are queried again, and those that gossip has not reported yet get `lost_grace_s` to appear.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from math import inf

from sortedcontainers import SortedList

from scheduler.core.effects import Effects
from scheduler.home.jobs import Job
from scheduler.model.job import JobSpec, PendingReason
from scheduler.model.job_name import job_name
from scheduler.model.messages import SingletonQuery, SingletonResponse
from scheduler.placement.node import Membership
from scheduler.settings.shared import Component, Shared

SingletonKey = tuple[str, str]
"""A job's owner and name."""
SubmissionOrder = tuple[float, int]
"""A job's submission time and ID."""


class Singletons(Component):
    """Tracks this home's jobs by owner and name: the queued singletons, the jobs that can block them, and the responses
    of other homes.
    """

    def __init__(self, shared: Shared, jobs: Mapping[int, Job]) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._names: dict[SingletonKey, dict[int, None]] = {}
        self._queues: dict[SingletonKey, SortedList[SubmissionOrder]] = {}
        self._responses: dict[int, dict[str, int]] = {}
        """For each querying job, the blocking job that each home has reported, or 0 if it has none."""
        self._cleared: dict[int, None] = {}
        self._awaits_unseen_until_s = inf

    def enter(self, fx: Effects, job: Job) -> None:
        self._awaits_unseen_until_s = min(self._awaits_unseen_until_s, fx.now + self._config.lost_grace_s)
        if job.finished and not job.stopping:
            return
        name = _name(job)
        if not job.spec.queueing.singleton or _has_started(job):
            self._names.setdefault(name, {})[job.id] = None
        else:
            queue = self._queues.setdefault(name, SortedList())
            queue.add(_submission_order(job))
            if queue[0] == _submission_order(job):
                if len(queue) > 1:
                    self._responses.pop(_job_id(queue[1]), None)
                self._query_homes(fx, name)
            self._timers.set_if_unset(("singletons", None), fx.now + self._config.follow_interval_s)

    def leave(self, fx: Effects, job: Job) -> None:
        """Remove a finished job, and re-evaluate the next job with the same name."""
        name = _name(job)
        job_ids = self._names.get(_name(job), {})
        job_ids.pop(job.id, None)
        queue = self._queues.get(name)
        if queue is not None:
            position = queue.bisect_left(_submission_order(job))
            self._dequeue(name, job)
            # The next job in the queue has this job as its pending reason.
            for order in {*queue[position : position + 1], *queue[:1]}:
                self._timers.set(("eligibility", _job_id(order)), fx.now)
            self._query_homes(fx, name)
        self._cleared.pop(job.id, None)
        if not job_ids:
            self._names.pop(name, None)

    def pending_reasons(self, job: Job) -> Iterator[PendingReason]:
        """Yield the reason why a singleton job must wait for other jobs with the same name.

        If there is no such reason, the job is permanently cleared to start.
        """
        name = _name(job)
        order = _submission_order(job)
        queue = self._queues.get(name, ())
        if order not in queue:
            return
        position = self._queues[name].index(order)
        homes = self._other_homes()
        responses = self._responses.get(job.id, {})
        blockers = [_job_id(queue[position - 1]) if position else self._find_blocker(name, order, job.id)]
        blockers += [responses.get(home, 0) for home in homes]
        blocker = next((job_id for job_id in blockers if job_id), 0)
        silent = [home for home in homes if home not in responses]
        if self._job_policy.wall.now < self._awaits_unseen_until_s:
            silent += [node.name for node in self._view.nodes() if node.membership is Membership.UNHEARD]
        if blocker:
            yield PendingReason("dependency", f"waiting for job {blocker}, which has the same name (singleton)")
        elif silent:
            yield PendingReason("dependency", f"checking {', '.join(silent)} for jobs with the same name (singleton)")
        else:
            self._cleared[job.id] = None
            self._names.setdefault(name, {})[job.id] = None
            self._dequeue(name, job)

    def preview_reasons(self, owner: str, name: str) -> Iterator[PendingReason]:
        """Yield the reason why a new singleton job would wait for a job of this home."""
        if blocker := self._find_blocker((owner, name), order=(inf, 0), job_id=0):
            yield PendingReason("dependency", f"depends on job {blocker}, which has the same name (singleton)")

    def on_singleton_query(self, fx: Effects, home: str, query: SingletonQuery) -> list[Job]:
        """Respond to another home with the local job, if any, that blocks its singleton job.

        If the first local singleton with that name must wait for the querying job, return it for re-evaluation.
        """
        name = (query.owner, query.name)
        order = (query.submitted_unix_s, query.job)
        fx.send(home, SingletonResponse(query.job, self._find_blocker(name, order, query.job)))
        queue = self._queues.get(name)
        if not queue or queue[0] <= order:
            return []
        head_id = _job_id(queue[0])
        self._responses.setdefault(head_id, {})[home] = query.job
        return [self._jobs[head_id]]

    def on_singleton_response(self, fx: Effects, home: str, response: SingletonResponse) -> Job | None:
        responses = self._responses.get(response.job)
        if responses is None:
            return None
        if responses.get(home) and not response.rival:  # Other homes may have started jobs meanwhile.
            responses.clear()
            self._query_homes(fx, _name(self._jobs[response.job]))
        responses[home] = response.rival
        return self._jobs[response.job]

    def on_up(self, home: str) -> None:
        """Discard a home node's responses about which singleton jobs it has, now that it is reachable again.

        It may have started jobs with the same names in the meantime.
        """
        for responses in self._responses.values():
            responses.pop(home, None)

    def on_timer(self, fx: Effects) -> list[Job]:
        """Query the other homes again for a batch of waiting singleton jobs, each the first with its name.

        Return those jobs for re-evaluation, because homes may have become unreachable.
        """
        names = list(islice(self._queues, self._config.window))
        for name in names:
            self._queues[name] = self._queues.pop(name)  # Moves it to the end, so that the batches rotate.
            self._query_homes(fx, name)
        if self._queues:
            self._timers.set(("singletons", None), fx.now + self._config.follow_interval_s)
        heads = (self._queues[name][0] for name in names)
        return [self._jobs[_job_id(head)] for head in heads]

    def _dequeue(self, name: SingletonKey, job: Job) -> None:
        self._responses.pop(job.id, None)
        queue = self._queues[name]
        queue.discard(_submission_order(job))
        if not queue:
            del self._queues[name]

    def _find_blocker(self, name: SingletonKey, order: SubmissionOrder, job_id: int) -> int:
        """Return a local unfinished job that blocks the job with this name and sort key, or 0 if there is none."""
        queue = self._queues.get(name)
        if queue and queue[0] < order:
            return _job_id(queue[0])
        for candidate_id in self._names.get(name, ()):
            job = self._jobs[candidate_id]
            if candidate_id == job_id:
                continue
            if _submission_order(job) < order or _has_started(job) or candidate_id in self._cleared:
                return candidate_id
        return 0

    def _query_homes(self, fx: Effects, name: SingletonKey) -> None:
        """Query the other homes for jobs that block the first waiting singleton job with this name.

        Homes that have already reported no such job are skipped. Nothing is sent while a local job blocks it.
        """
        queue = self._queues.get(name)
        if not queue or self._find_blocker(name, queue[0], _job_id(queue[0])):
            return
        job = self._jobs[_job_id(queue[0])]
        responses = self._responses.setdefault(job.id, {})
        for home in self._other_homes():
            if home not in responses or responses[home]:
                fx.send(home, SingletonQuery(job.id, *name, job.record.submitted_unix_s))

    def _other_homes(self) -> list[str]:
        return [node.name for node in self._view.nodes() if node.alive and node.name != self._me]


def singleton_name(spec: JobSpec) -> str:
    """Return the name under which a job excludes others. `scontrol update Name=` changes only the script's title."""
    if spec.script is not None and spec.script.title:
        return job_name(spec.script.title)
    return spec.name


def _name(job: Job) -> SingletonKey:
    return job.record.owner, singleton_name(job.spec)


def _submission_order(job: Job) -> SubmissionOrder:
    return job.record.submitted_unix_s, job.id


def _job_id(order: SubmissionOrder) -> int:
    _, job_id = order
    return job_id


def _has_started(job: Job) -> bool:
    return bool(job.slots or job.stopping) or job.begun_s is not None
