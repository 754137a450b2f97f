"""Perform the lifecycle steps of a site: start, probe, freeze, thaw and stop its container, or open its circuit
breaker.

Each step is a transition in the lifecycle table and is persisted with the site. `controller.py` decides which step
comes next.
"""

from scheduler.core.effects import Effects
from scheduler.core.records import SITES
from scheduler.model.actions import FreezeSiteTask, ProbeSite, ThawSiteTask
from scheduler.model.errors import SchedulerError
from scheduler.model.site import Site, SitePhase, SiteStep, next_phase
from scheduler.model.task import AllocationId
from scheduler.settings.shared import Component, Shared
from scheduler.sites.replacement import SiteReplacement
from scheduler.sites.site_state import HomeJobs, SiteState, address_of, definition_hash, running_application
from scheduler.sites.site_table import SiteTable

RETRY_S = 30.0
"""Interval between attempts to wake an always-on site, or to hand a sleeping site to another node."""

BACKOFF_S = 10.0
BACKOFF_S_MAX = 600.0
"""Initial and maximum time for which the circuit breaker stays open. The time doubles with each failure."""

BACKOFF_BYPASSES_MAX = 3
"""Number of consecutive failures after which even a changed definition must wait for the circuit breaker."""

WRITE_DELAY_S = 0.05
"""Delay of the write that records a thaw.

Requests do not wait for it, because a repeated thaw after a restart is harmless.
"""


