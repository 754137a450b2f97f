"""The site controller: start a site's container on demand, and freeze and stop it when it is idle.

The controller is part of a node's state machine, next to the home role that it submits jobs to. A site's row and its
job are written in one transaction. A hundred simultaneous requests therefore start one container, and a crash cannot
lose one of the two records.

The controller owns the phases of its sites. It sees no requests or connections. Gateways only report their number of
connections and the time of the last use.

A container that repeatedly fails before its first use opens a circuit breaker (Nygard, Release It!, 2007). Requests
then fail immediately for a while instead of waiting.
"""

from collections.abc import Callable, Iterable, Iterator

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import SITES, Rows, read_table
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.model.config import SETTLE_S, SITE_LINGER_S, SITE_USE_REPEAT_S
from scheduler.model.errors import OperationNotAllowed, SchedulerError
from scheduler.model.events import (
    EnsureSite,
    RestartSite,
    SetSiteLimits,
    SiteReady,
    SiteUnready,
    SiteUsed,
    SubmitJob,
)
from scheduler.model.job import JobSpec
from scheduler.model.site import (
    ControlledSite,
    Site,
    SitePhase,
    SiteRecord,
    SiteStep,
    SiteUse,
    SiteView,
    without_overlap,
)
from scheduler.settings.shared import Component, Shared
from scheduler.sites.handover import SiteHandover
from scheduler.sites.hosts import with_claims
from scheduler.sites.live_jobs import LiveSiteJobs
from scheduler.sites.measurements import SiteMeasurements
from scheduler.sites.moves import SiteMoves
from scheduler.sites.needs import SiteNeeds
from scheduler.sites.replacement import SiteReplacement
from scheduler.sites.single_writer import SingleWriter
from scheduler.sites.site_cron import SiteCron
from scheduler.sites.site_state import UP_PHASES, HomeJobs, SiteState, definition_hash, runs_definition
from scheduler.sites.site_table import SiteTable
from scheduler.sites.site_view import FAILURES_REPORTED, describe_absence, view_of
from scheduler.sites.steps import SiteSteps

OUTDATED = -1
"""The version of a container that must be replaced regardless of what it runs."""

START_FAILURES_MAX = 5
"""Number of container exits before first use that opens the circuit breaker."""

BOUND_PHASES = (Phase.REQUESTED, Phase.ADMITTED, Phase.RUNNING)
"""The phases that a running task can have after its home node restarts, until its node reports it again."""


