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
from scheduler.settings.shared import Part, Shared
from scheduler.sites.needs import LearntNeeds
from scheduler.sites.site_state import HomeJobs, SiteState
from scheduler.sites.site_table import SiteTable

STEADY_S = 2.0
"""How long a new wish must stay unchanged. Otherwise two front ends that disagree would replace containers for ever."""
PAUSE_S = 10.0
"""Between two successions of this kind."""
LOOK_S = 1.0
"""How often it is looked whether a former container still has requests."""
APART_MAX = 32
"""From how many nodes of its other instances a container is kept."""
LEAVES = -1
"""Stands for what a container on a drained node is."""


class SiteReplacement(Part):
    """Successors and those they succeeded, of all sites kept here."""

    def __init__(self, shared: Shared, jobs: HomeJobs, sites: SiteTable, needs: LearntNeeds) -> None:
        super().__init__(shared)
        self._needs = needs
        self._jobs = jobs
        self._sites = sites
        self._by_job = sites.by_job

    def submit(self, fx: Effects, kept: SiteState, site: Site) -> int:
        """Submit a job for a site's container, apart from its other instances where there is room; raises with nothing
        changed. The keeper knows where these are, while nodes' reports name only a few of their hundreds of tasks."""
        spec = self._needs.container(site, kept)
        jobs = (self._jobs.get(each.next_job or each.job) for each in self._sites.instances_beside(site))
        if nodes := sorted({job.task(0).node for job in jobs if job is not None} - {""})[:APART_MAX]:
            apart = Constraint("node", Operator.NOT_IN, tuple(nodes), soft=True)
            spec = replace(spec, constraints=(*spec.constraints, apart))
        # Its own rule, for keepers of earlier releases, would keep it from the node of the container it replaces.
        spec = replace(spec, placement=Placement())
        job = self._jobs.submit(fx, SubmitJob(site.owner, spec, self._wall.unix_s(fx.now)))
        self._by_job[job] = site.key
        return job

    def arm(self, kept: SiteState) -> None:
        """Have a container that is awake followed once the site has been wished to be something else for a while."""
        key = ("site_change", kept.site.key)
        if kept.phase is SitePhase.AWAKE and not kept.next_job and kept.wish not in (kept.runs, kept.refused):
            self._timers.set(key, max(kept.wished_s + STEADY_S, kept.followed_s + PAUSE_S))
        else:
            self._timers.cancel(key)

    def follow(self, fx: Effects, kept: SiteState) -> None:
        """Start a successor if one is needed, unless the right one is on its way; give up one that fails."""
        step = self._next_step(kept)
        if step.give_up:
            self.refuse(fx, kept, step.give_up)
        if kept.next_job in step.stop:
            self.give_up(fx, kept)
        if step.start and not kept.next_job:
            self._begin(fx, kept)

    def _next_step(self, kept: SiteState) -> RolloutStep:
        instances = [RolloutInstance(kept.job, LEAVES if kept.moving else kept.runs, ready=True)]
        if kept.next_job:
            job = self._jobs.get(kept.next_job)
            ended = job is None or job.finished
            failures, why = (
                (FAILURES_MAX, "the container exited")
                if job is None or ended
                else (job.task(0).tries, job.task(0).reason)
            )
            instances.append(RolloutInstance(kept.next_job, kept.next_runs, ready=False, failures=failures, why=why))
        return next_step(RolloutGoal(kept.wish, 1, 1, proven=kept.wish == kept.runs, served=1), instances)

    def _begin(self, fx: Effects, kept: SiteState) -> None:
        try:
            kept.next_job = self.submit(fx, kept, kept.site)
        except SchedulerError as error:
            kept.reason = f"cannot replace its container: {error}"
            kept.followed_s = fx.now
            return
        kept.next_runs = kept.wish

    def refuse(self, fx: Effects, kept: SiteState, why: str) -> None:
        """A successor does not get well: if it is something else, the site stays what it is."""
        if kept.next_runs != kept.runs:
            kept.refused, kept.reason = (
                kept.next_runs,
                f"it stays what it was because the new container is unhealthy: {why}",
            )
            kept.changed(fx)
        self.give_up(fx, kept)

    def take_over(self, fx: Effects, kept: SiteState, id_: AllocationId) -> None:
        """The successor answers: it is the site's container from now on."""
        old, kept.job, kept.attempt, kept.next_job = kept.job, kept.next_job, id_.attempt, 0
        kept.unfreezable = kept.moving = False
        kept.runs, kept.followed_s, kept.reason = kept.next_runs, fx.now, ""
        if old:
            kept.retired += (old,)
            self.drain(fx, kept, old, self._config.site_drain_s if kept.unseen else SITE_LINGER_S)
        kept.unseen = False
        kept.changed(fx)

    def drain(self, fx: Effects, kept: SiteState, job: int, told_s: float) -> None:
        """Let a former container finish its requests, of which doors have told within `told_s`."""
        self._by_job[job] = kept.site.key
        self._timers.set(("site_drained", (kept.site.key, job)), fx.now + told_s)
        self._timers.set(("site_retire", (kept.site.key, job)), fx.now + self._config.site_drain_s)

    def is_drained(self, fx: Effects, kept: SiteState, job: int) -> bool:
        """Whether no door has a request at a former container; else it is asked again soon."""
        if not any(job in use.jobs for use in kept.open.values()):
            return True
        self._timers.set(("site_drained", (kept.site.key, job)), fx.now + LOOK_S)
        return False

    def promote(self, kept: SiteState) -> bool:
        """The site's own container is gone before its successor answers: wait for that one. Whether there is one."""
        kept.job, kept.attempt, kept.forgiven, kept.next_job = kept.next_job, 0, 0, 0
        kept.runs, kept.moving = kept.next_runs, False
        return bool(kept.job)

    def give_up(self, fx: Effects, kept: SiteState) -> None:
        job, kept.next_job = kept.next_job, 0
        self._by_job.pop(job, None)
        self._jobs.end(fx, job)

    def retire(self, fx: Effects, kept: SiteState, job: int) -> None:
        """End a former container."""
        self._timers.cancel(("site_drained", (kept.site.key, job)))
        self._timers.cancel(("site_retire", (kept.site.key, job)))
        self._by_job.pop(job, None)
        kept.retired = tuple(each for each in kept.retired if each != job)
        self._jobs.end(fx, job)

    def end_all(self, fx: Effects, kept: SiteState) -> None:
        """End all that are not the site's own container."""
        self.give_up(fx, kept)
        for job in kept.retired:
            self.retire(fx, kept, job)
