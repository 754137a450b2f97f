"""Update the limits of a live job. The home sends the update to the job's nodes, and each node checks its own capacity.

A job has at most one update in progress. While its runtime applies the update, a node reserves the larger of the old
and the new request, so that neither the update nor a rollback can fail for lack of capacity. The job's spec changes
once all live tasks have accepted the update. If one task refuses, the others are rolled back.

An update in progress is not durable. After a restart of the home, some tasks may have the new limits, and repeating the
update is safe.

As in Slurm, only operators may extend the time limit of running tasks, because the start times of other jobs were
planned around it.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from math import inf

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.records import put_task
from scheduler.home.home_only_fields import without_home_only_fields
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.home.meters import Meters
from scheduler.model.allocated import grant_on, resized_layout
from scheduler.model.attempt_terms import AttemptTerms
from scheduler.model.errors import JobBusy, LimitExceeded, OperationNotAllowed, OperatorRequired
from scheduler.model.events import UpdateJob
from scheduler.model.job import JobSpec
from scheduler.model.layout import task_label
from scheduler.model.messages import TasksUpdated, UpdateTasks
from scheduler.model.ranges import Ranges, ranges_contain
from scheduler.model.spec.gang import GangAmount
from scheduler.model.spec.queueing import Inherited
from scheduler.model.task import AllocationId
from scheduler.settings.inherited import with_terms, without_inherited
from scheduler.settings.job_limits import exceeded_quotas
from scheduler.settings.shared import Component, Shared

REPEAT_S = 1.0
TIMEOUT_S = 8.0
OUTCOMES_MAX = 1_000
TASKS_MAX = 1_000
PENDING_TASKS_MAX = 500
REVISIONS_PER_BOOT = 1_000_000


class UpdateStatus(msgspec.Struct, frozen=True):
    """The status of an update. Once it is `done`, a non-empty `refusals` gives the reasons why it was rolled back."""

    revision: int
    done: bool = False
    tasks: int = 0
    refusals: tuple[str, ...] = ()
    refused_by: str = ""
    """The first node that refused the update or did not respond."""


@dataclass(slots=True)
class _PendingUpdate:
    """An update in progress.

    The `waiting` attempts must apply `spec`, including its time limit only if `timed` is true.
    """

    revision: int
    spec: JobSpec
    whole_job: bool
    timed: bool
    deadline_s: float
    waiting: dict[AllocationId, str]
    pending_tasks: list[int]
    """The selected tasks that have no live attempt. Their later attempts get the new time limit."""
    applied: dict[AllocationId, str] = field(default_factory=dict)
    refusals: list[str] = field(default_factory=list)
    rolling_back: bool = False
    refused_by: str = ""


class JobUpdates(Component):
    """The home's side of job updates. `commit` durably replaces a job's spec."""

    def __init__(
        self, shared: Shared, jobs: Mapping[int, Job], meters: Meters, commit: Callable[[Effects, Job, JobSpec], None]
    ) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._revision = shared.boot_epoch * REVISIONS_PER_BOOT
        self._meters = meters
        self._commit = commit
        self._in_progress: dict[int, _PendingUpdate] = {}
        self._outcomes: OrderedDict[int, UpdateStatus] = OrderedDict()
        self._timers.handle(job_updates=self.on_timer)

    def on_update_job(self, fx: Effects, job: Job, event: UpdateJob) -> int:
        """Start an update and return its revision. A job without running tasks is updated immediately.

        Raises OperationNotAllowed or OperatorRequired without changing anything.
        """
        self._check(job, event.spec)
        queue_only = event.spec != job.spec and _is_queue_only_change(job.spec, event.spec)
        if event.tasks and (queue_only or event.spec.queueing != job.spec.queueing):
            raise OperationNotAllowed(
                f"Cannot change queueing options for individual tasks of job {job.id}. Update the whole job."
            )
        timed = event.sets_time_limit or event.spec.time_limit_s != job.spec.time_limit_s
        pending = self._pending_tasks(job, event) if timed and event.tasks else []
        if queue_only and not timed:
            waiting = {}
        else:
            waiting = self._affected_attempts(job, event.tasks, required=not pending)
        if timed:
            self._check_time_limit(job, event, waiting)
        self._revision += 1
        revision = self._revision
        update = _PendingUpdate(
            revision=revision,
            spec=event.spec,
            whole_job=not event.tasks,
            timed=timed,
            deadline_s=fx.now + TIMEOUT_S,
            waiting=waiting,
            pending_tasks=pending,
        )
        self._in_progress[job.id] = update
        self._outcomes[job.id] = UpdateStatus(revision)
        self._send_pending(fx, job.id, update)
        self._settle(fx, job.id, update)
        return revision

    def _check(self, job: Job, spec: JobSpec) -> None:
        if job.finished:
            raise OperationNotAllowed(f"Cannot update job {job.id}: it has finished.")
        if job.id in self._in_progress:
            raise JobBusy(f"Another update of job {job.id} is in progress. Try again in a moment.")
        if spec.queueing != job.spec.queueing and not job.waiting:
            raise OperationNotAllowed(f"Cannot change when or where job {job.id} starts: it is no longer waiting.")
        if job.spec.gang is not None and job.spec.gang.components and spec.request != job.spec.request:
            raise OperationNotAllowed(f"Cannot resize job {job.id}: it is heterogeneous. Submit the job again.")
        if job.live and _scaled_amounts(spec) - _scaled_amounts(job.spec):
            raise OperationNotAllowed(
                f"Cannot change the resources per task of job {job.id}: it is running. Change them per node instead."
            )
        if job.tasks and _layout(spec) != _layout(job.spec):
            raise OperationNotAllowed(
                f"Cannot change the node count, task count or aftercorr dependency of job {job.id}: it has already "
                "been placed. Submit the job again."
            )

    def _check_time_limit(self, job: Job, event: UpdateJob, running: Mapping[AllocationId, str]) -> None:
        if event.tasks and job.spec.gang is not None and job.spec.array is None:
            raise OperationNotAllowed(
                f"Cannot change the time limit of individual tasks of job {job.id}: it is a gang. Update the whole job."
            )
        if running and not event.sets_time_limit and event.spec.queueing.partition != job.spec.queueing.partition:
            raise OperationNotAllowed(
                f"The new partition would change the time limit of the running tasks of job {job.id}. "
                "Set the limit explicitly with --time."
            )
        if job.ranges and not event.tasks:
            raise JobBusy(f"Tasks of job {job.id} are starting. Try again in a moment, or hold the job first.")
        for id_ in running:
            limit_s = job.time_limit_of(id_.index, id_.attempt)
            if limit_s == event.spec.time_limit_s:
                continue
            if not event.operator and is_longer(event.spec.time_limit_s, limit_s):
                raise OperatorRequired(
                    "Only operators can extend the time limit of a running job. "
                    f"The limit of job {job.id} is {limit_s:g} seconds."
                )

    def _pending_tasks(self, job: Job, event: UpdateJob) -> list[int]:
        """Return the selected pending tasks of an array, if the update changes only their time limit."""
        if (job.spec.gang is not None and job.spec.array is None) or msgspec.structs.replace(
            event.spec, time_limit_s=job.spec.time_limit_s
        ) != job.spec:
            return []
        selected = (
            job.indices[position] for low, high in job.find_positions(event.tasks) for position in range(low, high + 1)
        )
        waiting = (index for index in selected if index not in job.live and job.is_unfinished(index))
        pending = list(islice(waiting, PENDING_TASKS_MAX + 1))
        if len({*pending, *job.task_time_limits}) > PENDING_TASKS_MAX:
            raise OperationNotAllowed(
                f"At most {PENDING_TASKS_MAX} pending tasks of a job can have their own time limit. "
                "Update the whole job."
            )
        if pending and job.ranges:
            raise JobBusy(f"Tasks of job {job.id} are starting. Try again in a moment, or hold the job first.")
        if pending and is_longer(event.spec.time_limit_s, job.spec.time_limit_s):  # It would block the other tasks too.
            for violation in exceeded_quotas(self._settings, job.record.owner, event.spec, job.exclusive_demand.total):
                raise LimitExceeded(f"Cannot update job {job.id}: {violation.text}.", limit=violation.limit)
        return pending

    def _affected_attempts(self, job: Job, tasks: Ranges, *, required: bool) -> dict[AllocationId, str]:
        selected_by = job.spec.element_of if job.spec.array is not None else job.spec.rank_of
        indices = [index for index in job.live if not tasks or ranges_contain(tasks, selected_by(index))]
        if tasks and required and not indices:
            raise OperationNotAllowed(
                f"None of the selected tasks of job {job.id} is running. "
                "Only the time limit of individual pending tasks "
                "can be changed. Update the whole job, or cancel these tasks and submit them as a new job."
            )
        if len(indices) > TASKS_MAX:
            raise OperationNotAllowed(
                f"Job {job.id} has {len(indices)} running tasks, but at most {TASKS_MAX} can be updated at once."
            )
        for index in indices:
            if phase_of(job.tasks[index]) is not Phase.RUNNING:
                raise JobBusy(f"Task {task_label(index)} of job {job.id} is starting. Try again in a moment.")
        return {AllocationId(job.id, index, job.tasks[index].attempt): job.tasks[index].node for index in indices}

    def status(self, job_id: int) -> UpdateStatus:
        """Return the status of a job's latest update. Raises OperationNotAllowed if there is none."""
        if job_id not in self._outcomes:
            raise OperationNotAllowed(f"No update of job {job_id} was found.")
        return self._outcomes[job_id]

    def on_tasks_updated(self, fx: Effects, node: str, response: TasksUpdated) -> None:
        """Record that a node applied or refused an update for some tasks."""
        update = self._in_progress.get(response.job)
        if update is None or response.revision != update.revision:
            return
        for index, attempt in response.tasks:
            id_ = AllocationId(response.job, index, attempt)
            if update.waiting.get(id_) != node:
                continue
            del update.waiting[id_]
            if not response.cause:
                update.applied[id_] = node
            elif self._jobs[response.job].is_current(id_, node):
                if response.need or response.free:
                    amounts = f": needs {response.need} more, free {response.free}"
                else:
                    amounts = ""
                note = " keeps the new limits" if update.rolling_back else ""
                update.refusals.append(f"task {task_label(index)} on {node}{note}: {response.cause}{amounts}")
                update.refused_by = update.refused_by or node
        self._settle(fx, response.job, update)

    def on_timer(self, fx: Effects, job_id: int) -> None:
        """Resend the update to the nodes that have not responded. After the deadline, treat them as having refused."""
        update = self._in_progress.get(job_id)
        job = self._jobs.get(job_id)
        if update is None:
            return
        for id_, node in list(update.waiting.items()):
            if job is None or not job.is_current(id_, node):
                del update.waiting[id_]
            elif fx.now >= update.deadline_s:
                del update.waiting[id_]
                update.applied[id_] = node  # It may have applied it, so roll it back.
                note = " may keep the new limits" if update.rolling_back else ""
                update.refusals.append(f"task {task_label(id_.index)} on {node}{note}: no response")
                update.refused_by = update.refused_by or node
        self._send_pending(fx, job_id, update)
        self._settle(fx, job_id, update)

    def _send_pending(self, fx: Effects, job_id: int, update: _PendingUpdate) -> None:
        by_node: dict[tuple[str, float | None, AttemptTerms | None, int], list[tuple[int, int]]] = {}
        for id_, node in update.waiting.items():
            current_s = self._jobs[job_id].time_limit_of(id_.index, id_.attempt)
            if update.timed and not update.rolling_back:
                limit_s = update.spec.time_limit_s
            else:
                limit_s = current_s
            element = update.spec.element_of(id_.index) if update.spec.differs_by_element else 0
            terms = _updated_terms(self._jobs[job_id], update, id_)
            by_node.setdefault((node, limit_s, terms, element), []).append((id_.index, id_.attempt))
        for (node, limit_s, terms, _), tasks in by_node.items():
            first_index, _ = tasks[0]
            spec = with_terms(update.spec, terms)
            own = without_inherited(spec, spec.queueing.inherited or Inherited())
            spec = msgspec.structs.replace(spec, constraints=own.constraints)  # The node may have left the partition.
            spec = without_home_only_fields(self._jobs[job_id].spec_for_node(first_index, spec))
            spec = msgspec.structs.replace(spec, time_limit_s=limit_s)
            fx.send(node, UpdateTasks(job_id, update.revision, spec, tuple(tasks)))
        if by_node:
            self._timers.set(("job_updates", job_id), fx.now + REPEAT_S)

    def _settle(self, fx: Effects, job_id: int, update: _PendingUpdate) -> None:
        """Commit or roll back an update once all nodes have responded."""
        if update.waiting:
            return
        job = self._jobs.get(job_id)
        if update.refusals and update.applied and not update.rolling_back and job is not None:
            self._roll_back(fx, job, update)
            return
        del self._in_progress[job_id]
        self._timers.cancel(("job_updates", job_id))
        if not update.refusals and job is not None:
            self._commit_update(fx, job, update)
        self._outcomes[job_id] = UpdateStatus(
            update.revision,
            done=True,
            tasks=len(update.applied),
            refusals=tuple(update.refusals),
            refused_by=update.refused_by,
        )
        self._outcomes.move_to_end(job_id)
        while len(self._outcomes) > OUTCOMES_MAX:
            self._outcomes.popitem(last=False)
        fx.job_changed(job_id)

    def _commit_update(self, fx: Effects, job: Job, update: _PendingUpdate) -> None:
        for id_ in update.applied:
            terms = _updated_terms(job, update, id_)
            spec = job.spec_for_node(id_.index, with_terms(update.spec, terms))
            former = job.task(id_.index)
            grant = former.grant and grant_on(spec, spec.request, self._view.allocatable(former.node))
            self._meters.on_resized(fx, id_, spec.request, grant)
            if not job.is_current(id_, update.applied[id_]):
                continue
            record = msgspec.structs.replace(former, terms=terms, grant=grant)
            if record.layout and (update.whole_job or job.spec.array is not None):
                layout = resized_layout(with_terms(update.spec, terms), record.layout)
                record = msgspec.structs.replace(record, layout=layout)
            if record != job.tasks[id_.index]:
                job.put(id_.index, record)
                put_task(fx, job.id, id_.index, record)
        if update.timed:
            job.record = msgspec.structs.replace(job.record, own_time_limits=_time_limit_overrides(job, update))
        if update.whole_job:
            self._commit(fx, job, update.spec)
        else:
            self._commit(fx, job, job.spec)

    def _roll_back(self, fx: Effects, job: Job, update: _PendingUpdate) -> None:
        self._revision += 1
        update.revision = self._revision
        update.spec = job.spec
        update.rolling_back = True
        update.waiting, update.applied = update.applied, {}
        update.deadline_s = fx.now + TIMEOUT_S
        self._send_pending(fx, job.id, update)