class SiteController(Component):
    """Manages the lifecycle of the sites that this node controls."""

    def __init__(self, shared: Shared, jobs: HomeJobs, check: Callable[[SubmitJob], object]) -> None:
        """`check` raises the errors that submitting a job would."""
        super().__init__(shared)
        self._check = check
        self._jobs = jobs
        self.live_jobs = LiveSiteJobs(jobs.get)
        self._sites = SiteTable(shared.config, self.live_jobs)
        self._needs = SiteNeeds(shared)
        self._replacement = SiteReplacement(shared, jobs, self._sites, self._needs)
        self._steps = SiteSteps(shared, jobs, self._sites, self._replacement)
        self.moves = SiteMoves(shared, jobs, self._sites, self._replacement, self._steps)
        self.measurements = SiteMeasurements(shared, jobs, self._sites, self._needs, self._steps, self.moves)
        self.single_writer = SingleWriter(shared, jobs, self._sites, self._replacement, self._steps)
        self._cron = SiteCron(shared, jobs, self.live_jobs, self._needs)
        self.handover = SiteHandover(shared, self._sites, self._steps, self.on_ensure, self._restore)
        self._timers.handle(site_cron=self.on_cron_timer, site_write=self.on_write_timer)
        self._timers.handle(site=self.on_timer, site_change=self.on_change_timer)
        self._timers.handle(site_retire=self.on_retire_timer, site_drained=self.on_drained_timer)

    # --- Queries

    def view(self, key: str, now: float) -> SiteView:
        """Return the status of a site. Raises UnknownSite if this node does not control it."""
        return view_of(self._sites.require(key), self._jobs, self._me, now)

    def failing(self, now: float) -> Iterator[SiteView]:
        """Yield the sites that visitors have requested, and that cannot start."""
        for state in self._sites.values():
            if state.phase in (SitePhase.STARTING, SitePhase.BROKEN):  # The other views are not worth building.
                view = view_of(state, self._jobs, self._me, now)
                if view.settled:
                    yield view

    def site_keys(self) -> Iterator[str]:
        yield from self._sites

    def site_keys_for_host(self, host: str) -> list[str]:
        return self._sites.for_host(host)

    def site(self, key: str) -> Site:
        """Return the definition of a site. Raises UnknownSite if this node does not control it."""
        return self._sites.require(key).site

    def has(self, key: str) -> bool:
        return key in self._sites

    def is_offered(self, key: str) -> bool:
        """Return whether a site is being handed over. Requests that change it must wait for the outcome."""
        return key in self._sites and bool(self._sites[key].offered_to)

    def site_summaries(self) -> list[ControlledSite]:
        """Return a summary of every site controlled here, for comparison with another controller."""
        return [state.summary() for state in self._sites.values()]

    # --- Startup

    def restore(self, fx: Effects, rows: Rows, jobs: Iterable[Job]) -> None:
        """Restore the sites from the ledger. The jobs must have been restored first."""
        self.live_jobs.restore(jobs)
        for record in read_table(rows, SITES, SiteRecord).values():
            state = self._restore(fx, record)
            self.handover.resume_offer(fx, state, record.offered_to)

    def _restore(self, fx: Effects, record: SiteRecord) -> SiteState:
        state = SiteState(record.site, job=record.job, next_job=record.next_job, retired=record.retired)
        state.used_s = fx.now
        state.woken_unix_s = record.woken_unix_s
        state.changed_unix_s = record.changed_unix_s
        state.revision = self._steps.initial_revision(fx)
        state.needs = record.needs
        state.cron_job = record.cron_job
        state.history = record.history
        self._needs.add_sample(fx.now, state)
        self._sites.put(state)
        state.running_version = record.runs or state.desired_version
        state.next_version = record.next_runs or state.desired_version
        state.desired_since_s = fx.now
        job = self._jobs.get(record.job)
        if job is not None and record.runs != OUTDATED and runs_definition(job, record.site):
            state.running_version = state.desired_version
        self._restore_jobs(fx, state, record)
        self._cron.arm(fx, state.site)
        if state.phase is SitePhase.ASLEEP and state.site.always_on:
            state.wake_pending = True
            self._timers.set(("site", state.site.key), fx.now)
        self._steps.arm(state)
        return state

    def _restore_jobs(self, fx: Effects, state: SiteState, record: SiteRecord) -> None:
        for retired in state.retired:
            self._replacement.drain(fx, state, retired, 2 * SITE_USE_REPEAT_S + SETTLE_S)
        successor = self._jobs.get(state.next_job) if state.next_job else None
        if successor is None or successor.finished:
            state.next_job = 0
        else:
            self._sites.by_job[successor.id] = state.site.key
            self._timers.set(("site_hold", state.site.key), fx.now + SITE_LINGER_S)
        job = self._jobs.get(state.job) if state.job else None
        if job is None or job.finished:
            state.job = 0
            return
        self._sites.by_job[job.id] = state.site.key
        state.attempt = job.task(0).attempt
        state.last_killed = job.id, state.attempt - 1
        state.ignored_failures = job.task(0).tries
        state.phase = SitePhase.LEAVING if job.record.cancelled else SitePhase.STARTING
        if phase_of(job.task(0)) is not Phase.WAITING and record.frozen and state.phase is SitePhase.STARTING:
            # The ledger may not show that the task ran, and the freeze command may not have arrived. Assume that it is
            # frozen. Thawing a running container is harmless, but a probe of a frozen one would connect and never get a
            # response.
            state.phase = SitePhase.FROZEN
        elif state.phase is SitePhase.STARTING:
            self._steps.probe(fx, state, job.id)

    # --- Events from gateways

    def on_ensure(self, fx: Effects, event: EnsureSite) -> SiteView:
        """Create or update a site, wake it if required, and return its status.

        Raises OperationNotAllowed if another user owns the site, Overloaded if a limit is reached, and InvalidSpec
        if its job is invalid.
        """
        site = event.site
        unix_s = self._wall.unix_s(fx.now)
        state = self._sites.get(site.key)
        existed = state is not None
        if state is None:
            self._sites.check_site_limits(site)
            self.single_writer.check_only_writer(site)
            site = with_claims(site, None, unix_s)
            state = SiteState(site, revision=self._steps.initial_revision(fx))
        elif state.site.owner != site.owner:
            raise OperationNotAllowed(f"Site {site.key} belongs to another user.")
        else:
            site = with_claims(site, state.site, unix_s)
            refusal = self._refusal(fx, site, state) if site.spec != state.site.spec else ""
            if refusal:
                site = site.with_container_of(state.site)
                event = replace(event, stale_reason=refusal)
        wake = event.wake or site.always_on
        can_wake = self._steps.can_wake(fx, state, site)
        if wake and can_wake:
            self._steps.wake(fx, state, site)
        elif state.phase is SitePhase.STARTING and state.site.spec != site.spec:
            self._steps.resubmit(fx, state, site)
        changed = state.site != site or not existed
        if changed and existed:
            self._sites.drop_hosts(state.site)
        state.site = site
        if event.wake or not event.stale_reason:  # A refused update is retried, and must not keep the site awake.
            state.used_s = fx.now
        state.update_error = f"the update was not applied: {event.stale_reason}" if event.stale_reason else ""
        if changed:
            self._on_redefined(fx, state, event.requested_unix_s)
        if wake and state.phase is SitePhase.FROZEN:
            self._steps.thaw(fx, state)
        elif wake and state.phase in (SitePhase.FREEZING, SitePhase.LEAVING):
            state.wake_pending = True
        if changed or can_wake:
            self._steps.write(fx, state)
        self._steps.arm(state)
        return self.view(site.key, fx.now)

    def _on_redefined(self, fx: Effects, state: SiteState, requested_unix_s: float = 0.0) -> None:
        old_version = state.desired_version
        self._sites.put(state)
        if state.desired_version != old_version:
            state.desired_since_s = fx.now
        if state.running_version == definition_hash(replace(state.site, spec=without_overlap(state.site.spec))):
            state.running_version = state.desired_version
        state.changed_unix_s = max(state.changed_unix_s, requested_unix_s or self._wall.unix_s(fx.now))
        self._cron.arm(fx, state.site)
        state.notify_changed(fx, everywhere=True)

    def _refusal(self, fx: Effects, site: Site, state: SiteState) -> str:
        """Return why the settings would refuse the container of a new definition, or ""."""
        try:
            self.single_writer.check_only_writer(site)
            spec = self._needs.container_spec(fx.now, site, state)
            self._check(SubmitJob(site.owner, spec, self._wall.unix_s(fx.now)))
        except SchedulerError as error:
            return str(error)
        return ""

    def on_used(self, fx: Effects, event: SiteUsed) -> None:
        """Record a gateway's number of connections to a site and the time of the last use."""
        state = self._sites.get(event.key)
        if state is None:
            return
        if event.open:
            state.open[event.gateway] = event
        else:
            state.open.pop(event.gateway, None)
        state.used_s = max(state.used_s, fx.now - event.age_s)
        state.busy_until_s = max(state.busy_until_s, fx.now + event.busy_s)
        state.failures = 0
        state.has_direct_clients = state.has_direct_clients or event.unseen
        self._steps.arm(state)

    def on_gateway_unreachable(self, gateway: str) -> None:
        """Discard the connections of a gateway whose node is unreachable."""
        for state in self._sites.values():
            if state.open.pop(gateway, None):
                self._steps.arm(state)

    def on_sleep(self, fx: Effects, key: str) -> None:
        """Stop a site's container at its owner's request.

        Raises UnknownSite if the site is not controlled here, and OperationNotAllowed if it is always on.
        """
        state = self._sites.require(key)
        if state.site.always_on:
            raise OperationNotAllowed(
                f"Cannot put site {key} to sleep: it is always on. Turn that setting off, or remove the site."
            )
        if state.phase in UP_PHASES:
            self._steps.stop(fx, state)
            self._steps.arm(state)

    def on_suspensions(self, fx: Effects, users: frozenset[str]) -> None:
        """Stop the sites of users who were suspended, and start the always-on sites of users who were resumed."""
        for state in self._sites.values():
            if state.site.owner not in users:
                continue
            if state.site.owner in self._job_policy.suspended:
                if state.phase in UP_PHASES:
                    self._steps.stop(fx, state)
                    self._steps.arm(state)
            elif state.phase is SitePhase.ASLEEP and state.wake_pending:
                self._timers.set(("site", state.site.key), fx.now)

    def on_restart(self, fx: Effects, event: RestartSite) -> SiteView:
        """Replace a site's container, or stop it if it is frozen. May raise UnknownSite."""
        state = self._sites.require(event.key)
        state.site = replace(state.site, spec=event.spec)
        self._sites.put(state)
        state.running_version = OUTDATED
        state.rejected_version = 0
        if state.phase is SitePhase.FROZEN:
            self._steps.stop(fx, state)
        elif state.phase is SitePhase.AWAKE:
            self._replacement.reconcile(fx, state)
        self._steps.write(fx, state)
        self._steps.arm(state)
        return self.view(event.key, fx.now)

    def replace_equivalent_specs(self, fx: Effects, convert: Callable[[JobSpec], JobSpec]) -> None:
        """Replace the sites' specifications with equivalent ones. Their containers still count as up to date."""
        for state in self._sites.values():
            spec = convert(state.site.spec)
            if spec is state.site.spec:
                continue
            old_version = state.desired_version
            state.site = replace(state.site, spec=spec)
            self._sites.put(state)
            if state.running_version == old_version:
                state.running_version = state.desired_version
            if state.next_version == old_version:
                state.next_version = state.desired_version
            if state.rejected_version == old_version:
                state.rejected_version = state.desired_version
            self._steps.write(fx, state)
            state.notify_changed(fx, everywhere=True)

    def on_drop(self, fx: Effects, key: str) -> None:
        """Remove a site and stop its container. May raise UnknownSite."""
        state = self._sites.require(key)
        self._steps.drop(fx, state)

    # --- Container events

    def on_ready(self, fx: Effects, event: SiteReady) -> None:
        state = self._sites.get(event.key)
        if state is None or event.id not in state.probed:
            return
        state.probed = tuple(allocation_id for allocation_id in state.probed if allocation_id != event.id)
        job = self._jobs.running_job(event.id.job)
        if job is None or job.task(0).attempt != event.id.attempt:
            return
        if event.id.job == state.next_job:
            self._replacement.take_over(fx, state, event.id)
            self.measurements.on_ready(fx, state, job.task(0).node)
            self._steps.write(fx, state)
        if event.id.job == state.job:
            state.ignored_failures = job.task(0).tries
        if event.id.job == state.job and state.phase is SitePhase.STARTING:
            state.reason = state.reason if state.is_update_rejected else ""
            state.fallback = None
            self.measurements.on_ready(fx, state, job.task(0).node)
            self._steps.step(fx, state, SiteStep.READY)
            state.used_s = fx.now
        self._steps.arm(state)

    def on_set_limits(self, fx: Effects, event: SetSiteLimits) -> None:
        self._sites.limits = event

    def on_unready(self, fx: Effects, event: SiteUnready) -> None:
        """Handle a report that a site's container is not responding.

        If a gateway could not reach the container, it is probed again. If a readiness probe timed out, the start of the
        site or of its replacement container counts as failed.
        """
        state = self._sites.get(event.key)
        if state is None:
            return
        if event.id is None:
            if state.phase is SitePhase.AWAKE:
                self._steps.step(fx, state, SiteStep.LOSE)
                self._steps.probe(fx, state, state.job)
        elif event.id in state.probed:
            state.probed = tuple(allocation_id for allocation_id in state.probed if allocation_id != event.id)
            if event.id.job == state.next_job:
                self._replacement.reject_successor(fx, state, event.reason)
                self._steps.write(fx, state)
            elif event.id.job == state.job and state.phase is SitePhase.STARTING:
                absence = describe_absence(self._jobs, state.job, fx.now)
                self._steps.open_breaker(fx, state, absence or event.reason)
        self._steps.arm(state)

    def on_frozen(self, fx: Effects, key: str, job: int, succeeded: bool, use: SiteUse | None = None) -> None:
        """Handle the outcome of freezing a site's container. `use` is its resource usage, if its node reported that."""
        state = self._sites.get(key)
        if state is None or state.job != job or state.phase is not SitePhase.FREEZING:
            return
        state.unfreezable = not succeeded
        if use is not None:
            self.measurements.on_frozen(fx, state, use.memory_bytes)
        step = SiteStep.FROZE if succeeded else SiteStep.FAILED_TO_FREEZE
        self._steps.step(fx, state, step)
        if state.wake_pending and succeeded:
            self._steps.thaw(fx, state)
        self._steps.arm(state)

    def on_thawed(self, fx: Effects, key: str, job: int) -> None:
        """Handle a thawed container. After an agent restart its address may not be known yet."""
        state = self._sites.get(key)
        if state is not None and state.job == job and state.phase is SitePhase.THAWING:
            step = SiteStep.THAWED if self._jobs.running_job(job) else SiteStep.LOSE
            self._steps.step(fx, state, step)
            self._steps.write_later(fx, state)
            self._steps.arm(state)

    def on_job(self, fx: Effects, job_id: int) -> None:
        key = self._sites.by_job.get(job_id)
        if key is None:
            return
        state = self._sites[key]
        job = self._jobs.get(job_id)
        has_exited = job is not None and self.measurements.on_job(fx, state, job)
        if job_id in state.retired:
            if job is None or phase_of(job.task(0)) not in BOUND_PHASES:  # it must not be restarted
                self.on_retire_timer(fx, (key, job_id))
        elif job_id == state.next_job:
            self._on_successor_changed(fx, state, job)
        elif job is None or job.finished:
            self._on_job_finished(fx, state, job)
        elif self._jobs.running_job(job_id):
            state.attempt = job.task(0).attempt
            if state.phase is SitePhase.STARTING:
                self._steps.probe(fx, state, job_id)
        elif job.task(0).attempt != state.attempt or phase_of(job.task(0)) not in BOUND_PHASES:
            self._on_container_restarting(fx, state, job)
            if has_exited and job_id == state.job and state.phase is SitePhase.STARTING:
                self._restart_larger(fx, state, job)

    def on_evict(self, fx: Effects, job_id: int) -> bool:
        """Move or stop a site's container because its node is being drained.

        An awake site gets a replacement container, and a frozen one is stopped. Return True if this controller takes
        care of stopping the job, or False if the caller must stop it.
        """
        state = self._sites.get(self._sites.by_job.get(job_id, ""))
        if state is None:
            return False
        if job_id != state.job or state.phase is SitePhase.STARTING:
            return job_id in state.retired
        if state.phase in (SitePhase.AWAKE, SitePhase.THAWING):
            state.moving = True
            self._replacement.reconcile(fx, state)
            self._steps.write(fx, state)
        elif state.phase is SitePhase.FROZEN:
            self._steps.stop(fx, state)
        self._steps.arm(state)
        return True

    def on_timer(self, fx: Effects, key: str) -> None:
        """Take a site's next timed step: freeze it, stop it, retry it, or hand it to its proper controller if it is
        asleep.
        """
        state = self._sites.get(key)
        if state is None:
            return
        # The sums are those of the timer. A difference could be rounded down, and the timer would fire without end.
        freeze_s = state.used_s + state.site.idle_s
        if state.phase is SitePhase.AWAKE and fx.now >= freeze_s and not state.unfreezable:
            self._steps.freeze(fx, state)
        elif state.phase in (SitePhase.AWAKE, SitePhase.FROZEN) and fx.now >= freeze_s + state.site.frozen_s:
            self._steps.stop(fx, state)
        elif state.phase is SitePhase.BROKEN or (state.phase is SitePhase.ASLEEP and state.wake_pending):
            self._steps.wake_again(fx, state)
        elif state.phase is SitePhase.ASLEEP:
            self.handover.on_asleep(fx, state)
        self._steps.arm(state)

    def on_change_timer(self, fx: Effects, key: str) -> None:
        """Replace a site's container after its new definition has been stable for long enough."""
        state = self._sites.get(key)
        if state is not None and state.phase is SitePhase.AWAKE:
            self._replacement.reconcile(fx, state)
            self._steps.write(fx, state)
            self._steps.arm(state)

    def on_cron_timer(self, fx: Effects, key: str) -> None:
        """Run a site's cron command, which is due."""
        state = self._sites.get(key)
        if state is not None and state.offered_to:
            self._timers.set(("site_cron", key), fx.now + SETTLE_S)
        elif state is not None:
            self._cron.run(fx, state)
            self._steps.write(fx, state)

    def on_write_timer(self, fx: Effects, key: str) -> None:
        """Perform a deferred write of a site's row."""
        state = self._sites.get(key)
        # The receiver of an offer may have taken the row. If the offer fails, the site is stored anyway.
        if state is not None and not state.offered_to:
            self._steps.write(fx, state)

    def on_retire_timer(self, fx: Effects, key_and_job: tuple[str, int]) -> None:
        """Stop a replaced container whose drain timeout has expired."""
        key, job = key_and_job
        state = self._sites.get(key)
        if state is not None:
            self._replacement.retire(fx, state, job)
            self._steps.write(fx, state)

    def on_drained_timer(self, fx: Effects, key_and_job: tuple[str, int]) -> None:
        """Stop a replaced container early if it has no requests left."""
        key, job = key_and_job
        state = self._sites.get(key)
        if state is not None and self._replacement.is_drained(fx, state, job):
            self.on_retire_timer(fx, key_and_job)

    # --- Steps

    def _on_successor_changed(self, fx: Effects, state: SiteState, job: Job | None) -> None:
        """Handle a change in the job of a site's replacement container.

        The replacement is cancelled if it has exited or failed repeatedly, and is otherwise probed for readiness. If it
        was started for a drain, the node's next eviction request starts another.
        """
        if job is None or job.finished or job.task(0).tries >= START_FAILURES_MAX:
            reason = job.task(0).reason if job is not None else "the container exited"
            self._replacement.reject_successor(fx, state, reason)
        else:
            self._replacement.reconcile(fx, state)
            self.moves.check_successor(fx, state)
        if not state.next_job:
            self._steps.write(fx, state)
            self._steps.arm(state)
        elif job is not None:
            self._steps.probe(fx, state, job.id)

    def _on_container_restarting(self, fx: Effects, state: SiteState, job: Job) -> None:
        """Update a site whose container has exited and is being restarted by its job's home node.

        An awake site returns to the starting phase, and repeated failures open its circuit breaker. The job of a frozen
        or thawing site is stopped instead. A thawing site then gets a new job, because the current job would avoid the
        node that evicted it even if that node has capacity.
        """
        if state.phase in (SitePhase.FROZEN, SitePhase.THAWING):
            was_thawing = state.phase is SitePhase.THAWING
            if was_thawing:
                state.add_incident(self._wall.unix_s(fx.now), f"restarted instead of thawed: {job.task(0).reason}")
            self._steps.stop(fx, state)
            state.wake_pending = was_thawing
            if job.finished:  # no container was left, so no further event will follow
                self._on_job_finished(fx, state, job)
            self._steps.arm(state)
            return
        if state.phase in (SitePhase.AWAKE, SitePhase.FREEZING):
            self._steps.step(fx, state, SiteStep.LOSE)
            state.attempt = job.task(0).attempt
            self._steps.write(fx, state)
        if state.phase is SitePhase.STARTING:
            failure_count = job.task(0).tries - state.ignored_failures
        else:
            failure_count = 0
        # Requests fail once failures are reported, so the previous container must start again by then.
        if failure_count >= (START_FAILURES_MAX if state.fallback is None else FAILURES_REPORTED):
            self._steps.open_breaker(fx, state, job.task(0).reason or "its container keeps exiting")
        elif failure_count >= FAILURES_REPORTED:
            state.notify_changed(fx)
        self._steps.arm(state)

    def _restart_larger(self, fx: Effects, state: SiteState, job: Job) -> None:
        """Raise the request of a restarting site to its peak. After an eviction or a loss, it gets a new job.

        A new job resets the circuit breaker. That cannot repeat endlessly, because the request ends at the limit.
        """
        spec = self._needs.container_spec(fx.now, state.site, state, is_busy=True)
        needed_bytes = min(spec.request.memory_bytes, state.history.peak_bytes)
        if state.next_job or job.spec.request.memory_bytes >= needed_bytes:
            return
        result = job.task(0).previous[-1].result if job.task(0).previous else None
        if result is not None and not result.evicted:
            # A gateway repeats a request for a new job, but must not repeat one that has crashed the application.
            self.measurements.raise_request(fx, state, job)
            return
        try:
            self._steps.replace_job(fx, state, state.site, is_replacement=True)
        except SchedulerError as error:
            state.reason = f"cannot raise its memory request: {error}"
        self._steps.write(fx, state)

    def _on_job_finished(self, fx: Effects, state: SiteState, job: Job | None) -> None:
        self._sites.by_job.pop(state.job, None)
        if state.phase is not SitePhase.LEAVING and self._replacement.promote(fx, state):
            if state.phase is not SitePhase.STARTING:
                self._steps.step(fx, state, SiteStep.LOSE)
            self._steps.write(fx, state)
            return
        state.job = 0
        state.probed = ()
        if state.phase is SitePhase.STARTING:
            state.reason = job.task(0).reason if job is not None else "its job no longer exists"
        self._steps.step(fx, state, SiteStep.ENDED)
        state.open.clear()
        state.has_direct_clients = False
        state.wake_pending = state.wake_pending or state.site.always_on
        self._steps.write(fx, state)
        self._timers.set(("site", state.site.key), fx.now)
