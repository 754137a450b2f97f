"""Replace a site's container without downtime when it moves or its definition changes.

A successor container is started and takes over once it is ready. The old container stops when its requests have
completed or timed out. This is the rollout rule of services (see `core/rollout.py`), applied to one instance by the
site's controller. A site that is the sole writer of its files stops first, as `single_writer.py` describes.

A draining node repeats its eviction request until it may stop the old container, and each repeat retries a failed
successor. A new definition that does not become healthy is rejected until the definition changes again.
"""

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.rollout import FAILURES_MAX, RolloutGoal, RolloutInstance, RolloutStep, next_step
from scheduler.model.config import SITE_LINGER_S
from scheduler.model.errors import SchedulerError
from scheduler.model.events import SubmitJob
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.site import Site, SitePhase, has_exclusive_home
from scheduler.model.spec.placement import Placement
from scheduler.model.task import AllocationId
from scheduler.settings.shared import Component, Shared
from scheduler.sites.needs import SiteNeeds
from scheduler.sites.site_state import HomeJobs, SiteMove, SiteState
from scheduler.sites.site_table import SiteTable

DEBOUNCE_S = 2.0
"""How long a new definition must be stable before it is applied.

Otherwise two reverse proxies that disagree would replace the container endlessly.
"""
REPLACE_INTERVAL_S = 10.0
"""Minimum interval between two replacements for a changed definition."""
DRAIN_POLL_S = 1.0
"""Interval between checks for remaining requests to a replaced container."""
AVOIDED_NODES_MAX = 32
"""Maximum number of nodes that a container avoids because they run other instances of the site."""
EVICTED = -1
"""The version of a container on a draining node."""