class SiteSteps(Component):
    def __init__(self, shared: Shared, jobs: HomeJobs, sites: SiteTable, replacement: SiteReplacement) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._sites = sites
        self._replacement = replacement

    def wake(self, fx: Effects, state: SiteState, site: Site) -> None:
        """Submit the site's job. If this raises an error, nothing has changed."""
        self._sites.check_wake_limit(site)
        state.job = self._replacement.submit(fx, state, site)
        state.attempt = 0
        state.ignored_failures = 0
        state.unfreezable = False
        state.wake_pending = False
        state.reason = ""
        state.woken_unix_s = self._wall.unix_s(fx.now)
        state.running_version = definition_hash(site)
        state.rejected_version = 0
        state.moving = False
        state.fallback = state.departure = None
        if state.phase is SitePhase.BROKEN:
            self.step(fx, state, SiteStep.RECOVER)
        self.step(fx, state, SiteStep.START)

    def can_wake(self, fx: Effects, state: SiteState, site: Site) -> bool:
        """Return whether a site can be started: it is asleep, or it failed and its backoff expired or its definition
        changed.
        """
        spec_changed = state.site.spec != site.spec and state.failures <= BACKOFF_BYPASSES_MAX
        can_retry = state.phase is SitePhase.BROKEN and (fx.now >= state.broken_until_s or spec_changed)
        return state.phase is SitePhase.ASLEEP or can_retry

    def resubmit(self, fx: Effects, state: SiteState, site: Site) -> None:
        """Replace a site's job with one for the new definition `site`, if the job is still waiting to be placed.

        The old definition may never fit on any node.
        """
        job = self._jobs.get(state.job)
        if job is not None and job.waiting and not state.next_job:
            self.replace_job(fx, state, site)

    def replace_job(self, fx: Effects, state: SiteState, site: Site, *, is_replacement: bool = False) -> None:
        """Replace the job of a starting site that has no container. If this raises an error, nothing has changed."""
        old_job = state.job
        state.job = self._replacement.submit(fx, state, site, is_replacement=is_replacement)
        state.attempt = 0
        state.ignored_failures = 0
        state.running_version = definition_hash(site)
        self._sites.by_job.pop(old_job, None)
        self._jobs.cancel_unfinished(fx, old_job)

    def wake_again(self, fx: Effects, state: SiteState) -> None:
        """Wake a site that got a request while its container was stopping, or that is always on."""
        state.wake_pending = False
        try:
            self.wake(fx, state, state.site)
        except SchedulerError as error:
            state.reason = str(error)
            state.wake_pending = state.site.always_on
            state.notify_changed(fx)
            if state.wake_pending:
                self._timers.set(("site", state.site.key), fx.now + RETRY_S)
        else:
            self.write(fx, state)

    def probe(self, fx: Effects, state: SiteState, job_id: int) -> None:
        """Start a readiness probe of a job's container, unless one is in progress for this attempt."""
        job = self._jobs.running_job(job_id)
        if job is None:
            return
        id_ = AllocationId(job_id, index=0, attempt=job.task(0).attempt)
        if id_ in state.probed:
            return
        state.probed = (*(allocation_id for allocation_id in state.probed if allocation_id.job != job_id), id_)
        site = state.site
        _, container_port = running_application(job, site)
        address, port = address_of(job.endpoints[0], container_port)
        fx.act(ProbeSite(site.key, id_, address, port, site.ready_path, site.ready_s))

    def freeze(self, fx: Effects, state: SiteState) -> None:
        self.step(fx, state, SiteStep.FREEZE)
        state.wake_pending = False
        self.write(fx, state)
        fx.act(FreezeSiteTask(state.site.key, AllocationId(state.job, 0, state.attempt), self.node(state)))

    def thaw(self, fx: Effects, state: SiteState) -> None:
        self.step(fx, state, SiteStep.THAW)
        state.wake_pending = False
        fx.act(ThawSiteTask(state.site.key, AllocationId(state.job, 0, state.attempt), self.node(state)))

    def stop(self, fx: Effects, state: SiteState) -> None:
        self.step(fx, state, SiteStep.STOP)
        state.wake_pending = False
        self._replacement.cancel_successor(fx, state)
        self._jobs.cancel_unfinished(fx, state.job)

    def open_breaker(self, fx: Effects, state: SiteState, reason: str) -> None:
        """Open the circuit breaker, so that requests fail immediately. The backoff doubles with each failure.

        After the update of a site that stops first, the previous container starts again instead.
        """
        if self._replacement.fall_back(fx, state, reason):
            self.write(fx, state)
            return
        state.failures += 1
        pause_s = BACKOFF_S * 2.0 ** min(state.failures - 1, 10)
        state.broken_until_s = fx.now + min(pause_s, BACKOFF_S_MAX)
        state.reason = reason
        self.step(fx, state, SiteStep.BREAK)
        job = state.job
        state.job = 0
        state.probed = ()
        self._sites.by_job.pop(job, None)
        self._jobs.cancel_unfinished(fx, job)
        self._replacement.cancel_successor(fx, state)
        self.write(fx, state)
        self.arm(state)

    def step(self, fx: Effects, state: SiteState, step: SiteStep) -> None:
        state.phase = next_phase(state.phase, step)
        state.awake_s = fx.now
        state.notify_changed(fx)

    def arm(self, state: SiteState) -> None:
        """Set the timers for a site's next automatic step: an idle freeze or stop, a retry, or a replacement."""
        self._replacement.arm(state)
        key = ("site", state.site.key)
        site = state.site
        if state.phase is SitePhase.BROKEN and site.always_on:
            self._timers.set(key, state.broken_until_s)
            return
        if site.always_on or state.open or state.next_job or state.phase not in (SitePhase.AWAKE, SitePhase.FROZEN):
            if state.phase is not SitePhase.ASLEEP:
                self._timers.cancel(key)
            return
        stops_next = state.phase is SitePhase.FROZEN or state.unfreezable
        due_s = state.used_s + site.idle_s + (site.frozen_s if stops_next else 0.0)
        self._timers.set(key, max(due_s, state.busy_until_s))

    def write(self, fx: Effects, state: SiteState) -> bytes:
        """Store a site, and return its row."""
        row = fx.row(state.record())
        fx.put(SITES, state.site.key, row)
        return row

    def drop(self, fx: Effects, state: SiteState) -> None:
        """Delete a site from this node, and stop its containers."""
        key = state.site.key
        self._sites.by_job.pop(state.job, None)
        self._jobs.cancel_unfinished(fx, state.job)
        self._replacement.stop_all(fx, state)
        for timer in ("site", "site_change", "site_cron"):
            self._timers.cancel((timer, key))
        self._sites.drop(state.site)
        fx.delete(SITES, key)
        state.notify_changed(fx, everywhere=True)

    def node(self, state: SiteState) -> str:
        job = self._jobs.get(state.job)
        return job.task(0).node if job is not None else ""

    def initial_revision(self, fx: Effects) -> int:
        """Return a site's first revision number, which is higher than any from before this agent restarted."""
        return int(self._wall.unix_s(fx.now) * 1000)

    def write_later(self, fx: Effects, state: SiteState) -> None:
        self._timers.set(("site_write", state.site.key), fx.now + WRITE_DELAY_S)
