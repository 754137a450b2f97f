"""The fast path: while no job is waiting, a home places its jobs immediately, using its own cluster view.

This is optimistic concurrency, as in Omega (Schwarzkopf et al., EuroSys 2013). The executing node has the final
decision, and a task that it refuses goes to the queue leader. `task_actions.py` records and requests the attempts.
"""

from collections.abc import Mapping
from math import inf

from scheduler.core.effects import Effects
from scheduler.core.report_interval import busy_interval_s
from scheduler.home.broken_nodes import BrokenNodes
from scheduler.home.gangs import Gangs
from scheduler.home.job_constraints import next_task_constraints
from scheduler.home.jobs import Job
from scheduler.home.queue_client import QueueClient
from scheduler.home.quota_reporter import QuotaReporter
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.home.task_ranges import HomeRanges
from scheduler.model.config import CONTENDED_S
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.messages import BATCH_MAX
from scheduler.placement.image_locality import image_prefixes
from scheduler.placement.memory_need import peak_in
from scheduler.placement.reasons import chosen_by_policy


def _has_affinity_preference(spec: JobSpec) -> bool:
    """Return whether a job prefers nodes by their tasks. A service's own instances are spread by its controller."""
    placement = spec.placement
    avoids_others = any(not selector.startswith("label:service=") for selector in placement.prefer_apart)
    return bool(placement.prefer_near) or avoids_others


class FastPath(HomeComponent):
    def __init__(
        self,
        actions: TaskActions,
        queue_client: QueueClient,
        quotas: QuotaReporter,
        gangs: Gangs,
        ranges: HomeRanges,
        broken_nodes: BrokenNodes,
    ) -> None:
        super().__init__(actions)
        self._ranges = ranges
        self._broken_nodes = broken_nodes
        self._queue_client = queue_client
        self._quotas = quotas
        self._gangs = gangs
        self._contended_until_s = -inf

    def is_open(self, now: float) -> bool:
        """Return whether the home may place tasks itself: no job is waiting, and no node has refused a task
        recently.
        """
        return now >= self._contended_until_s and not self._queue_client.has_waiting_jobs()

    def refused(self, now: float) -> None:
        """Send jobs through the queue leader for a while, because a node has refused a task.

        A refusal shows that the local cluster view is stale. Direct placement resumes when newer reports should have
        arrived.
        """
        self._contended_until_s = now + max(CONTENDED_S, busy_interval_s(self._config, self._view.alive_count))

    def place(self, fx: Effects, job: Job) -> None:
        """Place as many of a job's tasks as fit in the local cluster view, without involving the queue leader.

        A job that is subject to a quota is not placed.
        """
        count = min(self._directly_placeable(job), BATCH_MAX)
        if job.live and job.spec.placement.depends_on_siblings:
            return  # The view may not show these tasks. The leader's directives are checked against the exact counts.
        if not count or job.missing:  # Directives are checked against the nodes of missing attempts.
            return
        if _has_affinity_preference(job.spec):
            return  # Only the leader has all current tags, and no node would refuse a poor choice.
        self._broken_nodes.review(fx, job)
        if job.spec.gang is not None:
            self._gangs.place_now(fx, job)
            return
        images = image_prefixes(job.spec.image_digest)
        required = next_task_constraints(job, self._job_policy.constraints(job.planning_spec, fx.now), self._view)
        if peak_in(required):
            return  # Only the leader has current reports, and can keep two homes from taking the same headroom.
        placements = self._view.place(job.spec.request, required, count, job.id, images)
        if count == 1 and placements:
            explanation = self._explain_choice(job, required, placements, images)
        else:
            explanation = ""
        all_slots = sum(placements.values())
        for node, slots in placements.items():
            headroom = self._view.describe_headroom((node,))
            reason = f"placed on {node} by its home node{explanation}{headroom}"
            options = self._attempts.direct_options((node,), job.spec.request * slots, job.spec.site)
            self._ranges.fill(
                fx, job, node, slots=min(slots, job.placeable), all_slots=all_slots, reason=reason, options=options
            )
            all_slots -= slots

    def place_at(self, fx: Effects, job: Job, node: str) -> None:
        """Place one task on a specific node directly, unless the job must go through the leader's queue."""
        independent = not job.spec.placement.depends_on_siblings
        if independent and self._directly_placeable(job) and not job.queue_status.wanted and self.is_open(fx.now):
            self._task_actions.request_attempt(fx, job, node, f"placed on {node} by its home node")

    def _directly_placeable(self, job: Job) -> int:
        """Return how many tasks the home may place itself. Only the leader orders sizes and has the quotas."""
        if job.placeable and job.row_sizes is None and not job.has_raised_retry and not self._quotas.demands(job):
            return job.placeable
        return 0

    def _explain_choice(
        self, job: Job, required: tuple[Constraint, ...], placements: Mapping[str, int], images: tuple[bytes, ...]
    ) -> str:
        """Explain the choice of node for a single task, and name the next best nodes."""
        runners_up = self._view.runners_up(job.spec.request, required, job.id, images, placements)
        return chosen_by_policy(self._view.policy, runners_up, required, has_stages=self._view.has_stages)
