"""Invariant checkers that observe every commit, message and container in a fault simulation.

The checkers do not trust the state machines' own records. A node's load is computed from the containers that are
actually running, and a task's recorded result is compared with its container's actual result. Each failed check
produces a `Violation`. The simulation continues afterwards, so one seed reveals all of its violations.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from scheduler.core.records import ALLOCATIONS, JOBS, META, RANGE, TASKS, AllocationRecord, parse_task_key
from scheduler.home.task_ranges import RangeRecord
from scheduler.model.actions import Change, Put
from scheduler.model.codec import decode
from scheduler.model.condition import SUSPENDED
from scheduler.model.gossip import LeaderStatus, decode_gossip
from scheduler.model.job import JobRecord, JobSpec, OnLost, State
from scheduler.model.job_id import home_number
from scheduler.model.messages import Admit, BindRange, EndedAck
from scheduler.model.ranges import RangeSequence, size
from scheduler.model.resources import WHOLE, Resources
from scheduler.model.schedule import parse_run_key, run_key
from scheduler.model.spec.queueing import After, Dependency, Queueing
from scheduler.model.task import Allocation, AllocationId, Result, TaskRecord
from scheduler.model.task_range import FIRST_ATTEMPT
from scheduler.queue.leader import NODE_NUMBER_RADIX
from sim.checks.gpus import gpu_errors
from sim.checks.guarantees import (
    Attempt,
    Violation,
    attempt_errors,
    capacity_errors,
    job_id_errors,
    result_errors,
    schedule_errors,
    writer_errors,
)
from sim.checks.policy import is_dependency_met, is_freezable
from sim.faults.gpus import SHARING
from sim.faults.host import Host
from sim.faults.interfaces import Disk, WorldView
from sim.faults.layouts import layout_errors, stored_members
from sim.faults.plan import PARTITIONS, PREEMPTED_MAX, VOLUME

_task = msgspec.msgpack.Decoder(TaskRecord)
_job = msgspec.msgpack.Decoder(JobRecord)
_held = msgspec.msgpack.Decoder(AllocationRecord)


def _without_late_results(old: TaskRecord, new: TaskRecord) -> TaskRecord:
    """Return `new` without late results.

    A cancelled or replaced attempt may receive its result after the task has finished. A lost one may receive its
    times.
    """
    has_only_times = old.state is State.LOST and new.result is not None and new.result.exit_code is None
    late = (old.state is State.CANCELLED or has_only_times) and old.result is None
    previous = tuple(
        msgspec.structs.replace(after, result=None) if before.result is None else after
        for before, after in zip(old.previous, new.previous, strict=True)
    )
    return msgspec.structs.replace(new, result=None if late else new.result, previous=previous)


class JobIdentity(NamedTuple):
    """The fields that distinguish two jobs that have the same ID."""

    home: str
    owner: str
    name: str
    submitted_unix_s: float


def _tier(spec: JobSpec) -> int:
    return PARTITIONS.get(spec.queueing.partition, 0)


class Checkers:
    """Observes all externally visible effects of the state machines and records violations."""

    def __init__(self, world: WorldView[Host]) -> None:
        self._world = world
        self.violations: list[Violation] = []
        self._newest: dict[tuple[int, int], int] = {}
        self._results: dict[AllocationId, Result | None] = {}
        self.started: dict[AllocationId, str] = {}
        self._last_writers: dict[tuple[int, int], AllocationId] = {}
        self._load: defaultdict[str, Resources] = defaultdict(Resources)
        self._requests: dict[AllocationId, Resources] = {}
        self._epochs: dict[int, tuple[str, int]] = {}
        self._runs: dict[tuple[str, str, int], int] = {}
        self.preempted = 0
        self.frozen_ever = 0
        self.in_ranges = 0
        self._bound: set[tuple[int, int]] = set()
        """Tasks that were assigned in ranges.

        Their first attempts are recorded only after they have, or may have, started.
        """
        self._identities: dict[int, JobIdentity] = {}
        self._homes: dict[int, str] = {}
        self._ran: dict[AllocationId, JobIdentity] = {}
        self.lost: set[int] = set()
        """Jobs that are no longer in their home's ledger."""
        self.rolled_back: set[int] = set()
        """Jobs that were rolled back to an older state. Their later attempts are forgotten and may be repeated."""
        self.clashed: set[int] = set()
        """Node numbers that two nodes held at the same time."""
        self.acknowledged: dict[int, str] = {}
        self.cancelled: dict[int, None] = {}

    @property
    def runs(self) -> int:
        """The number of scheduled runs that were started."""
        return len(self._runs)

    def report_violation(self, guarantee: str, text: str) -> None:
        self._world.note("world", f"VIOLATION of {guarantee}: {text}")
        self.violations.append(Violation(self._world.kernel.now, guarantee, text))

    # --- Ledger writes

    def committing(self, node: str, change: Change, disk: Disk) -> None:
        """Check a change that is about to become durable."""
        if change.table in (JOBS, TASKS):
            job = int(change.key.split(".")[0])
            if not any(writer_errors(self._world.hosts[node].number, [job])):
                self._homes.setdefault(job, node)
            if self._homes.get(job) != node:
                self.report_violation(
                    "a home is the only writer of its jobs", f"{node} writes {change.table} {change.key}"
                )
        if isinstance(change, Put) and change.table == TASKS:
            self._task_written(node, change, disk)
        if isinstance(change, Put) and change.table == JOBS:
            self._job_written(node, change, disk)
        if isinstance(change, Put) and change.table == META and change.key.startswith(RANGE):
            self._range_written(node, change, disk)
        if not isinstance(change, Put) and change.table == JOBS:
            self._job_dropped(node, change.key, disk)

    def _range_written(self, node: str, change: Put, disk: Disk) -> None:
        record = msgspec.msgpack.decode(change.value, type=RangeRecord)
        row = disk[JOBS].get(str(record.id.job))
        if change.key not in disk[META] and row is not None and _job.decode(row).held:
            self.report_violation("held jobs do not start", f"{node} assigns {change.key} of a held job")
        self._bound.update((record.id.job, index) for index in RangeSequence(record.indices))

    def _job_dropped(self, node: str, key: str, disk: Disk) -> None:
        """Check that a job is deleted only after all of its tasks have finished."""
        record = _job.decode(disk[JOBS][key])
        rows = [_task.decode(disk[TASKS][f"{key}.{i}"]) for i in record.spec.indices() if f"{key}.{i}" in disk[TASKS]]
        # A job that is cancelled by an unmet dependency and deleted in the same commit has no row that shows this.
        doomed = not rows and bool(record.spec.queueing.after)
        is_complete = (
            record.cancelled or doomed or len(rows) + size(record.cancelled_tasks) == len(record.spec.indices())
        )
        if not all(row.state.final for row in rows) or not is_complete:
            self.report_violation(
                "acknowledged changes are durable", f"{node} deletes job {key}, which has not finished"
            )
        if not self._world.plan.features.short_history:
            self.report_violation(
                "acknowledged changes are durable", f"{node} deletes job {key} although its history is not full"
            )

    def on_isolated_job_write(self, node: str, change: Put, disk: Disk) -> None:
        """Check a job written by an isolated home whose name has been reused.

        The job exists only in that host's directory.
        """
        job = int(change.key)
        self._homes.setdefault(job, node)
        if job not in self.rolled_back:
            self.lost.add(job)
        self._job_written(node, change, disk)

    def _job_written(self, node: str, change: Put, disk: Disk) -> None:
        record = _job.decode(change.value)
        identity = JobIdentity(node, record.owner, record.spec.name, record.submitted_unix_s)
        former = self._identities.setdefault(record.id, identity)
        for error in job_id_errors([(record.id, former), (record.id, identity)]):
            self.report_violation("job IDs are never reused", error)
            self._identities[record.id] = identity
        schedule, scheduled_time = parse_run_key(record.key)
        scheduled = schedule and record.key == run_key(schedule, scheduled_time)  # Manual runs may share a second.
        if scheduled:
            run = record.owner, schedule, scheduled_time
            first_job = self._runs.setdefault(run, record.id)
            for error in schedule_errors([(run, first_job), (run, record.id)]):
                self.report_violation("each scheduled time has at most one run", f"on {node}, {error}")
        old = disk[JOBS].get(change.key)
        if old is not None and _job.decode(old).cancelled and not _job.decode(change.value).cancelled:
            self.report_violation("acknowledged changes are durable", f"the cancellation of job {change.key} is undone")

    def _task_written(self, node: str, change: Put, disk: Disk) -> None:
        job, index = parse_task_key(change.key)
        new = _task.decode(change.value)
        raw = disk[TASKS].get(change.key)
        old = _task.decode(raw) if raw is not None else TaskRecord()
        if old.state.final and old != _without_late_results(old, new):
            self.report_violation(
                "only the latest attempt is recorded",
                f"task {change.key} changes from {old} to {new} after it has finished",
            )
        joins_gang = bool(new.layout) and not old.node  # A rank that was dormant takes over the counters of its gang.
        if new.attempt < old.attempt or (new.attempt > old.attempt + 1 and not joins_gang):
            self.report_violation(
                "only the latest attempt is recorded",
                f"the attempt number of {change.key} changes from {old.attempt} to {new.attempt}",
            )
        result = self._results.get(AllocationId(job, index, old.attempt))
        if result is not None and result.unfit and new.tries > old.tries and new.reason == result.describe():
            self.report_violation(
                "an unfit node does not consume a retry",
                f"task {change.key} loses a retry because its node was ineligible: {new}",
            )
        row = disk[JOBS].get(str(job))
        if new.preempted != old.preempted and not joins_gang:
            self._preempted(change.key, old, new, row)
        is_reported_late = new.attempt == FIRST_ATTEMPT and (job, index) in self._bound
        if new.attempt > old.attempt and not is_reported_late and row is not None and _job.decode(row).held:
            self.report_violation(
                "held jobs do not start", f"{node} starts an attempt of task {change.key}, whose job is held"
            )
        self._newest[(job, index)] = max(new.attempt, self._newest.get((job, index), 0))
        if new.state in (State.SUCCEEDED, State.FAILED):
            self._result_written(AllocationId(job, index, new.attempt), new)

    def _preempted(self, key: str, old: TaskRecord, new: TaskRecord, row: bytes | None) -> None:
        """Check that a preemption spares the highest tier, stays within the limit and does not consume a retry."""
        self.preempted += 1
        if self._world.plan.features.freezing:
            self.report_violation("freezing loses no work", f"task {key} is stopped for a higher tier")
        queueing = _job.decode(row).spec.queueing if row is not None else Queueing()
        if PARTITIONS.get(queueing.partition, 0) == max(PARTITIONS.values()):
            self.report_violation("only lower tiers are preempted", f"task {key} of the highest tier is preempted")
        if not old.preempted < new.preempted <= PREEMPTED_MAX:
            self.report_violation(
                "preemptions are bounded",
                f"the preemption count of {key} changes from {old.preempted} to {new.preempted}",
            )
        may_rerun = row is None or _job.decode(row).spec.on_lost is not OnLost.FAIL
        if new.again != may_rerun or new.tries != old.tries:
            self.report_violation("preemption follows on_lost and consumes no retry", f"{key}: {new}")

    def _result_written(self, id_: AllocationId, record: TaskRecord) -> None:
        actual_result = self._results.get(id_)
        if id_ in self._ran and self._ran[id_] != self._identities[id_.job]:
            self.report_violation(
                "results go only to their own job",
                f"{self._identities[id_.job]} receives the result of {id_}, which ran for {self._ran[id_]}",
            )
        if id_.attempt != self._newest[(id_.job, id_.index)]:
            self.report_violation(
                "only the latest attempt is recorded", f"the result of the outdated attempt {id_} is accepted"
            )
        if actual_result is None and id_.job in self.rolled_back:
            return
        if actual_result is None:
            outcomes = []
        else:
            outcomes = [State.SUCCEEDED if actual_result.success else State.FAILED]
        for error in result_errors(record.state, outcomes):
            self.report_violation("only the latest attempt is recorded", f"{id_} {error}: {actual_result}")

    # --- Messages

    def sending(self, node: str, message: bytes, disk: Disk) -> None:
        """Check an outgoing message. The changes that it depends on must already be durable."""
        for item in decode(message, 1 << 30):
            if isinstance(item, Admit):
                self._check_admit(node, item, disk)
            elif isinstance(item, BindRange) and f"{RANGE}{item.id}" not in disk[META] and not self._was_bound(item):
                self.report_violation(
                    "only the latest attempt is recorded", f"{node} assigns range {item.id} before it is durable"
                )
            elif isinstance(item, EndedAck):
                self._check_ended_ack(node, item, disk)

    def _was_bound(self, item: BindRange) -> bool:
        """Return whether the ledger recorded a task range before it was sent.

        The range's row may have been deleted in the same commit.
        """
        if self._world.plan.features.short_history:
            return True
        first_position, _ = item.positions[0]
        return (item.id.job, item.request.spec.indices()[first_position]) in self._bound

    def _check_admit(self, node: str, item: Admit, disk: Disk) -> None:
        if str(item.job) not in disk[JOBS] and not self._world.plan.features.short_history:
            self.report_violation(
                "acknowledged changes are durable", f"{node} requests admission for job {item.job} before it is durable"
            )
        for index, attempt in item.tasks:
            raw = disk[TASKS].get(f"{item.job}.{index}")
            is_durable = (
                self._world.plan.features.short_history if raw is None else _task.decode(raw).attempt >= attempt
            )
            if not is_durable:
                self.report_violation(
                    "only the latest attempt is recorded",
                    f"{node} requests admission for {item.job}.{index}.{attempt} before it is durable",
                )

    def _check_ended_ack(self, node: str, item: EndedAck, disk: Disk) -> None:
        for id_ in item.ids:
            raw = disk[TASKS].get(f"{id_.job}.{id_.index}")
            if raw is None or id_.job in self.rolled_back:
                continue
            record = _task.decode(raw)
            if record.attempt == id_.attempt and record.state is State.PENDING and record.node:
                self.report_violation(
                    "acknowledged changes are durable", f"{node} acknowledges the result of {id_} before it is durable"
                )

    def published(self, node: str, boot_epoch: int, key: str, value: bytes) -> None:
        """Check a value that a node publishes through gossip."""
        if key == "leader":
            epoch = decode_gossip(value, LeaderStatus).epoch
            holder = self._epochs.setdefault(epoch, (node, boot_epoch))
            clashes = epoch % NODE_NUMBER_RADIX in self.clashed  # Real boot epochs are timestamps, not small counters.
            if holder != (node, boot_epoch) and not clashes:
                self.report_violation(
                    "epochs are never reused",
                    f"{node} (boot {boot_epoch}) leads with epoch {epoch}, which {holder} already used",
                )

    # --- Lost and restored ledgers

    def record(self, host: Host, job: int) -> JobRecord | None:
        row = host.disk[JOBS].get(str(job))
        return _job.decode(row) if row is not None else None

    def ledger_replaced(self, host: Host) -> list[int]:
        """Update the checker after a host's ledger was lost or rolled back.

        Return the acknowledged jobs that the new ledger still contains.
        """
        homed_here = {job for job, home in self._homes.items() if home == host.name}
        surviving = {job for job in homed_here if str(job) in host.disk[JOBS]}
        self.lost |= homed_here - surviving
        self.rolled_back |= surviving
        for id_ in [id_ for id_ in self._results if id_.job in surviving]:
            del self._results[id_]
        for job, index in self._newest:
            if job in homed_here:
                row = host.disk[TASKS].get(f"{job}.{index}")
                self._newest[job, index] = _task.decode(row).attempt if row is not None else 0
        return [job for job in self.acknowledged if job in surviving]

    # --- Containers

    def starting(self, node: str, allocation: Allocation, *, in_range: bool = False) -> None:
        id_ = allocation.id
        self.in_ranges += in_range
        if id_ in self.started and id_.job not in self.rolled_back:
            self.report_violation(
                "only the latest attempt is recorded",
                f"{id_} starts on {node}, but it started on {self.started[id_]} already",
            )
        self.started[id_] = node
        if allocation.spec.on_lost is OnLost.SINGLE:
            self._starting_single(id_)
        elif allocation.spec.has_write_lease:
            self._last_writers[id_.job, id_.index] = max(id_, self._last_writers.get((id_.job, id_.index), id_))
            for host in self._world.hosts.values():
                self.check_writers(host.name, host.runtime.writers())
        if self._homes.get(id_.job) != allocation.home:
            self.report_violation(
                "a home is the only writer of its jobs",
                f"{id_} was requested by {allocation.home}, which is not its home",
            )
        if id_.job in self._identities:
            self._ran[id_] = self._identities[id_.job]
        if not in_range and str(id_) not in self._world.hosts[node].disk[ALLOCATIONS]:
            self.report_violation("no resources leak", f"{id_} starts on {node} without a durable allocation")
        if allocation.spec.files == VOLUME and node not in self._world.volumes.values():
            self.report_violation(
                "tasks run on the node of their volume", f"{id_} starts on {node}, which does not have its volume"
            )
        queueing = allocation.spec.queueing
        raw = self._world.hosts[allocation.home].disk[JOBS].get(str(id_.job))
        if raw is not None:
            queueing = _job.decode(raw).spec.queueing  # Only the home's record has the dependencies.
            for error in layout_errors(_job.decode(raw).spec, node, allocation):
                self.report_violation("a layout satisfies its request", error)
        met = [self._is_satisfied(dependency, allocation.spec.element_of(id_.index)) for dependency in queueing.after]
        if met and not (any(met) if queueing.after_any else all(met)):
            self.report_violation(
                "dependencies are respected", f"{id_} starts on {node} before {queueing.after} is met: {met}"
            )
        self._requests[id_] = allocation.spec.request
        self._load[node] = self._load[node] + allocation.spec.request
        self._check_capacity(node)
        self._check_gpus(node, allocation)

    def _check_gpus(self, node: str, allocation: Allocation) -> None:
        if gpus := self._world.plan.gpus.get(node):
            containers = self._world.hosts[node].containers.values()
            running = [container.allocation for container in containers if container.result is None]
            for error in gpu_errors(gpus, [*running, allocation], open_partitions=(SHARING,)):
                self.report_violation("no GPU is overallocated", f"on {node}, {error}")

    def amended(self, node: str, allocation: Allocation) -> None:
        """Record that a running container's resource request has changed."""
        self._count(node, allocation.id, allocation.spec.request)

    def frozen(self, node: str, allocation: Allocation, job: int) -> None:
        """Check a container that is frozen for `job`. It keeps its memory and releases its CPU."""
        self.frozen_ever += 1
        id_ = allocation.id
        spec = allocation.spec
        row = self._world.hosts[node].disk[ALLOCATIONS].get(str(id_))
        if row is None or _held.decode(row).frozen_for is None:
            self.report_violation(
                "every frozen container is tracked",
                f"{id_} is frozen on {node}, but the node's ledger does not record this",
            )
        preemptor = self._world.spec(job)
        if preemptor is not None and _tier(preemptor) <= _tier(spec):
            self.report_violation(
                "only lower tiers are preempted", f"{id_} is frozen for job {job}, which is not in a higher tier"
            )
        if job != SUSPENDED and not is_freezable(spec, freeze_timed=self._may_freeze_timed()):
            self.report_violation("freezing loses no work", f"{id_} is frozen although it is not eligible for freezing")
        self._count(node, id_, Resources(0, spec.request.memory_bytes, spec.request.extra))

    def _may_freeze_timed(self) -> bool:
        """Return the setting `freeze_timed`. This class does not observe settings, so it assumes the default."""
        return False

    def asleep(self, node: str, allocation: Allocation) -> None:
        """Record that a site's container is asleep, which releases its CPU and memory."""
        self._count(node, allocation.id, Resources(extra=allocation.spec.request.extra))

    def thawed(self, node: str, allocation: Allocation) -> None:
        self._count(node, allocation.id, allocation.spec.request)

    def _count(self, node: str, id_: AllocationId, amount: Resources) -> None:
        old, self._requests[id_] = self._requests[id_], amount
        self._load[node] = self._load[node] - old + amount
        self._check_capacity(node)

    def _check_capacity(self, node: str) -> None:
        for error in capacity_errors(self._load[node], self._world.permitted(node) + WHOLE):
            self.report_violation("nodes never exceed their capacity", f"{node} {error}")

    def check_writers(self, node: str, writers: Iterable[AllocationId]) -> None:
        for id_ in writers:
            latest = self._last_writers.get((id_.job, id_.index), id_)
            if id_ < latest and id_.job not in self.rolled_back:
                self.report_violation("a task has one writer", f"{id_} can write on {node} after the start of {latest}")

    def _starting_single(self, id_: AllocationId) -> None:
        home = self._homes.get(id_.job)
        world = self._world
        isolated = [host for host in world.isolated_hosts if host.name != home]
        attempts = [Attempt(id_.attempt, world.kernel.now)]
        for host in (*world.hosts.values(), *isolated, *world.failovers.isolated.values()):
            for other, container in host.containers.items():
                if (other.job, other.index) == (id_.job, id_.index) and container.result is None:
                    attempts.append(Attempt(other.attempt, container.since_s))
        for error in attempt_errors(attempts, OnLost.SINGLE):
            self.report_violation("a single job never runs twice", f"at the start of {id_}, {error}")

    def _is_satisfied(self, dependency: Dependency, index: int) -> bool:
        """Return whether a dependency is satisfied according to the ledger of the other job's home.

        A job that has been deleted there counts as finished. Dependencies on a duplicated node number are not checked,
        because the two nodes cannot see each other's jobs until they meet. IDs of array elements are not checked
        either, because no plan uses them.
        """
        if dependency.job not in self._homes:
            return True
        disk = self._world.hosts[self._homes[dependency.job]].disk
        raw = disk[JOBS].get(str(dependency.job))
        if raw is None or dependency.job in self.rolled_back or home_number(dependency.job) in self.clashed:
            return True
        job = _job.decode(raw)
        members = {
            i: stored_members(disk[TASKS], job.id, job.spec, i)
            for i in job.spec.indices()
            if dependency.task in (None, i)
        }
        rows = {member: disk[TASKS].get(f"{job.id}.{member}") for gang in members.values() for member in gang}
        tasks = {i: _task.decode(row) for i, row in rows.items() if row is not None}
        is_complete = job.cancelled or len(tasks) + size(job.cancelled_tasks) >= len(rows)
        ended = is_complete and all(task.state.final for task in tasks.values())
        succeeded = len(tasks) == len(rows) and all(task.state is State.SUCCEEDED for task in tasks.values())
        started = is_complete and all(task.attempt for task in tasks.values() if not task.state.final)
        if dependency.kind is After.CORRESPONDING:
            ended = succeeded = index in tasks and all(
                tasks[member].state is State.SUCCEEDED for member in members.get(index, ()) if member in tasks
            )
        return is_dependency_met(dependency.kind, started=started, finished=ended, succeeded=succeeded)

    def container_ended(self, node: str, id_: AllocationId, result: Result | None) -> None:
        """Record that a container has exited. `result` is None if it died with its host."""
        self._results[id_] = result
        self._load[node] = self._load[node] - self._requests[id_]

    def on_isolated_container_exit(self, id_: AllocationId, result: Result | None) -> None:
        """Record that a container has exited on an isolated host whose name has been reused."""
        self._results[id_] = result

    def removing(self, node: str, id_: AllocationId, result: Result | None) -> None:
        """Check that a container which is about to be removed has exited, and that its result is durable."""
        if result is None:
            self.report_violation("containers outlive agents", f"{node} removes {id_}, which is still running")
        raw = self._world.hosts[node].disk[ALLOCATIONS].get(str(id_))
        if raw is not None and _held.decode(raw).result is None:
            self.report_violation(
                "acknowledged changes are durable", f"{node} removes {id_} before its result is durable"
            )
