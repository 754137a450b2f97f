"""Decides whether a task runs again after its attempt ended, could not run, or was lost with its node.

The rules of restarts, retries and losses, one place for all: `ended_as` says what happened, and the table what follows
from it for a job of its kind. Owns no task: the home changes them (`task_actions.py`), gangs end as a whole
(`gangs.py`).
"""

from __future__ import annotations

import enum

import msgspec

from scheduler.core.effects import Effects
from scheduler.home.gangs import Gangs, may_restart
from scheduler.home.jobs import Job
from scheduler.home.leases import LeaseGranter
from scheduler.home.lifecycle import Step
from scheduler.home.task_actions import HomePart, TaskActions
from scheduler.home.unfit_nodes import UnfitNodes
from scheduler.model.job import JobKind, JobSpec, OnLost
from scheduler.model.task import AllocationId, Result, TaskRecord

STABLE_S = 60.0
"""A service that ran this long starts its waits anew."""


class Ended(enum.StrEnum):
    """What happened to an attempt, in the manual's words."""

    LEFT = "stopped to be rescheduled"
    UNFIT = "its node had a temporary fault"
    LOST = "lost with its node"
    NEVER_RAN = "setup failed"
    UNHEALTHY = "failed its health checks"
    SUCCEEDED = "exited with code 0"
    FAILED = "exited with an error"


class Next(enum.StrEnum):
    """What follows for the task, in the manual's words."""

    ELSEWHERE = "follows `--on-lost`"
    OTHER_NODE = "retried on another node without counting as an attempt"
    RETRY = "retried, up to `--attempts` in total"
    AGAIN = "restarted after a backoff"
    SUCCEED = "succeeded"
    FAIL = "failed"
    WITH_GANG = "handled with the whole gang"


class Work(enum.StrEnum):
    """What kind of job the task is of; a service's `--restart` says whether it goes on after such an end."""

    BATCH = "batch task"
    GANG = "gang member"
    SERVICE = "service, if `--restart` applies"
    OVER = "service, otherwise"


_ROWS: dict[Ended, tuple[Next, Next, Next, Next]] = {
    Ended.LEFT: (Next.ELSEWHERE, Next.ELSEWHERE, Next.ELSEWHERE, Next.ELSEWHERE),
    Ended.UNFIT: (Next.OTHER_NODE, Next.OTHER_NODE, Next.OTHER_NODE, Next.OTHER_NODE),
    Ended.LOST: (Next.ELSEWHERE, Next.ELSEWHERE, Next.AGAIN, Next.AGAIN),
    Ended.NEVER_RAN: (Next.RETRY, Next.WITH_GANG, Next.AGAIN, Next.AGAIN),
    Ended.UNHEALTHY: (Next.RETRY, Next.WITH_GANG, Next.AGAIN, Next.FAIL),
    Ended.SUCCEEDED: (Next.SUCCEED, Next.WITH_GANG, Next.AGAIN, Next.SUCCEED),
    Ended.FAILED: (Next.FAIL, Next.WITH_GANG, Next.AGAIN, Next.FAIL),
}
AFTER = {(ended, work): row[place] for ended, row in _ROWS.items() for place, work in enumerate(Work)}
"""What follows from an end, by the kind of work."""


def ended_as(record: TaskRecord, on_lost: OnLost, result: Result) -> Ended:
    # Programs that end in order when they are asked to stop return 0, too, and have not done their work.
    if record.leaving and (result.stopped or not result.success):
        return Ended.LEFT
    if result.unfit and not (result.started_unix_s and on_lost is OnLost.FAIL):
        return Ended.UNFIT
    if result.unhealthy:
        return Ended.UNHEALTHY
    if result.lost:
        return Ended.LOST
    if result.exit_code is None and result.error is not None:
        return Ended.NEVER_RAN
    return Ended.SUCCEEDED if result.success else Ended.FAILED


def work_of(spec: JobSpec, result: Result) -> Work:
    if spec.gang is not None:
        return Work.GANG
    if spec.kind is JobKind.BATCH:
        return Work.BATCH
    return Work.SERVICE if spec.life.goes_on(result.success) else Work.OVER


