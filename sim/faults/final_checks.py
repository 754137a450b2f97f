"""Check the state of a whole fault simulation after its faults have healed, and at its end."""

from collections import defaultdict

import msgspec

from scheduler.core.records import ALLOCATIONS, JOBS, META, RANGE, TASKS, AllocationRecord
from scheduler.model.errors import UnknownJob
from scheduler.model.job import JobRecord, State
from scheduler.model.resources import Resources
from scheduler.model.task import Allocation, TaskRecord
from scheduler.queries.views import JobView
from sim.checks.durability import difference_errors, durable_state, restored_state
from sim.faults.checkers import Checkers
from sim.faults.host import Host
from sim.faults.interfaces import WorldView
from sim.faults.layouts import stored_members

GANG_START_MAX_S = 5.0
"""The time allowed for a gang to be partially started.

If its home crashed, the first retransmissions complete or abort the gang.
"""

_task = msgspec.msgpack.Decoder(TaskRecord)
_job = msgspec.msgpack.Decoder(JobRecord)
_held = msgspec.msgpack.Decoder(AllocationRecord)


class FinalChecks:
    """Compares the hosts with the history in `checks`, and reports violations there."""

    def __init__(self, world: WorldView[Host], checks: Checkers) -> None:
        self._world = world
        self._checks = checks

    # --- Checks after all faults have healed and gossip has had time to converge

    def after_healing(self, healed_s: float) -> None:
        """Check that no container of an outdated attempt or a cancelled job is still running."""
        for host in self._world.hosts.values():
            for id_, container in host.containers.items():
                predates_healing = container.since_s < healed_s
                if container.result is None and predates_healing and self._is_outdated(container.allocation):
                    self._checks.report_violation(
                        "only the latest attempt is recorded", f"{id_} still runs on {host.name}, though it is outdated"
                    )

        self._check_gangs()
        self._check_frozen()

    def _check_frozen(self) -> None:
        """Check that each frozen container is tracked by its agent, because only that agent can thaw it."""
        for host in self._world.hosts.values():
            tracked_ids = host.agent.frozen() if host.agent is not None else {}
            for id_, container in host.containers.items():
                if container.frozen and id_ not in tracked_ids:
                    self._checks.report_violation(
                        "every frozen container is tracked",
                        f"{id_} is frozen on {host.name}, but the agent does not track it",
                    )

    def _check_gangs(self) -> None:
        """Check that either all ranks of a gang have started or none has, except while the gang is starting."""
        now = self._world.kernel.now
        ranks: defaultdict[tuple[str, int, int], set[int]] = defaultdict(set)
        starting_jobs: set[int] = set()
        for host in self._world.hosts.values():
            for id_, container in host.containers.items():
                home = self._world.hosts[container.allocation.home]
                if container.allocation.spec.gang is None or home.lost or self._is_outdated(container.allocation):
                    continue
                ranks[(home.name, id_.job, container.allocation.spec.element_of(id_.index))].add(id_.index)
                if container.since_s > now - GANG_START_MAX_S:
                    starting_jobs.add(id_.job)
        for (name, job, first), started in ranks.items():
            disk = self._world.hosts[name].disk
            if job in starting_jobs or job in self._checks.rolled_back or str(job) not in disk[JOBS]:
                continue  # A rolled-back job can have unclaimed containers.
            spec = _job.decode(disk[JOBS][str(job)]).spec
            members = set(stored_members(disk[TASKS], job, spec, first) if spec.has_layouts else spec.indices())
            rows = {rank: disk[TASKS].get(f"{job}.{rank}") for rank in members}
            started |= {rank for rank, raw in rows.items() if raw is not None and _task.decode(raw).state.final}
            if started != members:
                self._checks.report_violation(
                    "gangs start atomically", f"only ranks {sorted(started)} of job {job} are running"
                )

    def _is_outdated(self, allocation: Allocation) -> bool:
        id_ = allocation.id
        home = self._world.hosts[allocation.home]
        raw = home.disk[TASKS].get(f"{id_.job}.{id_.index}")
        if raw is None or home.lost:
            return False
        record = _task.decode(raw)
        return record.attempt != id_.attempt or record.state.final or not record.node

    # --- Checks at the end

    def at_end(self) -> None:
        """Check that every acknowledged job exists and has finished or has a pending reason, and that nothing has
        leaked.
        """
        hosts = self._world.hosts
        for job, node in self._checks.acknowledged.items():
            if not hosts[node].lost and job not in self._checks.lost:
                self._check_job(job, node)
        for host in hosts.values():
            if not host.lost:
                self._check_host(host)

    def _check_host(self, host: Host) -> None:
        """Check a host for leaks. Only results that belong to a lost home or ledger may remain."""
        for id_, container in host.containers.items():
            is_unclaimable = container.result is not None and id_.job in self._checks.lost
            if not is_unclaimable and not self._world.hosts[container.allocation.home].lost:
                self._checks.report_violation("no resources leak", f"container {id_} is left on {host.name}")
        for key, row in host.disk[ALLOCATIONS].items():
            held = _held.decode(row)
            is_unclaimable = held.result is not None and held.allocation.id.job in self._checks.lost
            if not is_unclaimable and not self._world.hosts[held.allocation.home].lost:
                self._checks.report_violation(
                    "no resources leak", f"allocation {key} is left in the ledger of {host.name}"
                )
        for work in (task_range.work for task_range in host.workers.ranges.values()):
            if work.id.job not in self._checks.lost and not self._world.hosts[work.home].lost:
                self._checks.report_violation("no resources leak", f"range {work.id} is left on {host.name}")
        for key in host.disk[META]:
            if key.startswith(RANGE):
                self._checks.report_violation("no resources leak", f"{key} is left in the ledger of {host.name}")
        self._check_agent(host.name)

    def has_unfinished_jobs(self) -> bool:
        """Return whether any acknowledged, runnable job is unfinished according to its home."""
        views = (
            self._view(job, node) for job, node in self._checks.acknowledged.items() if job not in self._checks.lost
        )
        return any(view is not None and self._can_progress(view) for view in views)

    def _can_progress(self, view: JobView) -> bool:
        return view.state is State.RUNNING or (not view.state.final and self._world.is_runnable(view.spec))

    def _view(self, job_id: int, node: str) -> JobView | None:
        """Return the job as its home reports it, or None if the home has deleted it or has no running agent."""
        agent = self._world.hosts[node].agent
        try:
            return agent.job(job_id) if agent is not None else None
        except UnknownJob:
            return None

    def _check_agent(self, name: str) -> None:
        agent = self._world.hosts[name].agent
        assert agent is not None
        for error in difference_errors(durable_state(agent), restored_state(agent, self._world.hosts[name].disk)):
            self._checks.report_violation("acknowledged changes are durable", f"on {name}, {error}")
        for node in agent.nodes():
            committed = node.report.committed if node.report is not None else Resources()
            excused = self._world.hosts[node.name].lost or self._has_orphans(node.name)
            if any(amount for _, amount in committed.items()) and not excused:
                self._checks.report_violation(
                    "no resources leak", f"{name} still sees {committed} committed on {node.name}"
                )
        for claim in agent.claims():
            self._checks.report_violation("no resources leak", f"{name} still claims {claim}")

    def _has_orphans(self, node: str) -> bool:
        """Return whether the node runs containers of a lost home. Such containers may keep running."""
        containers = self._world.hosts[node].containers.values()
        return any(
            container.result is None and self._world.hosts[container.allocation.home].lost for container in containers
        )

    def _check_job(self, job_id: int, node: str) -> None:
        host = self._world.hosts[node]
        job = self._view(job_id, node)
        if job is None:
            if not self._world.plan.features.short_history or str(job_id) in host.disk[JOBS]:
                self._checks.report_violation("acknowledged changes are durable", f"{node} has lost job {job_id}")
            return
        for task in job.tasks:
            name = f"{job_id}.{task.index}.{task.attempt}"
            if task.state.final:
                continue
            if job_id in self._checks.cancelled:
                self._checks.report_violation(
                    "acknowledged changes are durable", f"{name} is {task.state}, though its job is cancelled"
                )
            elif self._world.is_runnable(job.spec):
                self._checks.report_violation(
                    "every runnable job finishes", f"{name} on {task.node!r} is {task.state}: {task.reason}"
                )
            elif not task.reason:
                self._checks.report_violation("every pending task has a reason", f"{name} is pending without a reason")
