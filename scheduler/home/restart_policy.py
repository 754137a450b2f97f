"""Decide whether a task runs again after its attempt exited, failed to start or was lost with its node.

All rules for restarts and retries are in one table. `classify_exit` determines the outcome of the attempt, and
`RESTART_RULES` maps that outcome and the kind of job to the next step. `task_actions.py` applies the step to the task,
and `gangs.py` applies it to a whole gang. `budget_limits.py` and `next_memory` have the only exceptions.
"""

import enum
from bisect import bisect_left

import msgspec

from scheduler.core.effects import Effects
from scheduler.home.broken_nodes import BrokenNodes, failed_start_nodes
from scheduler.home.budget_limits import REQUEUED_AT_LIMIT, record_reached_limit, returns_to_queue
from scheduler.home.eligibility import Eligibility
from scheduler.home.gangs import Gangs, may_restart
from scheduler.home.jobs import Job
from scheduler.home.leases import LeaseGranter
from scheduler.home.lifecycle import Transition
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.home.unfit_nodes import UnfitNodes, pause_before_next_node
from scheduler.model.errors import InvalidSpec, LimitExceeded
from scheduler.model.formatting import format_size
from scheduler.model.job import JobKind, JobSpec, OnLost
from scheduler.model.reason_tags import is_out_of_gpu_memory
from scheduler.model.resize import resized
from scheduler.model.task import AllocationId, Result, TaskRecord
from scheduler.model.write_lease import POLL_S
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.requirements import requirements
from scheduler.settings.job_limits import exceeded_quotas
from scheduler.settings.job_policy import JobPolicy

AWAITS_FREEZE = "node {} failed; waiting until the task can no longer write"
STABLE_S = 60.0
"""The run time after which a service's restart backoff is reset."""

MEMORY_STEP_BYTES = 1 << 20


class AttemptOutcome(enum.StrEnum):
    """The outcome of an attempt. The values are the row headings of the table in the manual."""

    LEFT = "stopped to be rescheduled"
    UNFIT = "its node had a temporary fault"
    LOST = "lost with its node"
    NEVER_RAN = "setup failed"
    UNHEALTHY = "failed its health checks"
    SUCCEEDED = "exited with code 0"
    FAILED = "exited with an error"


class NextStep(enum.StrEnum):
    """The next step for a task. The values are the cells of the table in the manual."""

    ON_LOST = "follows `--on-lost`"
    OTHER_NODE = "retried on another node without counting as an attempt"
    RETRY = "retried, up to `--attempts` in total"
    RETRY_COMMAND = "failed, after `--retries` further attempts"
    RESTART = "restarted after a backoff"
    SUCCEED = "succeeded"
    FAIL = "failed"
    WITH_GANG = "handled with the whole gang"


class WorkloadKind(enum.StrEnum):
    """The kind of job that a task belongs to. Services are split by whether `--restart` covers this exit."""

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
    AttemptOutcome.FAILED: (NextStep.RETRY_COMMAND, NextStep.WITH_GANG, NextStep.RESTART, NextStep.FAIL),
}
"""The columns are the members of `WorkloadKind`, in order."""
RESTART_RULES = {
    (outcome, work): row[column] for outcome, row in _ROWS.items() for column, work in enumerate(WorkloadKind)
}
"""The next step for each combination of attempt outcome and kind of job."""


def classify_exit(record: TaskRecord, on_lost: OnLost, result: Result) -> AttemptOutcome:
    # A program that shuts down cleanly on request also exits with 0, although its work is not done.
    if record.leaving and (result.stopped or not result.success or record.requeued_attempt == record.attempt):
        return AttemptOutcome.LEFT
    if result.unfit and not (result.started_unix_s and on_lost is OnLost.FAIL):
        return AttemptOutcome.UNFIT
    if result.unhealthy:
        return AttemptOutcome.UNHEALTHY
    if result.lost:
        return AttemptOutcome.LOST
    if result.exit_code is None and result.error is not None:
        return AttemptOutcome.NEVER_RAN
    if result.success:
        return AttemptOutcome.SUCCEEDED
    return AttemptOutcome.FAILED


def workload_kind(spec: JobSpec, result: Result) -> WorkloadKind:
    if spec.gang is not None:
        return WorkloadKind.GANG
    if spec.kind is JobKind.BATCH:
        return WorkloadKind.BATCH
    if spec.life.should_restart(result.success):
        return WorkloadKind.SERVICE
    return WorkloadKind.FINAL_SERVICE


