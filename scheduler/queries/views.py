"""Read-only views of jobs, tasks, nodes and the queue. node/api/schema/documents.py defines their JSON form."""

from typing import NamedTuple

import msgspec

from scheduler.executor.occupant import Occupant
from scheduler.home.aliases import JobAlias
from scheduler.model.checkpoint import Checkpoint
from scheduler.model.condition import NO_CONDITION, Condition, FreezeTotals
from scheduler.model.evictions import Eviction
from scheduler.model.gpu_usage import GpuUsage
from scheduler.model.job import FormerTerms, JobSpec, State
from scheduler.model.reasons import Limit
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.shape import Layout
from scheduler.model.spec.rows import RowSize
from scheduler.model.task import (
    NO_ENDPOINT,
    AttemptOutput,
    Endpoint,
    Failure,
    PreviousAttempt,
    Resize,
    Result,
)
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Membership
from scheduler.queue.leader import QueueLeader


class TaskView(msgspec.Struct, frozen=True):
    index: int
    state: State
    node: str
    attempt: int
    exit_code: int | None
    reason: str
    result: Result | None = None
    reach: Endpoint = NO_ENDPOINT
    condition: Condition = NO_CONDITION
    started_unix_s: float = 0.0
    previous: tuple[PreviousAttempt, ...] = ()
    time_limit_s: float | msgspec.UnsetType | None = msgspec.UNSET
    """The task's time limit, if it differs from the job's."""
    preempted_unix_s: float = 0.0
    former_terms: tuple[FormerTerms, ...] = ()
    resize: Resize | None = None
    evictions: tuple[Eviction, ...] = ()
    raised_memory_bytes: int = 0
    checkpoint: Checkpoint | None = None
    checkpoint_problem: str = ""
    previous_limits_s: dict[int, float | None] = {}
    """The time limits of earlier attempts that differ from the task's, by attempt."""
    layout: Layout = ()
    attempts_with_lost_member: tuple[int, ...] = ()
    """For a gang in an array, the earlier attempts in which no node observed the exit of another member."""
    own_terms: dict[int, FormerTerms] = {}
    """By attempt, the terms that differ from what the job and `former_terms` imply."""
    continued: tuple[AttemptOutput, ...] = ()
    eligible_unix_s: float = 0.0
    grants: dict[int, tuple[tuple[str, Resources], ...]] = {}
    """By exclusive attempt, the node and grant of the task, or of all members if it stands for a gang in an array."""

    @property
    def freeze_totals(self) -> FreezeTotals:
        """The number and total duration of the latest attempt's completed freezes for higher-tier jobs."""
        totals = self.result.stood if self.result is not None else self.condition.freeze_totals
        return totals or FreezeTotals()


class JobFacts(msgspec.Struct, frozen=True):
    """The fields that all views of a job have. `counts` is the number of tasks in each state."""

    id: int
    name: str
    home: str
    state: State
    owner: str
    submitted_unix_s: float
    counts: dict[State, int]


class JobSummary(JobFacts, frozen=True):
    """One row of a job list."""

    frozen: int = 0
    """The number of frozen tasks. They also count as running."""
    unhealthy: int = 0
    spec: JobSpec | None = None
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    waits_for: str = ""
    """The kind of reason why the job is waiting: the kind of a `PendingReason`, or "limit", "priority" or
    "resources".
    """
    why: str = ""
    why_code: str = ""
    """The `PendingReason.code`, or "licence" if the job waits for a licence."""
    tasks: tuple[TaskView, ...] = ()
    """The tasks that the list request selected."""
    untouched: tuple[int, int] | None = None
    """The first and last index among the tasks that were never attempted."""
    untried: dict[str, str] = {}
    untried_sizes: tuple[tuple[str, RowSize], ...] = ()
    """The waiting tasks of `untried` for each size, if the job has `row_sizes` and its tasks are listed."""
    """The tasks that were never attempted, as lists such as `0-24,30`, keyed by "waiting", "held" and "cancelled"."""
    schedule: str = ""
    unschedulable: str = ""
    """The main reason why the waiting tasks could not start even on idle nodes, or "" if they could."""
    task_time_limits: dict[int, float | None] = {}
    qos_priority: int = 0
    billing_weights: dict[str, float] = {}
    former_billing_weights: dict[str, dict[str, float]] = {}
    dependency_states: tuple[str, ...] = ()
    """The state of each dependency in the spec: "satisfied", "failed" or "pending"."""
    cancelled_by: str = ""
    why_limit: Limit | None = None
    operator_holds: str = ""
    """The array tasks that an operator has held individually, as a list such as `0-24,30`."""
    nodes: tuple[str, ...] = ()
    """The nodes that run the job's tasks, or the node on which its only task has finished."""
    imposed_constraints: tuple[int, ...] = ()
    """The positions of the spec's constraints that the job's partition or reservation has added."""
    aliases: tuple[JobAlias, ...] = ()
    """The IDs in the list request that select this job, other than its own."""
    eligible_unix_s: float | None = None
    """The time from which the job may start, if that is not its submission. 0 means that it is not eligible."""
    rerun_of: int = 0
    rerun: int = 0
    """The newest job that repeats this one."""


