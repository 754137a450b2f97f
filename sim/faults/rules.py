"""Check the scheduling rules that operators set, against the containers that actually run.

`checkers.py` covers dependencies, tiers, preemption and jobs that must not be requeued.
"""

import msgspec

from scheduler.core.records import JOBS, SETTINGS, TASKS
from scheduler.model.actions import Change, Put
from scheduler.model.job import State
from scheduler.model.messages import Admit
from scheduler.model.settings import AnySetting, Partition, Preemption, SettingEntry
from scheduler.model.task import Allocation, AllocationId, Result, TaskRecord
from sim.checks.policy import Draw, conflicting_reservations, draws, limit_errors, total
from sim.faults.checkers import Checkers
from sim.faults.host import Host
from sim.faults.interfaces import Disk, WorldView

SETTLED_S = 2.0
"""The time after which every node enforces a changed setting."""


class RuleCheckers(Checkers):
    """Adds the checks of limits, licences, partitions and reservations.

    They apply until the first fault. A fault can create a second leader or hide a running task, which may legitimately
    exceed a limit.
    """

    def __init__(self, world: WorldView[Host]) -> None:
        super().__init__(world)
        self._settings: dict[str, AnySetting | None] = {}
        self._changed_s = 0.0
        self._nodes_changed_s = 0.0
        """The time of the last change to an existing partition. Unlike a new limit, it applies to all jobs."""
        self._submitted_s: dict[int, float] = {}
        self._running: dict[AllocationId, Allocation] = {}
        features = world.plan.features
        is_reliable = not (
            features.loss or features.delays or features.duplicates or world.plan.slow or world.plan.gossip
        )
        if is_reliable:
            self._until_s = min((fault.at_s for fault in world.plan.faults), default=float("inf"))
        else:
            self._until_s = 0.0

    def committing(self, node: str, change: Change, disk: Disk) -> None:
        super().committing(node, change, disk)
        if isinstance(change, Put) and change.table == SETTINGS:
            if change.key.startswith("partition/") and change.key in disk[SETTINGS]:
                self._nodes_changed_s = self._world.kernel.now
            else:
                self._changed_s = self._world.kernel.now
            self._settings[change.key] = msgspec.msgpack.decode(change.value, type=SettingEntry).value
        elif change.table == JOBS:
            self._submitted_s.setdefault(int(change.key), self._world.kernel.now)

    def _may_freeze_timed(self) -> bool:
        preemption = self._settings.get("preemption/default")
        return isinstance(preemption, Preemption) and preemption.freeze_timed

    def container_ended(self, node: str, id_: AllocationId, result: Result | None) -> None:
        super().container_ended(node, id_, result)
        self._running.pop(id_, None)

    def starting(self, node: str, allocation: Allocation, *, in_range: bool = False) -> None:
        super().starting(node, allocation, in_range=in_range)
        id_ = allocation.id
        if self._world.kernel.now >= self._until_s:
            return
        self._running[id_] = allocation
        if self._settings and self._is_subject(id_):
            self._check_reservations(node, allocation)
            self._check_limits(allocation)
            self._check_partition(node, allocation)

    def _check_partition(self, node: str, allocation: Allocation) -> None:
        name = f"partition/{allocation.spec.queueing.partition}"
        partition = self._settings.get(name)
        if not isinstance(partition, Partition) or self._world.kernel.now < self._nodes_changed_s + SETTLED_S:
            return
        if any(rule.label == "node" and node not in rule.values for rule in partition.constraints):
            self.report_violation("tasks start in their partition", f"{allocation.id} starts on {node}, outside {name}")

    def _check_admit(self, node: str, item: Admit, disk: Disk) -> None:
        """Also check that the node receives the partition in the attempt's record. This holds under all faults."""
        super()._check_admit(node, item, disk)
        partition = item.spec.queueing.partition
        for index, attempt in item.tasks:
            row = disk[TASKS].get(f"{item.job}.{index}")
            if row is None or not partition:
                continue
            record = msgspec.msgpack.decode(row, type=TaskRecord)
            if record.attempt == attempt and (record.terms is None or record.terms.partition != partition):
                text = f"{item.job}.{index}.{attempt} is requested in {partition}, but has {record.terms}"
                self.report_violation("an attempt records its partition", text)

    def _is_subject(self, id_: AllocationId) -> bool:
        return self._submitted_s.get(id_.job, 0.0) > self._changed_s + SETTLED_S

    def _is_current(self, allocation: Allocation) -> bool:
        """Return whether an attempt still counts. A cancelled one does until its container has exited."""
        id_ = allocation.id
        home = self._world.hosts.get(allocation.home)
        if home is not None and home.agent is not None:
            job = home.agent._parts.home.jobs.get(id_.job)
        else:
            job = None
        if job is None:
            return False
        task = job.task(id_.index)
        if task.state is State.CANCELLED and task.attempt == id_.attempt:
            return True
        if job.finished:
            return False
        is_live = id_.index in job.live and job.tasks[id_.index].attempt == id_.attempt
        return is_live or any(id_.index in bound.left for bound in job.ranges.values())

    def _check_reservations(self, node: str, allocation: Allocation) -> None:
        for name in conflicting_reservations(self._settings, allocation.spec, node, self._world.hosts[node].unix()):
            self.report_violation("reservations are respected", f"{allocation.id} runs into {name} on {node}")

    def _check_limits(self, started: Allocation) -> None:
        counted = [other for other in self._running.values() if self._is_subject(other.id) and self._is_current(other)]
        used = total(draw for other in counted for draw in self._draws(other))
        for error in limit_errors(self._draws(started), used):
            self.report_violation("limits hold for every job", f"with {started.id}, {error}")

    def _draws(self, allocation: Allocation) -> list[Draw]:
        return list(draws(self._settings, allocation.owner, allocation.spec, allocation.id.index))