class RestartPolicy(HomePart):
    def __init__(self, actions: TaskActions, gangs: Gangs, leases: LeaseGranter, unfit_nodes: UnfitNodes) -> None:
        super().__init__(actions)
        self._gangs = gangs
        self._leases = leases
        self._unfit_nodes = unfit_nodes

    def attempt_ended(self, fx: Effects, job: Job, index: int, result: Result) -> None:
        """The newest attempt ended by itself (or could not be run), or was ended to run again elsewhere or later."""
        record = job.tasks[index]
        ended = ended_as(record, job.spec.on_lost, result)
        if ended not in (Ended.LEFT, Ended.UNFIT) and (not result.success or job.spec.kind is JobKind.SERVICE):
            job.note_failure(index, result.describe(), result.ended_unix_s or self._wall.unix_s(fx.now), result)
            result = result if job.quotes_failures else msgspec.structs.replace(result, last_lines="")
        match AFTER[ended, work_of(job.spec, result)]:
            case Next.ELSEWHERE:
                self.attempt_lost(fx, job, index, record.leaving or result.describe(), result)
            case Next.OTHER_NODE:
                self.node_unfit(fx, job, index, result.describe(), result)
            case Next.WITH_GANG:
                self._gangs.ended(fx, job, index, result, self._may_retry(job, index))
            case Next.AGAIN:
                self._again_after(fx, job, index, result, result.run_s >= STABLE_S)
            case Next.RETRY if self._may_retry(job, index):
                self._again_after(fx, job, index, result, False)
            case Next.SUCCEED:
                self._task_actions.advance(fx, job, index, Step.SUCCEED, result=result)
            case _:
                self._task_actions.advance(fx, job, index, Step.FAIL, reason=result.describe(), result=result)

    def node_unfit(self, fx: Effects, job: Job, index: int, why: str, result: Result | None = None) -> None:
        """The node could not run it, through no fault of the job's: that is no try, and others are asked."""
        self._unfit_nodes.exclude(fx, job, job.tasks[index].node, why)
        again = job.spec.gang is None or may_restart(job, (index,))
        for each in list(job.live) if job.spec.gang is not None else (index,):
            job.put(each, msgspec.structs.replace(job.tasks[each], leaving=why, again=again))
        self.attempt_lost(fx, job, index, why, result)

    def node_reserved(self, fx: Effects, job: Job, node: str, why: str) -> None:
        """The node says that it is reserved for others, which this home did not know: other nodes are asked.

        Nodes of earlier releases refuse services and jobs without a time limit as soon as a reservation is made.
        """
        self._unfit_nodes.exclude(fx, job, node, why)

    def attempt_lost(self, fx: Effects, job: Job, index: int, reason: str, result: Result | None = None) -> None:
        """The newest attempt is lost with its node (or has ended without counting, with this result).

        What follows is a new one, or the end, as the job says.
        """
        if result is None:
            # It went wrong unless it had to leave anyway, or was taken along with its gang just before.
            if index in job.live and not job.tasks[index].leaving:
                job.note_failure(index, reason, self._wall.unix_s(fx.now))
            if self.may_still_run(fx, job, index, reason):
                return
        if job.spec.gang is not None:
            self._gangs.lost(fx, job, index, reason, self._may_retry(job, index), result)
        elif self._may_retry(job, index):
            self._task_actions.advance(fx, job, index, Step.RETRY, reason=reason, result=result)
            self._task_actions.retry_later(fx, job, index, 0.0)
        else:
            self._task_actions.advance(fx, job, index, Step.LOSE, reason=reason, result=result)

    def may_have_run(self, fx: Effects, job: Job, index: int, why: str) -> bool:
        """A node refuses an attempt, and can't tell whether it ran there; return whether another one must not follow
        now. What this home was answered before it restarted no ledger has.
        """
        if job.spec.on_lost is OnLost.FAIL and index in job.resumed:
            self.attempt_lost(fx, job, index, why)
            return True
        return self.may_still_run(fx, job, index, why)

    def may_still_run(self, fx: Effects, job: Job, index: int, reason: str) -> bool:
        """Whether the lost attempt of a single job may still run: then the next one waits until it surely does not."""
        if job.spec.on_lost is not OnLost.SINGLE:
            return False
        record = job.tasks[index]
        id_ = AllocationId(job.id, index, record.attempt)
        if not self._leases.revoke(fx.now, id_, job.spec.stop_grace_s):
            return False
        job.put(index, msgspec.structs.replace(record, reason=reason))
        return True

    def _may_retry(self, job: Job, index: int) -> bool:
        record = job.tasks[index]
        if job.spec.kind is JobKind.SERVICE or record.again:
            return True
        left = bool(record.leaving) or record.tries + 1 < job.spec.attempts_max
        return job.spec.on_lost is not OnLost.FAIL and left

    def _again_after(self, fx: Effects, job: Job, index: int, result: Result, stable: bool) -> None:
        tries = 0 if stable else min(job.tasks[index].tries, 30)
        pause_s = job.spec.life.pause_s(tries, self._config.restart_s, self._config.restart_max_s)
        if result.error is not None and result.exit_code is None:  # it may be for the node: others go first
            self._unfit_nodes.exclude(fx, job, job.tasks[index].node, result.describe(), pause_s)
        self._task_actions.advance(fx, job, index, Step.RETRY, reason=result.describe(), result=result)
        self._task_actions.retry_later(fx, job, index, pause_s)
