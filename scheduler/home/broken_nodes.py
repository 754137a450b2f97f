"""Keep jobs away from nodes on which only their own failures show a fault, such as a missing mount.

Bin packing favors such a node, because its tasks exit at once and leave it empty. All decisions apply to one cohort
(see `Cohort`), so one user's failures never take a node away from other users. `failure_streaks.py` weighs the
evidence.
"""

from dataclasses import dataclass, field
from itertools import islice
from math import inf

from scheduler.core.effects import Effects
from scheduler.home.failure_streaks import FailureStreaks, Streak
from scheduler.home.jobs import Job
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.home.unfit_nodes import EXCLUDED_MAX
from scheduler.model.job import Constraint, JobKind, Operator
from scheduler.model.messages import TasksFailHere
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.task import ATTEMPT_HISTORY_MAX, Result
from scheduler.placement.engine import fit_count
from scheduler.placement.gang_nodes import fits_when_idle

AVOID_BELOW = 0.1
REPORT_BELOW = 0.001
"""The thresholds for `expected_by_chance`. Avoiding a healthy node costs less than alerting an operator."""
RUNNING_SAMPLE = 64
"""The number of running tasks that count as evidence, because failures arrive long before the first success."""
FAULT_RETRIES = 2
"""The number of retries after which a node with a fault of its own counts as tried."""
INCONCLUSIVE_STARTS_MAX = 12
"""The number of starts after which a failing task may stop waiting for faulty or busy nodes."""
REVIEW_S = 5.0
REVIEWED_JOBS_MAX = 256
"""The number of a cohort's waiting jobs that each periodic review updates. The rest follow as these jobs start."""
FORGET_S = 3600.0
"""The time without failures after which the streaks of separate jobs expire."""
REPORT_S = 60.0
PROBE_S = 600.0
PROBE_FACTOR = 4
"""An avoided node receives one task after `PROBE_S`. Each further interval is this many times longer."""
IDLE_PROBE_S = 30.0
"""The interval between probes while the cohort runs nowhere else."""

CohortKey = tuple[str, str, int]
"""The owner, the image, and the ID of an array or 0."""


def cohort_key(job: Job) -> CohortKey:
    array_id = job.id if job.spec.array is not None else 0
    return job.record.owner, job.spec.image, array_id


@dataclass(slots=True)
class Cohort:
    """The tasks whose results count as evidence about the same nodes.

    The elements of an array form a cohort. So do one user's other batch jobs with the same image, because workflow
    engines submit a job for each step. A cohort never spans users or home nodes, and is not durable.
    """

    key: CohortKey
    array: Job | None = None
    streaks: FailureStreaks = field(default_factory=FailureStreaks)
    succeeded_jobs: int = 0
    failed_s: float = 0.0
    """The time of the latest failure."""
    running: dict[int, Job] = field(default_factory=dict)
    waiting: dict[int, Job] = field(default_factory=dict)
    """The waiting jobs whose constraints depend on the streaks."""

    @property
    def successes(self) -> int:
        if self.array is None:
            return self.succeeded_jobs
        return self.array.succeeded_count

    @property
    def is_obsolete(self) -> bool:
        if self.array is not None:
            return self.array.finished
        return not (self.running or self.waiting or self.streaks.by_node)

    def track(self, job: Job) -> None:
        """Update the indexes after a job has changed."""
        if job.slots:
            self.running[job.id] = job
        else:
            self.running.pop(job.id, None)
        if job.failing_nodes and job.placeable:
            self.waiting[job.id] = job
        else:
            self.waiting.pop(job.id, None)