def _is_retryable(spec: JobSpec, result: Result) -> bool:
    return result.timed_out or result.oom_killed or spec.life.should_retry(result.exit_code)


def _quick_exits(record: TaskRecord, result: Result) -> int:
    """Return the number of a service's attempts since the last stable one, or all tries if the history has none."""
    newest_first = (result, *(attempt.result for attempt in reversed(record.previous)))
    for count, earlier in enumerate(newest_first):
        if earlier is not None and earlier.run_s >= STABLE_S:
            return count
    return record.tries


class RestartPolicy(HomeComponent):
    def __init__(
        self,
        actions: TaskActions,
        gangs: Gangs,
        leases: LeaseGranter,
        unfit_nodes: UnfitNodes,
        broken_nodes: BrokenNodes,
        eligibility: Eligibility,
    ) -> None:
        super().__init__(actions)
        self._gangs = gangs
        self._leases = leases
        self._unfit_nodes = unfit_nodes
        self._broken_nodes = broken_nodes
        self._eligibility = eligibility

    def attempt_ended(self, fx: Effects, job: Job, index: int, result: Result) -> None:
        """Handle the exit of a task's latest attempt, including a setup failure or a stop for rescheduling."""
        if result.timed_out and returns_to_queue(self._job_policy, job, index):
            self._requeue_at_limit(fx, job, index, result)
        else:
            self._apply_rules(fx, job, index, result)

    def _record_outcome(self, fx: Effects, job: Job, index: int, result: Result) -> AttemptOutcome:
        """Count a result as evidence about its node, and return the attempt's outcome in view of that evidence."""
        record = job.tasks[index]
        outcome = classify_exit(record, job.spec.on_lost, result)
        if outcome in (AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED, AttemptOutcome.NEVER_RAN):
            self._broken_nodes.record(fx, job, record.node, result)
            if result.not_started and self._may_move(fx, job, index):
                outcome = AttemptOutcome.UNFIT
            elif result.not_started and job.streaks is not None:
                # No healthy node is better than another, so the job's other tasks need not wait.
                job.unfit = {name: node for name, node in job.unfit.items() if node.has_fault}
        return outcome

    def _apply_rules(self, fx: Effects, job: Job, index: int, result: Result) -> None:
        record = job.tasks[index]
        outcome = self._record_outcome(fx, job, index, result)
        is_rescheduled = outcome in (AttemptOutcome.LEFT, AttemptOutcome.UNFIT)
        if not is_rescheduled and (not result.success or job.spec.kind is JobKind.SERVICE):
            job.note_failure(index, result.describe(), result.ended_unix_s or self._wall.unix_s(fx.now), result)
            if not job.quotes_failures:
                result = msgspec.structs.replace(result, last_lines=result.last_line)
        reason = result.describe()
        lacks_memory = result.oom_killed and not is_out_of_gpu_memory(reason)
        if outcome is AttemptOutcome.FAILED and lacks_memory and job.spec.retry_memory_bytes:
            memory_bytes, reason = next_memory(self._job_policy, self._view, job, index)
            if memory_bytes:
                self._retry_with_memory(fx, job, index, memory_bytes, reason, result)
                return
        match RESTART_RULES[outcome, workload_kind(job.spec, result)]:
            case NextStep.ON_LOST:
                self.attempt_lost(fx, job, index, record.leaving or result.describe(), result)
            case NextStep.OTHER_NODE:
                self.node_unfit(fx, job, index, result.describe_cause(), result)
            case NextStep.WITH_GANG:
                self._gangs.ended(fx, job, index, result, self._may_repeat(job, index, result))
            case NextStep.RESTART:
                self._restart_after_backoff(fx, job, index, result, _quick_exits(record, result))
            case NextStep.RETRY if self._may_repeat(job, index, result):
                self._restart_after_backoff(fx, job, index, result, record.tries)
            case NextStep.RETRY_COMMAND if record.retried < job.spec.retries and _is_retryable(job.spec, result):
                job.put(index, msgspec.structs.replace(record, retried=record.retried + 1))
                self._restart_after_backoff(fx, job, index, result, record.tries)
            case NextStep.SUCCEED:
                self._task_actions.advance(fx, job, index, Transition.SUCCEED, result=result)
            case _:
                self._task_actions.advance(fx, job, index, Transition.FAIL, reason=reason, result=result)

    def _retry_with_memory(
        self, fx: Effects, job: Job, index: int, memory_bytes: int, reason: str, result: Result
    ) -> None:
        """Queue a task with more memory. `leaving` keeps the attempt from counting toward `attempts_max`."""
        job.put(index, msgspec.structs.replace(job.tasks[index], memory_bytes=memory_bytes, leaving=reason))
        self._task_actions.advance(fx, job, index, Transition.RETRY, reason=reason, result=result)
        self._task_actions.retry_later(fx, job, index, pause_s=0.0)

    def node_unfit(self, fx: Effects, job: Job, index: int, reason: str, result: Result | None = None) -> None:
        """Retry a task elsewhere after a fault of its node. The attempt does not count toward `attempts_max`."""
        self._unfit_nodes.exclude(fx, job, job.tasks[index].node, reason)
        if result is not None and result.not_started:
            job.unfit[job.tasks[index].node].failed_start = result
        again = job.spec.gang is None or may_restart(job, index, never_started=(index,))
        self._reschedule(fx, job, index, reason, result, again=again)

    def _requeue_at_limit(self, fx: Effects, job: Job, index: int, result: Result) -> None:
        record_reached_limit(fx, job, index)
        self._reschedule(fx, job, index, REQUEUED_AT_LIMIT, result, again=True)
        self._eligibility.review(fx, job)

    def _reschedule(
        self, fx: Effects, job: Job, index: int, reason: str, result: Result | None, *, again: bool
    ) -> None:
        """Give up the attempt of a task or of its whole gang, without counting it toward `attempts_max`."""
        for member in job.live_members(index):
            job.put(member, msgspec.structs.replace(job.tasks[member], leaving=reason, again=again))
        self.attempt_lost(fx, job, index, reason, result)

    def node_reserved(self, fx: Effects, job: Job, node: str, reason: str) -> None:
        """Temporarily exclude a node for a job, because the node refused a task on account of a node reservation.

        This home may have considered the node usable. It may not have received the reservation yet.
        """
        self._unfit_nodes.exclude(fx, job, node, reason)

    def attempt_lost(self, fx: Effects, job: Job, index: int, reason: str, result: Result | None = None) -> None:
        """Retry a task whose latest attempt was lost, or mark it as lost, according to `on_lost`.

        Pass `result` if the attempt exited but the restart rules treat the exit as a loss.
        """
        if result is None:
            if self._awaits_freeze(fx, job, index):
                return
            # This is a failure, unless the attempt was being rescheduled anyway or was just stopped with its gang.
            if index in job.live and not job.tasks[index].leaving:
                job.note_failure(index, reason, self._wall.unix_s(fx.now))
            if self.may_still_run(fx, job, index, reason):
                return
        if job.spec.gang is not None:
            self._gangs.lost(fx, job, index, reason, self._may_retry(job, index), result)
        elif self._may_retry(job, index):
            self._task_actions.advance(fx, job, index, Transition.RETRY, reason=reason, result=result)
            self._task_actions.retry_later(fx, job, index, pause_before_next_node(job))
        else:
            self._task_actions.advance(fx, job, index, Transition.LOSE, reason=reason, result=result)

    def may_have_run(self, fx: Effects, job: Job, index: int, reason: str) -> bool:
        """Handle a node's refusal of an attempt that may already have run. Return True if it must not be retried now.

        The ledger does not record admissions, so a home that has restarted cannot rule out that the attempt ran. A job
        with `on_lost=fail` then loses the task, and one with `on_lost=single` waits for the lease to expire.
        """
        if job.spec.on_lost is OnLost.FAIL and index in job.resumed:
            self.attempt_lost(fx, job, index, reason)
            return True
        return self._awaits_freeze(fx, job, index) or self.may_still_run(fx, job, index, reason)

    def _awaits_freeze(self, fx: Effects, job: Job, index: int) -> bool:
        """Return whether an attempt on an unreachable host can still write, and if so check it again shortly.

        The attempt stays live meanwhile, so it continues if the host returns.
        """
        record = job.tasks[index]
        is_writer = job.spec.has_write_lease and index in job.live
        if not is_writer or not self._task_actions.batch_grace.is_unreachable(record.node):
            return False
        if not self._write_leases.may_write(fx, record.node):
            return False
        reason = AWAITS_FREEZE.format(record.node)
        job.put(index, msgspec.structs.replace(record, reason=reason))
        self._timers.set(("lease_expiry", AllocationId(job.id, index, record.attempt)), fx.now + POLL_S)
        return True

    def may_still_run(self, fx: Effects, job: Job, index: int, reason: str) -> bool:
        """Revoke the lease of a lost attempt, and return whether the attempt may still be running.

        If so, the retry waits for the lease to expire. Only jobs with `on_lost=single` have leases.
        """
        if job.spec.on_lost is not OnLost.SINGLE:
            return False
        record = job.tasks[index]
        id_ = AllocationId(job.id, index, record.attempt)
        if not self._leases.revoke(fx.now, id_, job.spec.stop_grace_s):
            return False
        job.put(index, msgspec.structs.replace(record, reason=reason))
        return True

    def _may_move(self, fx: Effects, job: Job, index: int) -> bool:
        """Return whether to treat a failure before a command's start as a fault of the node."""
        if job.spec.gang is not None and (job.has_finished_member(index) or not may_restart(job, index, (index,))):
            return False
        return self._broken_nodes.may_start_elsewhere(fx, job, index)

    def _may_repeat(self, job: Job, index: int, result: Result) -> bool:
        """Return whether a task has attempts left. A start that has failed on several nodes is not repeated."""
        if result.not_started and len(failed_start_nodes(job, index)) > 1:
            return False
        return self._may_retry(job, index)

    def _may_retry(self, job: Job, index: int) -> bool:
        record = job.tasks[index]
        if job.spec.kind is JobKind.SERVICE or record.again:
            return True
        has_attempts = bool(record.leaving) or record.tries - record.retried + 1 < job.spec.attempts_max
        return job.spec.on_lost is not OnLost.FAIL and has_attempts

    def _restart_after_backoff(self, fx: Effects, job: Job, index: int, result: Result, tries: int) -> None:
        pause_s = job.spec.life.restart_delay_s(tries, self._config.restart_s, self._config.restart_max_s)
        has_no_better_node = result.not_started and job.spec.kind is JobKind.BATCH
        if result.error is not None and result.exit_code is None and not has_no_better_node:
            self._unfit_nodes.exclude(fx, job, job.tasks[index].node, result.describe(), pause_s)
        self._task_actions.advance(fx, job, index, Transition.RETRY, reason=result.describe(), result=result)
        self._task_actions.retry_later(fx, job, index, pause_s)


