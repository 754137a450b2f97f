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
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.home.unfit_nodes import UnfitNodes
from scheduler.model.job import JobKind, JobSpec, OnLost
from scheduler.model.task import AllocationId, Result, TaskRecord

STABLE_S = 60.0
"""A service that ran this long starts its waits anew."""


class AttemptOutcome(enum.StrEnum):
    """What happened to an attempt, in the manual's words."""

    LEFT = "stopped to be rescheduled"
    UNFIT = "its node had a temporary fault"
    LOST = "lost with its node"
    NEVER_RAN = "setup failed"
    UNHEALTHY = "failed its health checks"
    SUCCEEDED = "exited with code 0"
    FAILED = "exited with an error"


class NextStep(enum.StrEnum):
    """What follows for the task, in the manual's words."""

    ON_LOST = "follows `--on-lost`"
    OTHER_NODE = "retried on another node without counting as an attempt"
    RETRY = "retried, up to `--attempts` in total"
    RESTART = "restarted after a backoff"
    SUCCEED = "succeeded"
    FAIL = "failed"
    WITH_GANG = "handled with the whole gang"


class WorkloadKind(enum.StrEnum):
    """What kind of job the task is of; a service's `--restart` says whether it goes on after such an end."""

    BATCH = "batch task"
    GANG = "gang member"
    SERVICE = "service, if `--restart` applies"
    FINAL_SERVICE = "service, otherwise"


_ROWS: dict[AttemptOutcome, tuple[NextStep, NextStep, NextStep, NextStep]] = {
    AttemptOutcome.LEFT: (NextStep.ON_LOST, NextStep.ON_LOST, NextStep.ON_LOST, NextStep.ON_LOST),
    AttemptOutcome.UNFIT: (NextStep.OTHER_NODE, NextStep.OTHER_NODE, NextStep.OTHER_NODE, NextStep.OTHER_NODE),
    AttemptOutcome.LOST: (NextStep.ON_LOST, NextStep.ON_LOST, NextStep.RESTART, NextStep.RESTART),
    AttemptOutcome.NEVER_RAN: (NextStep.RETRY, NextStep.WITH_GANG, NextStep.RESTART, NextStep.RESTART),
    AttemptOutcome.UNHEALTHY: (NextStep.RETRY, NextStep.WITH_GANG, NextStep.RESTART, NextStep.FAIL),
    AttemptOutcome.SUCCEEDED: (NextStep.SUCCEED, NextStep.WITH_GANG, NextStep.RESTART, NextStep.SUCCEED),
    AttemptOutcome.FAILED: (NextStep.FAIL, NextStep.WITH_GANG, NextStep.RESTART, NextStep.FAIL),
}
RESTART_RULES = {
    (outcome, work): row[column] for outcome, row in _ROWS.items() for column, work in enumerate(WorkloadKind)
}
"""What follows from an end, by the kind of work."""


def classify_exit(record: TaskRecord, on_lost: OnLost, result: Result) -> AttemptOutcome:
    # Programs that end in order when they are asked to stop return 0, too, and have not done their work.
    if record.leaving and (result.stopped or not result.success):
        return AttemptOutcome.LEFT
    if result.unfit and not (result.started_unix_s and on_lost is OnLost.FAIL):
        return AttemptOutcome.UNFIT
    if result.unhealthy:
        return AttemptOutcome.UNHEALTHY
    if result.lost:
        return AttemptOutcome.LOST
    if result.exit_code is None and result.error is not None:
        return AttemptOutcome.NEVER_RAN
    return AttemptOutcome.SUCCEEDED if result.success else AttemptOutcome.FAILED


def workload_kind(spec: JobSpec, result: Result) -> WorkloadKind:
    if spec.gang is not None:
        return WorkloadKind.GANG
    if spec.kind is JobKind.BATCH:
        return WorkloadKind.BATCH
    return WorkloadKind.SERVICE if spec.life.should_restart(result.success) else WorkloadKind.FINAL_SERVICE


