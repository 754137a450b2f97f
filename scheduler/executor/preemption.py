"""Preempt tasks on this node at the queue leader's request, and report the preemptible capacity.

The node chooses the victims itself: lowest tier first, then youngest first, and no more than necessary. It sends a
request to their home nodes, which decide whether to stop them. In freeze mode it freezes them without a request,
because they lose no work (see `freezing.py`).

Preemption happens only while capacity is held here for the pending job, so that no other job takes it. A task is exempt
if it has run for less than `run_min_s`, if its home node is unreachable or recently declined, or if it cannot be frozen
in freeze mode. A partition can exempt all its tasks.
"""

from collections.abc import Sequence
from math import ceil, inf
from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.freezing import PreemptionFreezer
from scheduler.executor.part import NodePart, NodeShared
from scheduler.executor.reporting import RELEASES_MAX
from scheduler.model.job import JobSpec
from scheduler.model.messages import BATCH_MAX, Preempt, PreemptDeclined, PreemptResponse, PreemptTasks
from scheduler.model.report import ExpectedRelease, GangKey, PreemptibleCapacity
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.settings import DEFAULT_QOS, PreemptMode
from scheduler.model.task import AllocationId
from scheduler.placement.fit import fits
from scheduler.placement.victims import minimal_subset
from scheduler.settings.associations import victim_sets
from scheduler.settings.preemption_notice import notice_s

TIERS_REPORTED_MAX = 8
GANGS_REPORTED_MAX = 8
SCAN_INTERVAL_S = 0.1
"""Minimum interval between scans for preemptible tasks. A scan takes a millisecond with 500 containers."""
DECLINE_BACKOFF_S = 60.0
"""Time to wait before requesting a task's preemption again after its home node declined."""
REQUEST_TIMEOUT_S = 30.0
"""Timeout of a preemption request to a home node. After it, the capacity may no longer be needed."""


class _Preemptible(NamedTuple):
    """A task that can be preempted once it has run long enough. Instances sort in preemption order."""

    tier: int
    sort_key: float
    id: AllocationId

    @property
    def from_s(self) -> float:
        """The time from which the task may be preempted. The youngest tasks are preempted first."""
        return -self.sort_key


