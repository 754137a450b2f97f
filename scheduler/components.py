"""Create and connect the components of a node's scheduler: the three roles, sites, services and schedules.

This module only wires up dependencies. `scheduler/scheduler.py` dispatches events and messages to the components.
"""

from collections.abc import Callable
from math import inf
from typing import Any

from msgspec.structs import replace

from scheduler.core.clock import WallClock
from scheduler.core.timers import Timers
from scheduler.executor.executor import Executor
from scheduler.home.explain import Explanation, explain, explain_from_ledger
from scheduler.home.home import Home
from scheduler.home.partition_reasons import with_other_partitions, with_other_sizes
from scheduler.model.cluster_version import CURRENT, ActiveVersion
from scheduler.model.config import SchedulerConfig
from scheduler.model.encoding import Encoder
from scheduler.model.job import State
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.diagnosis import NO_RESERVED_NODES, DiagnosisCache
from scheduler.placement.score import policy_of
from scheduler.power.agent_role import PowerRole
from scheduler.queue.leader import QueueLeader
from scheduler.queue.releases import ReleaseEstimates
from scheduler.schedules.controller import ScheduleController
from scheduler.schedules.requests import ScheduleRequests
from scheduler.services.controller import ServiceController
from scheduler.services.requests import ServiceRequests
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.objects import ObjectTable
from scheduler.settings.requests import SettingsTable
from scheduler.settings.shared import Shared
from scheduler.settings.store import ClusterSettings
from scheduler.sites.controller import SiteController
from scheduler.sites.site_state import HomeJobs

UNEXPLAINED = "the reason is unknown because of an internal error, which the log of the job's home node describes"


def _raise(_job_id: int, bug: Exception) -> None:
    raise bug


class Components:
    """The components of one scheduler.

    Each owns its state. They share the cluster view, clock, job policy and timers.
    """

    def __init__(
        self, config: SchedulerConfig, node: str, number: int, boot_epoch: int, version: int = CURRENT
    ) -> None:
        self.on_unexplained: Callable[[int, Exception], None] = _raise
        """Receives a bug in the explanation of a job. An agent logs it and continues, and a simulation fails."""
        self.is_ledger_copy = False
        self.version = ActiveVersion(version)
        self.encoder = Encoder(self.version)
        self.node = node
        self.config = config
        self.timers = Timers()
        self.view = ClusterView(node, number, policy_of(config), config.near_equal_permille)
        self.diagnoses = DiagnosisCache(self.view)
        self.releases = ReleaseEstimates(self.view)
        self.job_policy = JobPolicy(config, ClusterSettings(), WallClock())
        self.clock = self.job_policy.wall
        shared = Shared(
            config=config,
            view=self.view,
            timers=self.timers,
            number=number,
            boot_epoch=boot_epoch,
            job_policy=self.job_policy,
            version=self.version,
        )
        self.settings = SettingsTable(shared)
        # The lambdas refer to controllers that need the roles, and are therefore constructed after them.
        self.home = Home(shared, lambda fx, job_id: self.sites.on_evict(fx, job_id))
        self.leader = QueueLeader(shared, self.releases)
        self.executor = Executor(shared, self.leader.on_task_ended, lambda: self.services.definitions.peers())
        self.home.queue_client.homes_of_local_tasks = self.executor.homes
        self.home.meters.clock_agrees = self.executor.reporter.clock_check.agrees
        home = self.home
        jobs = HomeJobs(
            home.intake.on_submit_job,
            home.on_cancel_job,
            home.jobs.get,
            self.explain,
            home.node_losses.describe_unavailable,
            home.on_update_job,
        )
        self.sites: SiteController = SiteController(shared, jobs, self.home.intake.validate_submission)
        self.services: ServiceController = ServiceController(
            shared, jobs, self.executor, home.quotas, home.set_parked, home.set_restart_node
        )
        self.service_requests = ServiceRequests(shared, self.services, self.home.intake.validate_submission)
        self.schedules = ScheduleController(shared, jobs, self.executor, self.services.definitions)
        self.schedule_requests = ScheduleRequests(shared, self.schedules, self.home.intake.validate_submission)
        self.power = PowerRole(shared, self.executor, self.leader, self.services)
        tables: tuple[ObjectTable[Any], ...] = self.settings, self.services.definitions, self.schedules.definitions
        self.object_tables = {table.name: table for table in tables}

    def explain(self, job_id: int, now: float = inf) -> Explanation:
        """Explain why one of this home's jobs is waiting, or where and why it was placed. Raises UnknownJob."""
        job = self.home.job(job_id)
        if self.is_ledger_copy and not job.finished:
            return explain_from_ledger(job, self.node)
        leader = self.leader
        policy = self.job_policy
        position = job.queue_status.position
        waiting = max(self.home.queue_client.waiting, position + 1)  # A status arrives only when the position changes.
        if leader.leading:
            position = leader.position(job_id)
            waiting = leader.waitlist.waiting
        first = job.of_first_size()
        if job.waiting:
            reserved = policy.reservations.reserved_nodes(first.spec, min(now, policy.wall.now))
        else:
            reserved = NO_RESERVED_NODES
        try:
            explanation = explain(
                first,
                self.diagnoses,
                position,
                waiting=waiting,
                now=now,
                describe_unavailable=self.home.node_losses.describe_unavailable,
                settings=policy.settings,
                reserved=reserved,
            )
            explanation = with_other_partitions(explanation, job, policy, self.diagnoses)
            explanation = with_other_sizes(explanation, job, policy, self.diagnoses)
        except Exception as bug:  # noqa: BLE001 (views and controllers must continue without the explanation)
            self.on_unexplained(job_id, bug)
            return Explanation(job_id, job.state, UNEXPLAINED, job.waiting, nodes=0, fitting=0)
        if explanation.unschedulable:  # The leader sets such a job aside only when a scheduling pass reaches it.
            explanation = replace(explanation, position=-1, start_in_s=None)
        if self.home.batch_grace.presumed_running(job):
            return replace(explanation, state=State.RUNNING)
        return explanation