class RestartPolicy(HomeComponent):
    def __init__(self, actions: TaskActions, gangs: Gangs, leases: LeaseGranter, unfit_nodes: UnfitNodes) -> None:
        super().__init__(actions)
        self._gangs = gangs
        self._leases = leases
        self._unfit_nodes = unfit_nodes

    def attempt_ended(self, fx: Effects, job: Job, index: int, result: Result) -> None:
        """The newest attempt ended by itself (or could not be run), or was ended to run again elsewhere or later."""
        record = job.tasks[index]
        outcome = classify_exit(record, job.spec.on_lost, result)
        if outcome not in (AttemptOutcome.LEFT, AttemptOutcome.UNFIT) and (
            not result.success or job.spec.kind is JobKind.SERVICE
        ):
            job.note_failure(index, result.describe(), result.ended_unix_s or self._wall.unix_s(fx.now), result)
            result = result if job.quotes_failures else msgspec.structs.replace(result, last_lines="")
        match RESTART_RULES[outcome, workload_kind(job.spec, result)]:
            case NextStep.ON_LOST:
                self.attempt_lost(fx, job, index, record.leaving or result.describe(), result)
            case NextStep.OTHER_NODE:
                self.node_unfit(fx, job, index, result.describe(), result)
            case NextStep.WITH_GANG:
                self._gangs.ended(fx, job, index, result, self._may_retry(job, index))
            case NextStep.RESTART:
                self._restart_after_backoff(fx, job, index, result, result.run_s >= STABLE_S)
            case NextStep.RETRY if self._may_retry(job, index):
                self._restart_after_backoff(fx, job, index, result, False)
            case NextStep.SUCCEED:
                self._task_actions.advance(fx, job, index, Step.SUCCEED, result=result)
            case _:
                self._task_actions.advance(fx, job, index, Step.FAIL, reason=result.describe(), result=result)

    def node_unfit(self, fx: Effects, job: Job, index: int, reason: str, result: Result | None = None) -> None:
        """The node could not run it, through no fault of the job's: that is no try, and others are asked."""
        self._unfit_nodes.exclude(fx, job, job.tasks[index].node, reason)
        again = job.spec.gang is None or may_restart(job, (index,))
        for each in list(job.live) if job.spec.gang is not None else (index,):
            job.put(each, msgspec.structs.replace(job.tasks[each], leaving=reason, again=again))
        self.attempt_lost(fx, job, index, reason, result)

    def node_reserved(self, fx: Effects, job: Job, node: str, reason: str) -> None:
        """The node says that it is reserved for others, which this home did not know: other nodes are asked.

        Nodes of earlier releases refuse services and jobs without a time limit as soon as a reservation is made.
        """
        self._unfit_nodes.exclude(fx, job, node, reason)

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

    def may_have_run(self, fx: Effects, job: Job, index: int, reason: str) -> bool:
        """A node refuses an attempt, and can't tell whether it ran there; return whether another one must not follow
        now. What this home was answered before it restarted no ledger has.
        """
        if job.spec.on_lost is OnLost.FAIL and index in job.resumed:
            self.attempt_lost(fx, job, index, reason)
            return True
        return self.may_still_run(fx, job, index, reason)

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
        has_attempts = bool(record.leaving) or record.tries + 1 < job.spec.attempts_max
        return job.spec.on_lost is not OnLost.FAIL and has_attempts

    def _restart_after_backoff(self, fx: Effects, job: Job, index: int, result: Result, stable: bool) -> None:
        tries = 0 if stable else min(job.tasks[index].tries, 30)
        pause_s = job.spec.life.restart_delay_s(tries, self._config.restart_s, self._config.restart_max_s)
        if result.error is not None and result.exit_code is None:  # it may be for the node: others go first
            self._unfit_nodes.exclude(fx, job, job.tasks[index].node, result.describe(), pause_s)
        self._task_actions.advance(fx, job, index, Step.RETRY, reason=result.describe(), result=result)
        self._task_actions.retry_later(fx, job, index, pause_s)