class NodePreemption(NodePart):
    """Preempts the tasks of one node. It does not modify `allocations`."""

    def __init__(self, node: NodeShared, freezer: PreemptionFreezer) -> None:
        super().__init__(node)
        self._freezer = freezer
        self._requested: dict[AllocationId, tuple[Preempt, float]] = {}
        self._declined: dict[AllocationId, float] = {}
        self._since: dict[AllocationId, float] = {}
        self._scanned_version: tuple[int, bytes] | None = None
        self._next_scan_s = -inf
        self._requests = self._retransmitter("preempt_tasks", self._send_pending)
        self._timers.handle(preempt_tasks=self.on_timer, preemptible=lambda _fx: self.refresh())

    @property
    def is_enabled(self) -> bool:
        return self._job_policy.settings.preemption.mode is not PreemptMode.OFF

    def grace_s(self, local: LocalAllocation) -> float:
        """Return the time between a preempted task's stop signal and SIGKILL.

        A command that is not a batch script has no steps, so its stop signal serves as its notice.
        """
        spec = local.allocation.spec
        min_s = 0.0 if spec.is_batch_script else notice_s(self._settings, spec)
        return self._freezer.grace_s(local, max(min_s, self._settings.preemption.grace_s))

    def exit_within_s(self, local: LocalAllocation) -> float:
        """Return the longest time from a task's preemption to SIGKILL."""
        spec = local.allocation.spec
        if spec.is_batch_script:
            return self.grace_s(local) + notice_s(self._settings, spec)
        return self.grace_s(local)

    @property
    def _freezes(self) -> bool:
        return self._job_policy.settings.preemption.mode is PreemptMode.FREEZE

    def on_admitted(self, spec: JobSpec) -> None:
        """Scan without delay if a higher-tier task takes capacity that the report lists as preemptible.

        Otherwise, the leader could stop tasks on other nodes for a gang that can no longer start here.
        """
        tiers = self._reporter.tiers
        if tiers and self._job_policy.tier(spec) > tiers[0].tier:
            self._next_scan_s = -inf

    def on_started(self, now: float, id_: AllocationId) -> None:
        """Record the time at which this agent first saw the task running."""
        self._since.setdefault(id_, now)
        self.refresh()

    def on_task_thawed(self, now: float, id_: AllocationId) -> None:
        """Restart a thawed task's minimum run time, so that it is not frozen again at once."""
        self._since[id_] = now
        self.refresh()

    def refresh(self) -> None:
        self._scanned_version = None

    def allocation_ended(self, home: str, id_: AllocationId) -> None:
        """Forget a task that has exited or that its home node has stopped."""
        self._since.pop(id_, None)
        self._declined.pop(id_, None)
        if self._requested.pop(id_, None) is not None:
            self._requests.acknowledge(home, id_)
        self.refresh()

    def on_preempt(self, fx: Effects, leader: str, item: Preempt) -> None:
        """Stop or freeze lower-tier tasks for a waiting job, and report to the queue leader whether that frees enough.

        The request is ignored unless this node already holds capacity for the job. The leader then retries.
        """
        if not self.is_enabled or item.epoch != self._reporter.epoch or item.job not in self._holds.jobs(fx.now):
            return
        victims = self._choose_victims(fx.now, item)
        if victims is None:
            wait_s = self._wait_s(fx.now, item)
            fx.send(leader, PreemptResponse(item.epoch, item.directive_id, item.job, enough=False, within_s=wait_s))
            return
        if self._freezes:
            self._freezer.freeze(fx, victims, leader, item)
        else:
            self._request(fx, victims, item)
        self.refresh()
        stopping = (self._allocations[id_] for id_ in self._stopping_ids())
        grace_s = max(map(self.exit_within_s, stopping), default=0.0)
        fx.send(leader, PreemptResponse(item.epoch, item.directive_id, item.job, enough=True, within_s=grace_s))

    def on_preempt_declined(self, fx: Effects, home: str, item: PreemptDeclined) -> None:
        for id_ in [allocation_id for allocation_id in self._requested_from(home) if allocation_id in item.ids]:
            self._declined[id_] = inf if item.permanently else fx.now + DECLINE_BACKOFF_S
            self._cancel_request(fx, home, id_)

    def on_home_unreachable(self, fx: Effects, home: str) -> None:
        """Cancel the requests to preempt tasks of an unreachable home node, because it cannot approve them."""
        for id_ in self._requested_from(home):
            self._cancel_request(fx, home, id_)

    def on_timer(self, fx: Effects, home: str) -> None:
        for id_ in [id_ for id_, (_, until_s) in self._requested.items() if until_s <= fx.now]:
            del self._requested[id_]
            self._requests.acknowledge(self._allocations[id_].allocation.home, id_)
        self.refresh()
        self._requests.on_timeout(fx, home)

    def flush(self, fx: Effects) -> None:
        """Send pending preemption requests to home nodes, and update the preemptible capacity in this node's report.

        Call this at the end of an event.
        """
        self._requests.flush(fx)
        version = self._reporter.version, self._job_policy.settings.digest
        if version == self._scanned_version:
            return
        if self.is_enabled and fx.now < self._next_scan_s:
            self._timers.set(("preemptible", None), self._next_scan_s)
            return
        self._scanned_version = version
        self._next_scan_s = fx.now + SCAN_INTERVAL_S
        tiers = self._tiers(fx.now) if self.is_enabled else ()
        if tiers != self._reporter.tiers:
            self._reporter.set_tiers(tiers)
        self._timers.cancel(("preemptible", None))
        next_s = self._next_s(fx.now) if self.is_enabled else inf
        if next_s < inf:
            self._timers.set(("preemptible", None), next_s)

    # --- Internals

    def _requested_from(self, home: str) -> list[AllocationId]:
        return [id_ for id_ in self._requested if self._allocations[id_].allocation.home == home]

    def _cancel_request(self, fx: Effects, home: str, id_: AllocationId) -> None:
        """Cancel a task's preemption request, and notify the queue leader so that it tries other nodes."""
        request, _ = self._requested.pop(id_)
        self._requests.acknowledge(home, id_)
        fx.send(
            self._view.leader,
            PreemptResponse(request.epoch, request.directive_id, request.job, enough=False, within_s=0.0),
        )
        self.refresh()

    def _request(self, fx: Effects, victims: list[AllocationId], item: Preempt) -> None:
        for id_ in victims:
            self._requested[id_] = item, fx.now + REQUEST_TIMEOUT_S
            self._requests.send(self._allocations[id_].allocation.home, id_)

    def _stopping_ids(self) -> list[AllocationId]:
        return [
            id_
            for id_, local in self._allocations.items()
            if local.result is None and (local.stopping or local.has_notice or id_ in self._requested)
        ]

    def _preemptible(self, now: float) -> list[_Preemptible]:
        """Return the tasks that can be preempted now or after their minimum run time."""
        preemptible = []
        run_min_s = self._job_policy.settings.preemption.run_min_s
        for id_, local in self._allocations.items():
            eligible = local.running and local.live and not local.has_notice and id_ not in self._requested
            if eligible and self._declined.get(id_, now) <= now and self._may_preempt(local):
                from_s = self._since.get(id_, now) + run_min_s
                preemptible.append(_Preemptible(self._job_policy.tier(local.allocation.spec), -from_s, id_))
        return preemptible

    def _may_preempt(self, local: LocalAllocation) -> bool:
        """Return whether a task can be preempted.

        A task that is already frozen releases nothing more. Stopping a task requires a reachable home node.
        """
        if not self._job_policy.is_preemptible(local.allocation.spec):
            return False
        if self._freezes:
            return self._freezer.can_freeze(local, timed=self._settings.preemption.freeze_timed)
        return local.frozen_for is None and self._view.alive(local.allocation.home)

    def _qos(self, id_: AllocationId) -> str:
        return self._allocations[id_].allocation.spec.queueing.qos or DEFAULT_QOS

    def _has_qos(self, id_: AllocationId, names: tuple[str, ...]) -> bool:
        """Return whether a task has one of these QOS. An empty list stands for all of them."""
        return not names or self._qos(id_) in names

    def _candidates(self, now: float, item: Preempt) -> list[_Preemptible]:
        """Return the tasks that a job may preempt, now or after their minimum run time."""
        if self._settings.preemption.by_qos and not item.victims:
            return []  # The job's home reported it before `by_qos` was enabled.
        lower = (task for task in self._preemptible(now) if task.tier < item.tier)
        return [task for task in lower if self._has_qos(task.id, item.victims)]

    def _wait_s(self, now: float, item: Preempt) -> float:
        """Return the seconds until the next task that a job may preempt reaches its minimum run time."""
        times = [task.from_s for task in self._candidates(now, item) if task.from_s > now]
        return min(times, default=now) - now

    def _next_s(self, now: float) -> float:
        """Return the next time at which a task reaches its minimum run time or a declined request may be retried."""
        times = [candidate.from_s for candidate in self._preemptible(now)]
        return min((time_s for time_s in (*times, *self._declined.values()) if time_s > now), default=inf)

    def _choose_victims(self, now: float, item: Preempt) -> list[AllocationId] | None:
        """Return the tasks to preempt in addition to those already stopping, or None if all of them are not enough."""
        ready = [task for task in self._candidates(now, item) if task.from_s <= now]
        ready = sorted(ready)
        ready.sort(key=lambda task: self._gang_of(task.id) not in item.gangs)
        return minimal_subset([task.id for task in ready], lambda chosen: self._fits(item, chosen))

    def _gang_of(self, id_: AllocationId) -> GangKey | None:
        spec = self._allocations[id_].allocation.spec
        return None if spec.gang is None else (id_.job, spec.element_of(id_.index))

    def _gang_amounts(self, now: float, victims: list[_Preemptible]) -> tuple[tuple[GangKey, Resources], ...]:
        if self._freezes:
            return ()
        amounts: dict[GangKey, Resources] = {}
        for task in sorted(victims):
            gang = self._gang_of(task.id)
            if gang is not None and task.from_s <= now:
                amounts[gang] = amounts.get(gang, NOTHING) + self._capacity.gpus.bound(
                    task.id, self._allocations[task.id].allocation.spec.request
                )
        return tuple(amounts.items())[:GANGS_REPORTED_MAX]

    def _fits(self, item: Preempt, chosen: Sequence[AllocationId]) -> bool:
        return fits(item.amount, self._free(item.tier, chosen))

    def _free(self, tier: int, chosen: Sequence[AllocationId], finished: Sequence[AllocationId] = ()) -> Resources:
        """Return the capacity that would be free for a job of `tier` if the `chosen` tasks were preempted.

        This includes the capacity of stopping and `finished` tasks, and the CPU of frozen tasks below `tier`.
        """
        exited = {*self._stopping_ids(), *finished}
        frozen = self._freezer.lending_below(tier)
        if self._freezes:
            frozen.extend(chosen)
        else:
            exited.update(chosen)
        return self._capacity.free_without(exited, set(frozen) - exited)

    def _preemptible_capacity(
        self, now: float, tier: int, qos: tuple[str, ...], victims: list[_Preemptible]
    ) -> PreemptibleCapacity:
        """Return the capacity that the preemption of `victims` would free now, and how it grows over time."""
        ends_s = {id_: self._capacity.end_of(id_) for id_, local in self._allocations.items() if local.live}
        if not self._freezes:  # A frozen task keeps its memory, so its end still matters.
            for task in victims:
                if task.from_s <= max(now, ends_s[task.id]):
                    del ends_s[task.id]
        times_s = sorted({*ends_s.values(), *(task.from_s for task in victims if task.from_s > now)} - {inf})
        step = max(1, ceil(len(times_s) / RELEASES_MAX))
        free_now = self._free(tier + 1, [task.id for task in victims if task.from_s <= now])
        free_before = free_now
        releases = []
        for time_s in reversed(times_s[::-step]):
            ready = [task.id for task in victims if task.from_s <= max(now, time_s)]
            finished = [id_ for id_, end_s in ends_s.items() if end_s <= time_s]
            free = self._free(tier + 1, ready, finished)
            releases.append(ExpectedRelease(ceil(time_s * 1000), free - free_before))
            free_before = free
        return PreemptibleCapacity(tier, free_now, qos, tuple(releases), self._gang_amounts(now, victims))

    def _tiers(self, now: float) -> tuple[PreemptibleCapacity, ...]:
        """Return, for each preemption tier, the capacity that would be free if all tasks up to it were preempted.

        Tasks that are already stopping count as having exited. With `by_qos`, the tiers are repeated for each
        combination of QOS that some job may preempt.
        """
        preemptible = self._preemptible(now)
        live_qos = {self._qos(id_) for id_, local in self._allocations.items() if local.live}
        entries = []
        for names in victim_sets(self._settings, live_qos)[:TIERS_REPORTED_MAX]:
            tasks = [task for task in preemptible if self._has_qos(task.id, names)]
            tiers = {task.tier for task in tasks} | self._freezer.tiers()
            for tier in sorted(tiers)[:TIERS_REPORTED_MAX]:
                victims = [task for task in tasks if task.tier <= tier]
                entries.append(self._preemptible_capacity(now, tier, names, victims))
        return tuple(sorted(entries, key=lambda entry: entry.tier))

    def _send_pending(self, fx: Effects, home: str, ids: list[AllocationId]) -> None:
        groups: dict[tuple[int, int], list[AllocationId]] = {}
        for id_ in ids:
            if id_ in self._requested:
                item, _ = self._requested[id_]
                groups.setdefault((item.job, item.tier), []).append(id_)
            else:
                self._requests.acknowledge(home, id_)
        for (job, tier), tasks in groups.items():
            for start in range(0, len(tasks), BATCH_MAX):
                fx.send(home, PreemptTasks(job, tier, tuple(tasks[start : start + BATCH_MAX])))