class SiteReplacement(Component):
    """Manages the successor and replaced containers of all sites controlled here."""

    def __init__(self, shared: Shared, jobs: HomeJobs, sites: SiteTable, needs: SiteNeeds) -> None:
        super().__init__(shared)
        self._needs = needs
        self._jobs = jobs
        self._sites = sites
        self._by_job = sites.by_job

    def submit(
        self, fx: Effects, state: SiteState, site: Site, *, is_replacement: bool = False, target: str = ""
    ) -> int:
        """Submit a job for a site's container, preferring nodes that run no other instance of the site.

        The controller supplies those nodes itself, because a node's report names only a few of its hundreds of tasks.
        The node `target` is preferred over all others. If this raises an error, nothing has changed.
        """
        spec = self._needs.container_spec(fx.now, site, state, is_busy=is_replacement)
        if target:
            spec = replace(spec, constraints=(Constraint("node", Operator.IN, (target,), soft=True), *spec.constraints))
        jobs = (self._jobs.get(sibling.next_job or sibling.job) for sibling in self._sites.sibling_instances(site))
        sibling_nodes = {job.task(0).node for job in jobs if job is not None}
        sibling_nodes.discard("")  # A job that has not been placed has no node.
        nodes = sorted(sibling_nodes)[:AVOIDED_NODES_MAX]
        if nodes:
            apart = Constraint("node", Operator.NOT_IN, tuple(nodes), soft=True)
            spec = replace(spec, constraints=(*spec.constraints, apart))
        # The spec's own placement rule would exclude the node of the container being replaced.
        spec = replace(spec, placement=Placement())
        if self._must_wait(site):
            spec = _as_singleton(spec)
        return self._submit_job(fx, site, spec, is_replacement=is_replacement)

    def _must_wait(self, site: Site) -> bool:
        """Return whether a site's next container may start only after its earlier ones have exited.

        A singleton queries all other homes, so a cold start avoids that if it can.
        """
        earlier = [job.spec for job in self._sites.live_jobs.containers(site.key)]
        return any(map(has_exclusive_home, (site.spec, *earlier))) or (site.spec.is_sole_writer and bool(earlier))

    def _submit_job(self, fx: Effects, site: Site, spec: JobSpec, *, is_replacement: bool) -> int:
        submission = SubmitJob(site.owner, spec, self._wall.unix_s(fx.now), is_replacement=is_replacement)
        job = self._jobs.submit(fx, submission)
        self._by_job[job] = site.key
        self._sites.live_jobs.add(site.key, job)
        if spec.queueing.singleton:
            self._timers.set(("site_hold", site.key), fx.now)
        return job

    def arm(self, state: SiteState) -> None:
        """Set the timer that replaces an awake container once its changed definition has been stable for a while."""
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
        """Start a replacement container for a site if it needs one, and cancel a failed or outdated replacement."""
        step = self._next_step(state)
        was_moving = state.moving
        if step.abort_reason:
            self.reject_successor(fx, state, step.abort_reason)
        if state.next_job in step.stop:
            self.cancel_successor(fx, state)
        if step.start and not state.next_job and (state.moving or not was_moving):
            self._start_successor(fx, state)

    def _next_step(self, state: SiteState) -> RolloutStep:
        version = EVICTED if state.moving else state.running_version
        instances = [RolloutInstance(state.job, version, ready=True)]
        if state.next_job:
            job = self._jobs.get(state.next_job)
            if job is None or job.finished:
                failures = FAILURES_MAX
                reason = "the container exited"
            else:
                failures = job.task(0).tries
                reason = job.task(0).reason
            instances.append(
                RolloutInstance(state.next_job, state.next_version, ready=False, failures=failures, why=reason)
            )
        is_proven = state.desired_version == state.running_version
        goal = RolloutGoal(state.desired_version, replicas=1, at_once=1, proven=is_proven, served=1)
        return next_step(goal, instances)

    def _start_successor(self, fx: Effects, state: SiteState) -> None:
        try:
            state.next_job = self.submit(fx, state, state.site, is_replacement=True)
        except SchedulerError as error:
            state.reason = f"cannot replace its container: {error}"
            state.replaced_s = fx.now
            return
        state.next_version = state.desired_version

    def start_move(self, fx: Effects, state: SiteState, move: SiteMove) -> None:
        """Start a replacement container on a move's target. If this raises an error, nothing has changed."""
        move.successor = state.next_job = self.submit(fx, state, state.site, is_replacement=True, target=move.target)
        state.next_version = state.desired_version
        state.moving = True

    def reject_successor(self, fx: Effects, state: SiteState, reason: str) -> None:
        """Cancel a replacement container that did not become healthy. The site retains its running definition."""
        if state.next_version != state.running_version:
            _reject_version(fx, state, state.next_version, reason)
        self.cancel_successor(fx, state, reason)

    def report_delay(self, fx: Effects, state: SiteState, reason: str) -> None:
        """Show why a successor cannot start yet."""
        if state.reason != reason:
            state.reason = reason
            state.notify_changed(fx)

    def fall_back(self, fx: Effects, state: SiteState, reason: str) -> bool:
        """Start the container that was stopped for a failed update again. Return False if there is none."""
        if state.fallback is None:
            return False
        spec, version = state.fallback
        state.fallback = None
        failed_job = state.job
        try:
            state.job = self._submit_job(fx, state.site, _as_singleton(spec), is_replacement=True)
        except SchedulerError:
            return False  # The caller reports the failure of the update.
        _reject_version(fx, state, state.running_version, reason)
        state.running_version = version
        state.attempt = state.ignored_failures = 0
        self._by_job.pop(failed_job, None)
        self._jobs.cancel_unfinished(fx, failed_job)
        return True

    def take_over(self, fx: Effects, state: SiteState, id_: AllocationId) -> None:
        """Switch a site to its replacement container, which has become ready, and drain the old container."""
        old = state.job
        self._record_departure(state)
        state.job = state.next_job
        state.attempt = id_.attempt
        state.next_job = 0
        state.unfreezable = state.moving = False
        state.running_version = state.next_version
        state.replaced_s = fx.now
        state.reason = ""
        if old:
            state.retired += (old,)
            drain_s = self._sites.limits.site_drain_s if state.has_direct_clients else SITE_LINGER_S
            self.drain(fx, state, old, drain_s)
        state.has_direct_clients = False
        state.notify_changed(fx)

    def _record_departure(self, state: SiteState) -> None:
        old = self._jobs.get(state.job)
        if state.moving and old is not None:
            source = old.task(0).node
            move = state.move
            reason = move.reason if move is not None and move.successor == state.next_job else f"{source} was drained"
            state.departure = source, reason

    def drain(self, fx: Effects, state: SiteState, job: int, report_delay_s: float) -> None:
        """Let a replaced container finish its requests. Gateways report those within `report_delay_s`."""
        self._by_job[job] = state.site.key
        self._timers.set(("site_drained", (state.site.key, job)), fx.now + report_delay_s)
        self._timers.set(("site_retire", (state.site.key, job)), fx.now + self._sites.limits.site_drain_s)

    def is_drained(self, fx: Effects, state: SiteState, job: int) -> bool:
        """Return whether no gateway has a request open to a replaced container. If one has, schedule another check."""
        if not state.has_requests_to(job):
            return True
        self._timers.set(("site_drained", (state.site.key, job)), fx.now + DRAIN_POLL_S)
        return False

    def promote(self, fx: Effects, state: SiteState) -> bool:
        """Switch a site to its replacement container before that is ready, because the old container is gone.

        Return whether there is a replacement.
        """
        if state.next_job:
            self._record_departure(state)
            state.replaced_s = fx.now
        state.job = state.next_job
        state.attempt = 0
        state.ignored_failures = 0
        state.next_job = 0
        state.running_version = state.next_version
        state.moving = False
        return bool(state.job)

    def cancel_successor(self, fx: Effects, state: SiteState, reason: str = "") -> None:
        job, state.next_job = state.next_job, 0
        if job and state.move is not None and state.move.successor == job:
            state.move.failure = reason or "the site was stopped or changed"
            state.moving = False
        self._by_job.pop(job, None)
        self._jobs.cancel_unfinished(fx, job)

    def retire(self, fx: Effects, state: SiteState, job: int) -> None:
        """Stop a replaced container."""
        self._timers.cancel(("site_drained", (state.site.key, job)))
        self._timers.cancel(("site_retire", (state.site.key, job)))
        self._by_job.pop(job, None)
        state.retired = tuple(job_id for job_id in state.retired if job_id != job)
        self._jobs.cancel_unfinished(fx, job)
        state.notify_changed(fx)

    def stop_all(self, fx: Effects, state: SiteState) -> None:
        """Stop a site's starting replacement container and the old containers that are still draining."""
        self.cancel_successor(fx, state)
        for job in state.retired:
            self.retire(fx, state, job)


def _as_singleton(spec: JobSpec) -> JobSpec:
    """Return a spec whose job waits for the site's other jobs, which have the same owner and name."""
    return replace(spec, queueing=replace(spec.queueing, singleton=True))


def _reject_version(fx: Effects, state: SiteState, version: int, reason: str) -> None:
    state.rejected_version = version
    state.reason = f"the update was not applied, because the new container is unhealthy: {reason}"
    state.notify_changed(fx)