class JobView(JobFacts, frozen=True):
    """The full view of a job. `tasks` has the requested tasks, including array tasks that were never attempted."""

    spec: JobSpec
    tasks: tuple[TaskView, ...]
    last_failure: Failure | None = None
    schedule: str = ""


class NodeStatus(msgspec.Struct, frozen=True):
    """A node's membership state and its latest report. The report is None until the first one arrives."""

    name: str
    number: int
    state: Membership
    report: Report | None


class HeldTask(msgspec.Struct, frozen=True):
    """A task as seen by the node that runs it."""

    job: int
    index: int
    attempt: int
    name: str
    owner: str
    home: str
    running: bool
    started_unix_s: float
    cpu_milli: int
    memory_bytes: int
    ended: str = ""
    """A description of the result that the home has not acknowledged yet, or "" while the task is running."""
    home_away: str = ""
    """The reason why the home is unreachable or has no record of the task, or "" if neither applies."""
    used_cpu_milli: int | None = None
    """The mean CPU use during the last sampling interval, or None if the task has not been measured."""
    used_memory_bytes: int | None = None
    gpu: GpuUsage | None = None
    """The usage of its GPUs since its start, or None if it has none."""
    gpu_part_bytes: int = 0
    """The memory that it may use on a shared GPU, or 0 if it has no part of one."""


class QueueLength(NamedTuple):
    """The leader's queue statistics."""

    known: int
    """The total number of pending jobs."""
    waiting: int
    """The number of pending jobs that later jobs must wait behind."""
    queued: int
    """The number of jobs that are queued for placement."""
    oldest_wait_s: float
    startable_wait_s: float = 0.0
    """The waiting time of the oldest job for which capacity is available.

    In a healthy cluster, such a job starts immediately.
    """


class WaitingView(msgspec.Struct, frozen=True):
    """A job in the leader's queue. `cpu_milli` and `memory_bytes` are the request of each task."""

    job: int
    home: str
    wanted: int
    priority: int
    position: int
    """0 is the head of the queue. -1 means that the job is set aside, or that all its directives are in flight."""
    owner: str = ""
    account: str = ""
    waiting_s: float = 0.0
    quota: str = ""
    """The exhausted quota for which the job is set aside, if any."""
    start_in_s: float | None = None
    """The time until the job's reservation starts, or None if it has no reservation."""
    making_room: int = 0
    """The number of nodes on which lower-tier tasks are being preempted for the job."""
    tier: int = 0
    priority_s: float = 0.0
    share_s: float = 0.0
    """Within a tier, jobs are ordered by the sum of `waiting_s`, `priority_s` and `share_s`."""
    cpu_milli: int = 0
    memory_bytes: int = 0


def held_task(held: Occupant, home_status: str) -> HeldTask:
    """Return the view of a local task that is running, or whose result the home has not acknowledged."""
    allocation = held.allocation
    result = held.result
    return HeldTask(
        job=allocation.id.job,
        index=allocation.id.index,
        attempt=allocation.id.attempt,
        name=allocation.spec.name,
        owner=allocation.owner,
        home=allocation.home,
        running=held.running,
        started_unix_s=held.started_unix_s if result is None else result.started_unix_s,
        cpu_milli=allocation.spec.request.cpu_milli,
        memory_bytes=allocation.spec.request.memory_bytes,
        ended=result.describe() if result is not None else "",
        home_away=home_status,
        gpu=held.gpu,
        gpu_part_bytes=allocation.gpu_part_bytes,
    )


def startable_wait_s(leader: QueueLeader, view: ClusterView, now: float) -> float:
    """Return the longest waiting time among the jobs that could start now.

    These are the jobs that already have a placement directive, and the head of the queue if it fits on a node.
    """
    waitlist = leader.waitlist
    startable = [entry for entry in waitlist.entries.values() if entry.directives]
    if waitlist.queue:
        first = waitlist.first()
        eq_class = first.queued.eq_class
        if not eq_class.nodes and view.place(eq_class.amount, eq_class.constraints, 1, first.queued.job):
            startable.append(first)
    return max((now - entry.queued.rank.since_s for entry in startable), default=0.0)
