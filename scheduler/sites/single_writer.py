"""Stop the container of a site that writes lasting files before the next starts, and check claims on its home.

The successor is a singleton job, which waits until every earlier container of the site has exited or lost its lease.
This module chooses the time of the stop. Gateways hold new requests meanwhile, because the site appears to be starting.

A slow upload or a WebSocket must not make the site unavailable. If the open requests do not finish within a few
seconds, the site serves requests again until a later attempt, and at the latest until the drain timeout.
"""

from collections.abc import Iterator

from scheduler.core.effects import Effects
from scheduler.home.jobs import Job
from scheduler.model.config import SITE_LINGER_S
from scheduler.model.site import HomeClaim, Site, SitePhase, is_site_job
from scheduler.placement.fit import fits
from scheduler.placement.requirements import requirements
from scheduler.settings.shared import Component, Shared
from scheduler.sites.claims import find_rival, home_in_use, new_home_claim
from scheduler.sites.rendezvous import user_prefix
from scheduler.sites.replacement import SiteReplacement
from scheduler.sites.site_state import HomeJobs, SiteState
from scheduler.sites.site_table import SiteTable
from scheduler.sites.steps import SiteSteps

POLL_S = 0.25
REPORT_S = 1.5
"""The time in which gateways receive a hold, and report the requests that they forwarded before it."""
HOLD_S_MAX = 4.0
"""How long a hold waits for open requests. Browsers get a waiting page after five seconds."""
PAUSE_S_MIN = 10.0
AWAITS_BOOT = "a host is starting for its next container"
NO_CAPACITY = "no node has capacity and a usable home directory for its next container"


class SingleWriter(Component):
    def __init__(
        self, shared: Shared, jobs: HomeJobs, sites: SiteTable, replacement: SiteReplacement, steps: SiteSteps
    ) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._sites = sites
        self._replacement = replacement
        self._steps = steps
        self._timers.handle(site_hold=self._on_timer)

    def check_only_writer(self, site: Site) -> None:
        """Raise OperationNotAllowed if a site claims a home that another instance on this controller uses."""
        state = self._sites.get(site.key)
        claim = new_home_claim(site, None if state is None else state.site)
        if claim is not None and (rival := self.rival_of(claim)):
            raise home_in_use(rival)

    def rival_of(self, claim: HomeClaim) -> str:
        """Return the key of another instance on this controller that writes a claimed home or soon may, or ""."""
        return find_rival(claim, self._uses(claim))

    def _uses(self, claim: HomeClaim) -> Iterator[HomeClaim]:
        """Yield the home of each container that the claimant's sites have, or can get without a request."""
        for state in self._sites.of_owner(claim.owner):
            yield HomeClaim.of(claim.owner, state.site.key, state.site.container)
            if state.fallback is not None:
                yield HomeClaim.of(claim.owner, state.site.key, state.fallback[0])
        for key, job in self._sites.live_jobs.of_user(user_prefix(claim.key)):
            if is_site_job(job.spec):
                yield HomeClaim.of(claim.owner, key, job.spec)

    def _on_timer(self, fx: Effects, key: str) -> None:
        state = self._sites.get(key)
        if state is None:
            return
        current = self._jobs.get(state.job)
        successor = self._jobs.get(state.next_job)
        if current is None or successor is None or not successor.spec.queueing.singleton:
            self._set_hold(fx, state, None)
            return
        self._timers.set(("site_hold", key), fx.now + POLL_S)
        if state.phase is not SitePhase.AWAKE and not state.has_requests_to(current.id):
            self._stop(fx, state, current)
        elif not self._has_capacity(state, current, successor):
            self._set_hold(fx, state, None)
            is_waking = self._wake_for(fx, successor.spec.request, self._job_policy.constraints(successor.spec, fx.now))
            self._replacement.report_delay(fx, state, AWAITS_BOOT if is_waking else NO_CAPACITY)
            self._steps.arm(state)
        else:
            self._advance(fx, state, current, waited_s=self._wall.unix_s(fx.now) - successor.record.submitted_unix_s)

    def _advance(self, fx: Effects, state: SiteState, current: Job, waited_s: float) -> None:
        is_overdue = waited_s >= self._sites.limits.site_drain_s
        may_stop = is_overdue or not state.has_requests_to(current.id)
        if state.held_since_s is None:
            if may_stop or fx.now >= state.next_hold_s:
                self._set_hold(fx, state, fx.now)
            return
        held_s = fx.now - state.held_since_s
        if held_s < (SITE_LINGER_S if state.has_direct_clients else REPORT_S):
            return
        if may_stop:
            self._stop(fx, state, current)
        elif held_s >= HOLD_S_MAX:
            self._set_hold(fx, state, None)
            state.next_hold_s = fx.now + max(PAUSE_S_MIN, waited_s)

    def _has_capacity(self, state: SiteState, current: Job, successor: Job) -> bool:
        """Return whether the successor could start once the current container has exited."""
        move = state.move
        target = move.target if move is not None and move.successor == successor.id else ""
        request = successor.spec.request
        rules = requirements(successor.spec)
        for node in self._view.nodes():
            free = node.free + current.spec.request if node.name == current.task(0).node else node.free
            is_candidate = node.usable and target in ("", node.name) and fits(request, free)
            if is_candidate and self._view.is_feasible_on(node.name, request, rules):
                return True
        return False

    def _set_hold(self, fx: Effects, state: SiteState, since_s: float | None) -> None:
        if state.held_since_s != since_s:
            state.held_since_s = since_s
            state.notify_changed(fx)

    def _stop(self, fx: Effects, state: SiteState, current: Job) -> None:
        """Cancel the current job. The controller then promotes the successor, as after any exit."""
        state.held_since_s = None
        state.next_hold_s = 0.0
        state.has_direct_clients = False
        state.reason = ""
        if state.next_version != state.running_version and state.phase is SitePhase.AWAKE:
            state.fallback = current.spec, state.running_version
        self._jobs.cancel_unfinished(fx, current.id)