def next_memory(policy: JobPolicy, view: ClusterView, job: Job, index: int) -> tuple[int, str]:
    """Return the memory for a task's next attempt, or 0 if it cannot get more, and a reason for its owner.

    The memory doubles, unless the job's ceiling, its owner's limits or the largest node allow only less.
    """
    spec = job.with_task_size(job.planning_spec, index)
    limit_bytes = max(spec.request.memory_bytes, spec.limit.memory_bytes)
    wanted_bytes = min(2 * limit_bytes, spec.retry_memory_bytes)
    failure = f"out of memory at {format_size(limit_bytes)}"
    if wanted_bytes <= limit_bytes:
        return 0, f"{failure}, the most that --retry-memory allows"

    def refusal(memory_bytes: int) -> str:
        return _memory_refusal(policy, view, job.record.owner, resized(spec, memory_bytes=memory_bytes))

    largest_first = range(wanted_bytes, limit_bytes, -MEMORY_STEP_BYTES)
    position = bisect_left(largest_first, True, key=lambda memory_bytes: not refusal(memory_bytes))
    if position == len(largest_first):
        return 0, f"{failure}, and cannot retry with more: {refusal(largest_first[-1])}"
    memory_bytes = largest_first[position]
    return memory_bytes, f"{failure}, retrying with {format_size(memory_bytes)}"


def _memory_refusal(policy: JobPolicy, view: ClusterView, owner: str, spec: JobSpec) -> str:
    """Return the reason why a task with this spec could never start, or ""."""
    if not view.is_feasible(spec.request, requirements(spec)):
        return "no suitable node has more"
    try:
        policy.check_resized(owner, spec)
    except InvalidSpec as error:
        return error.expected.rstrip(".")
    except LimitExceeded as error:
        return str(error).rstrip(".")
    return next(map(str, exceeded_quotas(policy.settings, owner, spec, None)), "")
