"""Lists a service's instances for its controller: its own jobs, and containers whose homes are other nodes.

Readiness is what nodes tell of their containers, the same that names and published ports go by. An instance without a
health check counts once it has run for a moment. Its node has to say so, for a busy one tells late of an end; those of
earlier releases don't, so the moment is waited for here, too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from math import inf

from msgspec import structs

from scheduler.core.rollout import FAILURES_MAX, RolloutInstance
from scheduler.home.explain import describe_excluded
from scheduler.home.jobs import Job
from scheduler.home.unfit_nodes import describe_unfit
from scheduler.model.condition import NO_CONDITION, HealthState
from scheduler.model.job import State
from scheduler.model.service import Instance, InstanceState, InstanceView, Service
from scheduler.model.task import AllocationId
from scheduler.services.instances import WARM_UP_S, InstanceTable
from scheduler.settings.shared import Component, Shared
from scheduler.sites.site_state import HomeJobs

UNSCHEDULABLE_AFTER_S = 5.0
"""An instance that fits on no node for this long never will: by then new nodes have reported their capacity."""
REASON_CHARS_MAX = 200


class ServiceObserver(Component):
    """Remembers since when containers are ready; everything else is read from others."""

    def __init__(self, shared: Shared, table: InstanceTable, jobs: HomeJobs) -> None:
        super().__init__(shared)
        self._table = table
        self._jobs = jobs
        self._ready_s: dict[AllocationId, float] = {}
        self._no_capacity_since_s: dict[int, float] = {}

    def instances(self, service: Service, local: Iterable[Job], now: float) -> list[RolloutInstance]:
        """Return all instances that are there, on their way, or leaving."""
        announced = list(self._table.of_service(service.key))
        ready = self._ready(announced, now)
        jobs = {job.id: job for job in local}
        instances = [self._rollout_instance(job, ready, now) for job in jobs.values()]
        instances += (
            RolloutInstance(each.id.job, each.version, each.id.job in ready, node, why=each.why)
            for node, each in self._remote_instances(announced, jobs, service)
        )
        if service.proven and (
            unhealthy_jobs := _unhealthy(announced)
        ):  # with nothing to go back to they run on, as in Docker
            instances = [
                replace(each, failures=FAILURES_MAX) if each.job in unhealthy_jobs else each for each in instances
            ]
        staying = {each.job for each in instances}
        leaving = {each.id.job: (node, each) for node, each in announced if each.id.job not in staying}
        return [
            *instances,
            *(RolloutInstance(job, each.version, False, node, leaving=True) for job, (node, each) in leaving.items()),
        ]

    def views(self, service: Service, local: Iterable[Job], now: float) -> list[InstanceView]:
        announced = list(self._table.of_service(service.key))
        jobs = {job.id: job for job in local}
        views = [self._instance_view(job, announced, now) for job in jobs.values()]
        for node, each in self._remote_instances(announced, jobs, service):
            views.append(
                InstanceView(
                    each.id.job,
                    each.id.index,
                    node,
                    State.RUNNING,
                    each.version,
                    each.is_healthy,
                    each.addresses,
                    each.why,
                )
            )
        unhealthy_jobs = _unhealthy(announced)
        views = [structs.replace(each, unhealthy=each.job in unhealthy_jobs) for each in views]
        return sorted(views, key=lambda each: each.job)

    def forget(self, job: int) -> None:
        self._ready_s = {id_: since_s for id_, since_s in self._ready_s.items() if id_.job != job}
        self._no_capacity_since_s.pop(job, None)

    # --- inside

    def _ready(self, announced: Iterable[tuple[str, Instance]], now: float) -> set[int]:
        """Return the jobs with a container that is ready, and has been for as long as it takes to believe it."""
        ready = set()
        for _, each in announced:
            if each.state is InstanceState.READY:
                since_s = self._ready_s.setdefault(each.id, now)
                if each.is_healthy and (each.checked or now - since_s >= WARM_UP_S):
                    ready.add(each.id.job)
            else:
                self._ready_s.pop(each.id, None)
        return ready

    def _rollout_instance(self, job: Job, ready: set[int], now: float) -> RolloutInstance:
        assert job.spec.service is not None
        task = job.task(0)
        is_ready, waits_s, unschedulable, behind, reason = job.id in ready, None, False, False, ""
        if not is_ready and job.waiting and not task.tries:
            waits_s, explained = now - job.since_s, self._jobs.explain(job.id)
            behind = explained.position > 0
            reason = explained.summary.partition(": ")[2] or explained.summary
            never = max((each.never for each in explained.short), default=0) + sum(n for _, n in explained.constraints)
            unschedulable = waits_s >= UNSCHEDULABLE_AFTER_S and 0 < explained.nodes <= never
        elif not is_ready:
            waits_s = self._no_capacity_s(job, now)
            # Without the seconds left, which would be news each time.
            unfit = describe_unfit(job, inf) if job.waiting else []
            reason = self._describe_absence(job, inf) or "; ".join(unfit) or self._describe_status(job)
        unhealthy = any(each.result is not None and bool(each.result.unhealthy) for each in task.previous)
        failures = max(task.tries, FAILURES_MAX if unhealthy else 0)
        version = job.spec.service.version
        return RolloutInstance(
            job.id,
            version,
            is_ready,
            task.node,
            waits_s,
            unschedulable=unschedulable,
            failures=failures,
            why=reason,
            behind_others=behind,
        )

    def _no_capacity_s(self, job: Job, now: float) -> float | None:
        """For how long one that ended has found no room to start again: another job may have taken its own."""
        if not job.waiting or not job.placeable or self._jobs.explain(job.id).fitting:
            self._no_capacity_since_s.pop(job.id, None)
            return None
        return now - self._no_capacity_since_s.setdefault(job.id, now)

    def _remote_instances(
        self, announced: Iterable[tuple[str, Instance]], local: dict[int, Job], service: Service
    ) -> Iterator[tuple[str, Instance]]:
        """Yield containers whose homes are other nodes; those that leave are none any more.

        Old ones that can't be ended now get no requests, and are ended when their node is back.
        """
        seen = set(local)
        for node, each in announced:
            counts = each.state is not InstanceState.LEAVING and each.home != self._me and each.born == service.born
            counts = counts and not self._table.is_stranded(node, each, service.version)
            if counts and each.id.job not in seen:
                seen.add(each.id.job)
                yield node, each

    def _instance_view(self, job: Job, announced: Iterable[tuple[str, Instance]], now: float) -> InstanceView:
        assert job.spec.service is not None
        healthy_jobs = {each.id.job for _, each in announced if each.is_healthy}
        seen, task = self._rollout_instance(job, healthy_jobs, now), job.task(0)
        endpoint = job.endpoints.get(0)
        addresses = endpoint.addresses if endpoint is not None else ()
        times = f"{task.tries} time{'s' * (task.tries != 1)}"
        restart_text = f"restarted {times}, most recently after: {self._describe_status(job)}" if task.tries else ""
        reason = self._describe_absence(job, now) or seen.why or restart_text
        if job.id in self._no_capacity_since_s:
            reason = f"{reason}; {self._describe_unplaced(job)} (run `fofoca explain {job.id}`)"
        return InstanceView(job.id, 0, task.node, task.state, seen.version, seen.ready, addresses, reason)

    def _describe_unplaced(self, job: Job) -> str:
        """Say why an instance that ended can't start again: for want of room, or as no node may take it."""
        explained = self._jobs.explain(job.id)
        causes = [describe_excluded(count, text) for text, count in explained.constraints]
        causes += map(str, explained.disabled)
        if explained.short or not causes:
            return "no node has the capacity to restart it"
        return f"no node is eligible to restart it: {'; '.join(causes)}"

    def _describe_absence(self, job: Job, now: float) -> str:
        """Say why nothing is heard of an instance, and what becomes of it; "" where its node answers."""
        node = job.task(0).node
        absence = self._jobs.absence(job, node, now) if node and not job.waiting else ""
        return f"its node {absence}" if absence else ""

    @staticmethod
    def _describe_status(job: Job) -> str:
        """Say what an instance that has a place, or had one, is doing, or what went wrong with it."""
        condition, failure = job.conditions.get(0, NO_CONDITION), job.last_failure
        if failure is not None:
            last_line = failure.result.last_lines.strip().rpartition("\n")[2] if failure.result is not None else ""
            return f"{failure.reason}: {last_line}"[:REASON_CHARS_MAX] if last_line else failure.reason
        return condition.why or condition.activity or "starting"


def _unhealthy(announced: Iterable[tuple[str, Instance]]) -> set[int]:
    """Return the jobs whose containers have failed their checks, and run on."""
    return {each.id.job for _, each in announced if each.reported is HealthState.UNHEALTHY}