class BrokenNodes(HomeComponent):
    """Records the results of batch tasks, and decides which nodes each job avoids."""

    def __init__(self, actions: TaskActions) -> None:
        super().__init__(actions)
        self._cohorts: dict[CohortKey, Cohort] = {}
        self._timers.handle(broken_nodes=self._on_timer)

    def record(self, fx: Effects, job: Job, name: str, result: Result) -> None:
        """Count the result of an attempt on the node `name`."""
        if name in job.unfit:
            job.unfit[name].failed_start = None
        if job.spec.kind is not JobKind.BATCH:
            return
        cohort = self._cohort_of(job)
        if result.success:
            if job.streaks is not None and job.streaks.succeeded(name):
                job.unfit.pop(name, None)
                job.resend_to_leader()
            cohort.streaks.succeeded(name)
            cohort.succeeded_jobs += 1
            return
        node = self._view.get(name)
        if node is None or result.timed_out or result.oom_killed:
            return
        slots = fit_count(job.spec.request, node.largest)
        if job.streaks is None:
            job.streaks = cohort.streaks if cohort.array is not None else FailureStreaks()
        job.streaks.failed(name, slots).note_failure(result, fx.now)
        # The member of a gang that fails first is often not the one on the broken node.
        if cohort.array is None and job.spec.gang is None:
            cohort.streaks.failed(name, slots).note_failure(result, fx.now)
        cohort.failed_s = fx.now
        self._judge(fx, cohort)
        self._timers.set_if_unset(("broken_nodes", cohort.key), fx.now + REVIEW_S)
        if job.placeable:
            job.resend_to_leader()

    def may_start_elsewhere(self, fx: Effects, job: Job, index: int) -> bool:
        """Return whether another node is worth trying for a task that has just failed before its command started."""
        if job.streaks is None:
            return False
        broken = {name: streak for name, streak in job.streaks.by_node.items() if streak.cannot_start}
        tried = failed_start_nodes(job, index)
        # A node on which other tasks cannot start either is no evidence against this task.
        otherwise_healthy = [name for name in tried if name not in broken or broken[name].length == 1]
        if len(otherwise_healthy) >= ATTEMPT_HISTORY_MAX or len(broken) > EXCLUDED_MAX:
            return False
        if self._fails_on_most_nodes(fx, job, broken):
            return False
        excluded = tried.union(broken)
        # Failures on several nodes point to the task, so waiting for the repair of another node would not help.
        if len(excluded) > 1 or job.tasks[index].attempt >= INCONCLUSIVE_STARTS_MAX:
            excluded.update(name for name, node in job.unfit.items() if node.has_fault and node.times >= FAULT_RETRIES)
        return self._is_feasible_without(fx, job, excluded)

    def _fails_on_most_nodes(self, fx: Effects, job: Job, broken: dict[str, Streak]) -> bool:
        """Return whether a job has started nowhere, and has failed too widely to wait for the remaining, busy nodes.

        A few nodes prove nothing, because in a full cluster only the broken ones have capacity.
        """
        assert job.streaks is not None
        if sum(streak.length for streak in broken.values()) < INCONCLUSIVE_STARTS_MAX:
            return False
        if job.succeeded_count or _running_on_healthy_nodes(job, job.streaks):
            return False
        constraints = self._job_policy.constraints(job.spec, fx.now)
        untried = (node.name for node in self._view.nodes() if node.name not in broken)
        eligible = (name for name in untried if self._view.is_feasible_on(name, job.spec.request, constraints))
        eligible_count = len(list(islice(eligible, len(broken))))  # Counting further would not change the result.
        return eligible_count < len(broken)

    def allowed_on(self, fx: Effects, job: Job, node: str, count: int) -> int:
        """Return how many of `count` tasks a node may receive. The leader's constraints for the job can be outdated."""
        cohort = self._cohorts.get(cohort_key(job))
        if cohort is None or node not in cohort.streaks.long:
            return count
        self._judge(fx, cohort)
        self.review(fx, job)
        if node in job.avoided_nodes:
            self._task_actions.mark_changed(fx, job)
            return 0
        streak = cohort.streaks.long[node]
        if not (streak.is_probe_due and self._has_alternative(fx, job)):
            return count
        streak.tried_s = fx.now
        streak.is_probe_due = False
        if cohort.running:
            streak.probes += 1
        return 1

    def review(self, fx: Effects, job: Job) -> bool:
        """Apply the evidence of a job's cohort to the job, and return whether its constraints have changed.

        A backlog is updated lazily, as the queue leader offers the failing node to each of its jobs.
        """
        if job.spec.kind is not JobKind.BATCH:
            return False
        cohort = self._cohort_of(job)
        former_nodes = job.failing_nodes, list(job.avoided_nodes)
        job.failing_nodes = tuple(islice(cohort.streaks.long, EXCLUDED_MAX))
        cohort.track(job)
        if cohort.array is not None:
            self._judge(fx, cohort)
        streaks = cohort.streaks.long
        suspects = {node: streaks[node] for node in job.failing_nodes if streaks[node].is_suspect}
        if suspects and not self._has_alternative(fx, job):
            suspects = {}
        job.avoided_nodes = {node: streak for node, streak in suspects.items() if not streak.is_probe_due}
        # Separate jobs can run different programs, so their failures are too weak a reason to alert an operator.
        if cohort.array is not None:
            for node, streak in suspects.items():
                is_due = fx.now >= streak.reported_s + REPORT_S
                if is_due and cohort.streaks.expected_by_chance(streak, cohort.successes) < REPORT_BELOW:
                    self._report(fx, job, node, streak)
        self._drop_if_obsolete(cohort)
        has_changed = not job.finished and former_nodes != (job.failing_nodes, list(job.avoided_nodes))
        if has_changed:
            job.resend_to_leader()
        return has_changed

    def _cohort_of(self, job: Job) -> Cohort:
        key = cohort_key(job)
        if key not in self._cohorts:
            self._cohorts[key] = Cohort(key, job if job.spec.array is not None else None)
        return self._cohorts[key]

    def _drop_if_obsolete(self, cohort: Cohort) -> None:
        if cohort.is_obsolete:
            self._cohorts.pop(cohort.key, None)
            self._timers.cancel(("broken_nodes", cohort.key))

    @staticmethod
    def _judge(fx: Effects, cohort: Cohort) -> None:
        """Decide which long streaks chance does not explain, and which of their nodes are due for a probe."""
        streaks = cohort.streaks
        if not streaks.long:
            return
        running = islice(cohort.running.values(), RUNNING_SAMPLE)
        healthy_tasks = cohort.successes + sum(_running_on_healthy_nodes(job, streaks) for job in running)
        for streak in islice(streaks.long.values(), EXCLUDED_MAX):
            streak.is_suspect = streaks.expected_by_chance(streak, healthy_tasks) < AVOID_BELOW
            probe_s = PROBE_S * PROBE_FACTOR**streak.probes if cohort.running else IDLE_PROBE_S
            streak.is_probe_due = streak.is_suspect and fx.now >= streak.tried_s + probe_s

    def _has_alternative(self, fx: Effects, job: Job) -> bool:
        excluded = set(job.failing_nodes)
        if job.spec.array is None:
            excluded.update(job.unfit)  # The rest of its cohort may succeed on nodes where this job cannot start.
        return self._is_feasible_without(fx, job, excluded)

    def _report(self, fx: Effects, job: Job, node: str, streak: Streak) -> None:
        has_tasks = any(attempt.job == job.id for attempt in self._attempts.on_node(node))
        if has_tasks or any(bound.node == node for bound in job.ranges.values()):
            return  # They may still succeed.
        if streak.reported_s == -inf:
            text = format_notice_text(f"avoiding {node} after {streak.length} failures in a row", streak.reason)
            fx.notify(Notice(NoticeKind.JOB_AVOIDS_NODE, text, node=node, job=job.id, owner=job.record.owner))
        streak.reported_s = fx.now
        fx.send(node, TasksFailHere(streak.length, job.succeeded_count))

    def _on_timer(self, fx: Effects, key: CohortKey) -> None:
        cohort = self._cohorts[key]
        if cohort.array is None and fx.now >= cohort.failed_s + FORGET_S:
            cohort.streaks = FailureStreaks()
            cohort.succeeded_jobs = 0
        if cohort.streaks.by_node or cohort.waiting:
            self._timers.set(("broken_nodes", key), fx.now + REVIEW_S)
        self._judge(fx, cohort)
        if cohort.array is not None:
            jobs = [cohort.array]
        else:
            jobs = list(islice(cohort.waiting.values(), REVIEWED_JOBS_MAX))
        for job in jobs:
            if self.review(fx, job):
                self._task_actions.mark_changed(fx, job)
        self._drop_if_obsolete(cohort)

    def _is_feasible_without(self, fx: Effects, job: Job, excluded: set[str]) -> bool:
        elsewhere = Constraint("node", Operator.NOT_IN, tuple(sorted(excluded)))
        constraints = (*self._job_policy.constraints(job.spec, fx.now), elsewhere)
        return fits_when_idle(self._view, job.spec, constraints)


def failed_start_nodes(job: Job, index: int) -> set[str]:
    """Return the node of a task's current attempt, and the nodes on which its earlier attempts could not start."""
    record = job.tasks[index]
    earlier = {attempt.node for attempt in record.previous if attempt.result and attempt.result.not_started}
    return earlier | {record.node}


def _running_on_healthy_nodes(job: Job, streaks: FailureStreaks) -> int:
    nodes = [job.tasks[index].node for index in islice(job.live, RUNNING_SAMPLE)]
    for bound in islice(job.ranges.values(), RUNNING_SAMPLE):
        nodes += [bound.node] * bound.slots
    return sum(node not in streaks.by_node for node in nodes)
