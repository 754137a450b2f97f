"""Check the scheduling rules that operators set, against the containers that actually run.

The amounts are computed here from the settings' fields, independently of `scheduler/settings/quotas.py`.
`checkers.py` covers dependencies, tiers, preemption and jobs that must not be requeued.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import msgspec

from scheduler.core.records import JOBS, SETTINGS
from scheduler.model.actions import Change, Put
from scheduler.model.job import JobKind
from scheduler.model.settings import (
    DEFAULT_QOS,
    Account,
    AnySetting,
    Licence,
    Limited,
    Reservation,
    SettingEntry,
    User,
)
from scheduler.model.task import Allocation, AllocationId, Result
from sim.faults.checkers import Checkers
from sim.faults.host import Host
from sim.faults.interfaces import Disk, WorldView

SETTLED_S = 2.0
"""The time after which every node enforces a changed setting."""


class RuleCheckers(Checkers):
    """Adds the checks of limits, licences and reservations.

    They apply until the first fault. A fault can create a second leader or hide a running task, which may legitimately
    exceed a limit.
    """

    def __init__(self, world: WorldView[Host]) -> None:
        super().__init__(world)
        self._settings: dict[str, AnySetting | None] = {}
        self._changed_s = 0.0
        self._submitted_s: dict[int, float] = {}
        self._running: dict[AllocationId, Allocation] = {}
        features = world.plan.features
        is_reliable = not (
            features.loss or features.delays or features.duplicates or world.plan.slow or world.plan.gossip
        )
        self._until_s = min((each.at_s for each in world.plan.faults), default=float("inf")) if is_reliable else 0.0

    def committing(self, node: str, change: Change, disk: Disk) -> None:
        super().committing(node, change, disk)
        if isinstance(change, Put) and change.table == SETTINGS:
            self._settings[change.key] = msgspec.msgpack.decode(change.value, type=SettingEntry).value
            self._changed_s = self._world.kernel.now
        elif change.table == JOBS:
            self._submitted_s.setdefault(int(change.key), self._world.kernel.now)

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

    def _is_subject(self, id_: AllocationId) -> bool:
        return self._submitted_s.get(id_.job, 0.0) > self._changed_s + SETTLED_S

    def _is_current(self, allocation: Allocation) -> bool:
        """Return whether an attempt still counts. A cancelled one releases its quota before its container exits."""
        id_, home = allocation.id, self._world.hosts.get(allocation.home)
        job = home.agent.parts.home.jobs.get(id_.job) if home is not None and home.agent is not None else None
        if job is None or job.finished:
            return False
        is_live = id_.index in job.live and job.tasks[id_.index].attempt == id_.attempt
        return is_live or any(id_.index in each.left for each in job.ranges.values())

    def _check_reservations(self, node: str, allocation: Allocation) -> None:
        spec, unix_s = allocation.spec, self._world.hosts[node].unix()
        end_s = unix_s + ((spec.time_limit_s or 0.0) if spec.kind is JobKind.BATCH else 0.0)
        for name, value in self._settings.items():
            is_foreign = name != f"reservation/{spec.queueing.reservation}"
            overlaps = (
                isinstance(value, Reservation)
                and node in value.nodes
                and value.start_unix_s <= end_s
                and unix_s < value.end_unix_s
            )
            if is_foreign and overlaps:
                self.report_violation("reservations are respected", f"{allocation.id} runs into {name} on {node}")

    def _check_limits(self, started: Allocation) -> None:
        used: Counter[tuple[str, str]] = Counter()
        for id_, allocation in self._running.items():
            if self._is_subject(id_) and self._is_current(allocation):
                used.update({(name, dimension): amount for name, dimension, amount, _ in self._amounts(allocation)})
        for name, dimension, amount, maximum in self._amounts(started):
            if amount and used[name, dimension] > maximum:
                text = f"with {started.id}, {name} uses {used[name, dimension]} {dimension}, but its limit is {maximum}"
                self.report_violation("limits hold for every job", text)

    def _amounts(self, allocation: Allocation) -> Iterator[tuple[str, str, int, float]]:
        """Yield (setting, dimension, amount, maximum) for each limit that a running task counts against."""
        spec = allocation.spec
        is_first = spec.gang is None or allocation.id.index == 0
        for licence, count in spec.queueing.licences.items():
            if isinstance(value := self._settings.get(f"licence/{licence}"), Licence):
                yield f"licence/{licence}", "licences", count * (is_first or not spec.has_leader), value.count
        for name, limited in self._scopes(allocation):
            maxima = {each: amount * (1000 if each == "cpu" else 1) for each, amount in limited.resources_max.items()}
            if isinstance(limited, User | Account):
                totals = {"cpu": limited.cpu_milli_max, "memory": limited.memory_bytes_max, "tasks": limited.tasks_max}
                maxima |= {each: amount for each, amount in totals.items() if amount}
            for each, maximum in maxima.items():
                yield name, each, 1 if each == "tasks" else spec.request.get(each), maximum
            if limited.running_jobs_max is not None:
                yield name, "jobs", is_first, limited.running_jobs_max

    def _scopes(self, allocation: Allocation) -> Iterator[tuple[str, Limited]]:
        """Yield the settings that limit a task. A QOS with limits can replace those of the accounts."""
        queueing, owner = allocation.spec.queueing, allocation.owner
        names = [f"user/{owner}", f"qos/{queueing.qos or DEFAULT_QOS}"]
        if self._settings.get(names[1]) is None:
            names += [f"association/{queueing.account}:{owner}", f"account/{queueing.account}"]
            while (
                isinstance(account := self._settings.get(names[-1]), Account)
                and f"account/{account.parent}" not in names
            ):
                names.append(f"account/{account.parent}")
        yield from ((name, value) for name in names if isinstance(value := self._settings.get(name), Limited))
