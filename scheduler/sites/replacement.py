"""Replaces a site's container without a gap, when its node drains or the site's definition has changed.

The next container is started and takes over when it answers. The old one ends when its requests have, or their
time is over. The rule is that of services (`core/rollout.py`), for one instance; the keeper owns the site. The node
that is drained goes on asking until it may stop the old one, so a successor that fails there is followed by the next
one at its next question. Something else that does not get well is given up, until the site is wished to be something
else again.
"""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.rollout import FAILURES_MAX, RolloutGoal, RolloutInstance, RolloutStep, next_step
from scheduler.model.config import SITE_LINGER_S
from scheduler.model.errors import SchedulerError
from scheduler.model.events import SubmitJob
from scheduler.model.job import Constraint, Operator
from scheduler.model.site import Site, SitePhase
from scheduler.model.spec.placement import Placement
from scheduler.model.task import AllocationId
from scheduler.settings.shared import Component, Shared
from scheduler.sites.needs import LearnedSiteNeeds
from scheduler.sites.site_state import HomeJobs, SiteState
from scheduler.sites.site_table import SiteTable

DEBOUNCE_S = 2.0
"""How long a new wish must stay unchanged. Otherwise two front ends that disagree would replace containers for ever."""
REPLACE_INTERVAL_S = 10.0
"""Between two successions of this kind."""
DRAIN_POLL_S = 1.0
"""How often it is looked whether a former container still has requests."""
AVOIDED_NODES_MAX = 32
"""From how many nodes of its other instances a container is kept."""
EVICTED = -1
"""Stands for what a container on a drained node is."""


class SiteReplacement(Component):
    """Successors and those they succeeded, of all sites kept here."""

    def __init__(self, shared: Shared, jobs: HomeJobs, sites: SiteTable, needs: LearnedSiteNeeds) -> None:
        super().__init__(shared)
        self._needs = needs
        self._jobs = jobs
        self._sites = sites
        self._by_job = sites.by_job

    def submit(self, fx: Effects, state: SiteState, site: Site) -> int:
        """Submit a job for a site's container, apart from its other instances where there is room; raises with nothing
        changed. The keeper knows where these are, while nodes' reports name only a few of their hundreds of tasks."""
        spec = self._needs.container_spec(site, state)
        jobs = (self._jobs.get(each.next_job or each.job) for each in self._sites.sibling_instances(site))
        if nodes := sorted({job.task(0).node for job in jobs if job is not None} - {""})[:AVOIDED_NODES_MAX]:
            apart = Constraint("node", Operator.NOT_IN, tuple(nodes), soft=True)
            spec = replace(spec, constraints=(*spec.constraints, apart))
        # Its own rule, for keepers of earlier releases, would keep it from the node of the container it replaces.
        spec = replace(spec, placement=Placement())
        job = self._jobs.submit(fx, SubmitJob(site.owner, spec, self._wall.unix_s(fx.now)))
        self._by_job[job] = site.key
        return job

    def arm(self, state: SiteState) -> None:
        """Have a container that is awake followed once the site has been wished to be something else for a while."""
        key = ("site_change", state.site.key)
        if (
            state.phase is SitePhase.AWAKE
            and not state.next_job
            and state.desired_version not in (state.running_version, state.rejected_version)
        ):
            self._timers.set(key, max(state.desired_since_s + DEBOUNCE_S, state.replaced_s + REPLACE_INTERVAL_S))
        else:
            self._timers.cancel(key)

    def reconcile(self, fx: Effects, state: SiteState) -> None:
        """Start a successor if one is needed, unless the right one is on its way; give up one that fails."""
        step = self._next_step(state)
        if step.abort_reason:
            self.reject_successor(fx, state, step.abort_reason)
        if state.next_job in step.stop:
            self.cancel_successor(fx, state)
        if step.start and not state.next_job:
            self._start_successor(fx, state)

    def _next_step(self, state: SiteState) -> RolloutStep:
        instances = [RolloutInstance(state.job, EVICTED if state.moving else state.running_version, ready=True)]
        if state.next_job:
            job = self._jobs.get(state.next_job)
            ended = job is None or job.finished
            failures, reason = (
                (FAILURES_MAX, "the container exited")
                if job is None or ended
                else (job.task(0).tries, job.task(0).reason)
            )
            instances.append(
                RolloutInstance(state.next_job, state.next_version, ready=False, failures=failures, why=reason)
            )
        return next_step(
            RolloutGoal(state.desired_version, 1, 1, proven=state.desired_version == state.running_version, served=1),
            instances,
        )

    def _start_successor(self, fx: Effects, state: SiteState) -> None:
        try:
            state.next_job = self.submit(fx, state, state.site)
        except SchedulerError as error:
            state.reason = f"cannot replace its container: {error}"
            state.replaced_s = fx.now
            return
        state.next_version = state.desired_version

    def reject_successor(self, fx: Effects, state: SiteState, reason: str) -> None:
        """A successor does not get well: if it is something else, the site stays what it is."""
        if state.next_version != state.running_version:
            state.rejected_version, state.reason = (
                state.next_version,
                f"it stays what it was because the new container is unhealthy: {reason}",
            )
            state.notify_changed(fx)
        self.cancel_successor(fx, state)

    def take_over(self, fx: Effects, state: SiteState, id_: AllocationId) -> None:
        """The successor answers: it is the site's container from now on."""
        old, state.job, state.attempt, state.next_job = state.job, state.next_job, id_.attempt, 0
        state.unfreezable = state.moving = False
        state.running_version, state.replaced_s, state.reason = state.next_version, fx.now, ""
        if old:
            state.retired += (old,)
            self.drain(fx, state, old, self._config.site_drain_s if state.has_direct_clients else SITE_LINGER_S)
        state.has_direct_clients = False
        state.notify_changed(fx)

    def drain(self, fx: Effects, state: SiteState, job: int, report_delay_s: float) -> None:
        """Let a former container finish its requests, of which doors have told within `told_s`."""
        self._by_job[job] = state.site.key
        self._timers.set(("site_drained", (state.site.key, job)), fx.now + report_delay_s)
        self._timers.set(("site_retire", (state.site.key, job)), fx.now + self._config.site_drain_s)

    def is_drained(self, fx: Effects, state: SiteState, job: int) -> bool:
        """Whether no door has a request at a former container; else it is asked again soon."""
        if not any(job in use.jobs for use in state.open.values()):
            return True
        self._timers.set(("site_drained", (state.site.key, job)), fx.now + DRAIN_POLL_S)
        return False

    def promote(self, state: SiteState) -> bool:
        """The site's own container is gone before its successor answers: wait for that one. Whether there is one."""
        state.job, state.attempt, state.ignored_failures, state.next_job = state.next_job, 0, 0, 0
        state.running_version, state.moving = state.next_version, False
        return bool(state.job)

    def cancel_successor(self, fx: Effects, state: SiteState) -> None:
        job, state.next_job = state.next_job, 0
        self._by_job.pop(job, None)
        self._jobs.cancel_unfinished(fx, job)

    def retire(self, fx: Effects, state: SiteState, job: int) -> None:
        """End a former container."""
        self._timers.cancel(("site_drained", (state.site.key, job)))
        self._timers.cancel(("site_retire", (state.site.key, job)))
        self._by_job.pop(job, None)
        state.retired = tuple(each for each in state.retired if each != job)
        self._jobs.cancel_unfinished(fx, job)

    def stop_all(self, fx: Effects, state: SiteState) -> None:
        """End all that are not the site's own container."""
        self.cancel_successor(fx, state)
        for job in state.retired:
            self.retire(fx, state, job)