def _updated_terms(job: Job, update: _PendingUpdate, id_: AllocationId) -> AttemptTerms | None:
    """Return an attempt's terms with the values that an update changes. It stays in its partition."""
    terms = job.task(id_.index).terms_of(id_.attempt)
    if terms is None or terms.element is None or update.rolling_back:
        return terms
    element = terms.element
    if (update.spec.request, update.spec.limit) != (job.spec.request, job.spec.limit):
        spec = job.with_task_size(update.spec, id_.index)
        element = msgspec.structs.replace(element, request=spec.request, limit=spec.limit)
    if update.timed:
        element = msgspec.structs.replace(element, time_limit_s=update.spec.time_limit_s)
    return AttemptTerms(terms.partition, element)


def is_longer(limit_s: float | None, other_s: float | None) -> bool:
    return (limit_s or inf) > (other_s or inf)


def _time_limit_overrides(job: Job, update: _PendingUpdate) -> tuple[tuple[int, int, float | None], ...]:
    """Return the per-attempt time limits that differ from the job's after an update.

    This includes attempts that started while the update was in progress.
    """
    limits = {(index, attempt): limit_s for index, attempt, limit_s in job.record.own_time_limits}
    for index in job.live:  # Move live attempts last, so that finished ones are dropped first.
        id_ = index, job.tasks[index].attempt
        limits[id_] = limits.pop(id_, job.record.time_limit_of(*id_))
    limits |= {(id_.index, id_.attempt): update.spec.time_limit_s for id_ in update.applied}
    job_limit_s = update.spec.time_limit_s if update.whole_job else job.spec.time_limit_s
    if update.whole_job:
        pending_limits: dict[int, float | None] = {}
    else:
        pending_limits = job.task_time_limits | dict.fromkeys(update.pending_tasks, update.spec.time_limit_s)
    for (index, attempt), limit_s in list(limits.items()):
        # The record of a task's last attempt stays true.
        if not attempt and index not in pending_limits and job.task(index).attempt:
            limits.setdefault((index, job.task(index).attempt), limit_s)
    of_attempts = [
        (index, attempt, limit_s)
        for (index, attempt), limit_s in limits.items()
        if attempt and limit_s != pending_limits.get(index, job_limit_s)
    ]
    # Attempt 0 stands for all later attempts of a task.
    of_pending = [(index, 0, limit_s) for index, limit_s in pending_limits.items() if limit_s != job_limit_s]
    return (*of_attempts[-TASKS_MAX:], *of_pending)


def _scaled_amounts(spec: JobSpec) -> set[tuple[str, int]]:
    per_task = spec.gang.per_task if spec.gang is not None else None
    return {(name, amount) for name, amount in (per_task or GangAmount()).request.items() if amount}


def _layout(spec: JobSpec) -> tuple[object, ...]:
    """Return the parts of a spec that determine its set of tasks and their per-task dependency."""
    gang = spec.gang
    if gang is not None and gang.per_task is not None:
        gang = msgspec.structs.replace(gang, per_task=GangAmount(), per_gpu=GangAmount())
    return gang, spec.script and spec.script.tasks, spec.queueing.per_task


def _is_queue_only_change(former: JobSpec, spec: JobSpec) -> bool:
    """Return whether two specs differ only in fields that affect queueing and not the running tasks."""
    names = ("priority", "array", "queueing", "constraints", "script", "nodes_needed")
    queue_fields = {name: getattr(former, name) for name in names}
    return msgspec.structs.replace(spec, **queue_fields) == former
