"""The controller of sites: starts a site's container when it is wanted, and freezes and stops it when it is not.

A part of one node's scheduling machine, beside the home whose jobs it submits and cancels: a site's row and its job are
written together, so a hundred requests at once start one container, and a crash in between forgets neither. Owns the
phases of the sites kept here. Does not know requests, connections or addresses of doors: doors report how many
connections they have and when the last one was used.

A container that fails again and again before anybody could use it opens a circuit breaker (Nygard, Release It!, 2007):
for a while nobody is kept waiting for it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import SITES, Rows, read_table
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.model.config import SETTLE_S, SITE_USE_REPEAT_S
from scheduler.model.errors import NotPossible
from scheduler.model.events import (
    EnsureSite,
    RestartSite,
    SiteReady,
    SitesKeptElsewhere,
    SiteUnready,
    SiteUsed,
)
from scheduler.model.site import KeptSite, Site, SitePhase, SiteRecord, SiteStep, SiteUse, SiteView
from scheduler.settings.shared import Part, Shared
from scheduler.sites.claims import loses_to
from scheduler.sites.hosts import with_claims
from scheduler.sites.needs import LearntNeeds
from scheduler.sites.replacement import SiteReplacement
from scheduler.sites.site_cron import SiteCron
from scheduler.sites.site_state import UP, HomeJobs, SiteState
from scheduler.sites.site_table import SiteTable
from scheduler.sites.site_view import TRIES_TOLD, view_of
from scheduler.sites.steps import SiteSteps

OUTDATED = -1
"""Stands for what a container is that is to be replaced, whatever it runs."""

TRIES_MAX = 5
"""A site whose container ends this often before it was used is given up for a while."""

BOUND = (Phase.ASKED, Phase.ADMITTED, Phase.RUNNING)
"""After a restart of its home a task that runs is one of these, until its node has said so anew."""


class SiteController(Part):
    def __init__(self, shared: Shared, jobs: HomeJobs) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._sites = SiteTable(shared.config)
        self._needs = LearntNeeds()
        self._succession = SiteReplacement(shared, jobs, self._sites, self._needs)
        self._steps = SiteSteps(shared, jobs, self._sites, self._succession)
        self._cron = SiteCron(shared, jobs, self._needs)
        self._timers.handle(site_cron=self.on_cron_timer, site_write=self.on_write_timer)
        self._timers.handle(site=self.on_timer, site_change=self.on_change_timer)
        self._timers.handle(site_retire=self.on_retire_timer, site_drained=self.on_drained_timer)

    # --- questions

    def view(self, key: str, now: float) -> SiteView:
        """Return a site kept here; raises UnknownSite."""
        return view_of(self._sites.get_kept(key), self._jobs, self._me, now)

    def site_keys(self) -> Iterator[str]:
        yield from self._sites

    def site_keys_for_host(self, host: str) -> list[str]:
        return self._sites.for_host(host)

    def site(self, key: str) -> Site:
        """Return what a site is; raises UnknownSite."""
        return self._sites.get_kept(key).site

    def has(self, key: str) -> bool:
        return key in self._sites

    def kept_sites(self) -> list[KeptSite]:
        """Return all sites kept here, to compare them with another keeper's."""
        return [_keeping(kept) for kept in self._sites.values()]

    # --- beginning

    def restore(self, fx: Effects, rows: Rows) -> None:
        """Take over what the ledger remembers; jobs were restored before."""
        for record in read_table(rows, SITES, SiteRecord).values():
            kept = SiteState(record.site, job=record.job, next_job=record.next_job, retired=record.retired)
            kept.used_s, kept.woken_unix_s, kept.revision = fx.now, record.woken_unix_s, self._steps.revision(fx)
            kept.needs, kept.cron_job = record.needs, record.cron_job
            self._needs.remember(kept)
            self._sites.keep(kept)
            kept.runs, kept.next_runs, kept.wished_s = record.runs or kept.wish, record.next_runs or kept.wish, fx.now
            self._restore_jobs(fx, kept, record)
            self._cron.arm(fx, kept.site)
            if kept.phase is SitePhase.ASLEEP and kept.site.always_on:
                kept.wanted = True
                self._timers.set(("site", kept.site.key), fx.now)
            self._steps.arm(kept)

    def _restore_jobs(self, fx: Effects, kept: SiteState, record: SiteRecord) -> None:
        for retired in kept.retired:
            self._succession.drain(fx, kept, retired, 2 * SITE_USE_REPEAT_S + SETTLE_S)
        following = self._jobs.get(kept.next_job) if kept.next_job else None
        if following is None or following.finished:
            kept.next_job = 0
        else:
            self._sites.by_job[following.id] = kept.site.key
        job = self._jobs.get(kept.job) if kept.job else None
        if job is None or job.finished:
            kept.job = 0
            return
        self._sites.by_job[job.id] = kept.site.key
        kept.attempt, kept.forgiven = job.task(0).attempt, job.task(0).tries
        kept.phase = SitePhase.LEAVING if job.record.cancelled else SitePhase.STARTING
        if phase_of(job.task(0)) is not Phase.WAITING and record.frozen and kept.phase is SitePhase.STARTING:
            # That it ran need not have been written. It may not have heard the order to freeze: thawing one that runs
            # does nothing, while probing one that stands would find a port that takes connections, and no answer.
            kept.phase = SitePhase.FROZEN
        elif kept.phase is SitePhase.STARTING:
            self._steps.probe(fx, kept, job.id)

    # --- what doors say

    def on_wanted(self, fx: Effects, event: EnsureSite) -> SiteView:
        """A request asks for this site: return its address, or begin to start it. Raises NotPossible, Overloaded,
        InvalidSpec.
        """
        site, unix_s = event.site, self._wall.unix_s(fx.now)
        kept = self._sites.get(site.key)
        known = kept is not None
        if kept is None:
            self._sites.require_room(site)
            site = with_claims(site, None, unix_s)
            kept = SiteState(site, revision=self._steps.revision(fx))
        elif kept.site.owner != site.owner:
            raise NotPossible(f"Site {site.key} belongs to another user.")
        else:
            site = with_claims(site, kept.site, unix_s)
        wake = event.wake or site.always_on
        asleep = self._steps.may_wake(fx, kept, site)
        if wake and asleep:
            self._steps.wake(fx, kept, site)
        elif kept.phase is SitePhase.STARTING and kept.site.spec != site.spec:
            self._steps.begin_anew(fx, kept, site)
        changed = kept.site != site or not known
        if changed and known:
            self._sites.drop_hosts(kept.site)
        kept.site, kept.used_s = site, fx.now
        kept.lacking = f"it stays what it was: {event.lacking}" if event.lacking else ""
        if changed:
            before = kept.wish
            self._sites.keep(kept)
            kept.wished_s = fx.now if kept.wish != before else kept.wished_s
            self._cron.arm(fx, site)
        if wake and kept.phase is SitePhase.FROZEN:
            self._steps.thaw(fx, kept)
        elif wake and kept.phase in (SitePhase.FREEZING, SitePhase.LEAVING):
            kept.wanted = True
        if changed or asleep:
            self._steps.write(fx, kept)
        if changed:
            kept.changed(fx, everywhere=True)
        self._steps.arm(kept)
        return self.view(site.key, fx.now)

    def on_used(self, fx: Effects, event: SiteUsed) -> None:
        """A door tells how many connections to a site it has, and how long ago the last one was used."""
        kept = self._sites.get(event.key)
        if kept is None:
            return
        if event.open:
            kept.open[event.door] = event
        else:
            kept.open.pop(event.door, None)
        kept.used_s = max(kept.used_s, fx.now - event.age_s)
        kept.busy_until_s = max(kept.busy_until_s, fx.now + event.busy_s)
        kept.failures, kept.unseen = 0, kept.unseen or event.unseen
        self._steps.arm(kept)

    def on_door_gone(self, door: str) -> None:
        """A door's node is away: its connections don't count any more."""
        for kept in self._sites.values():
            if kept.open.pop(door, None):
                self._steps.arm(kept)

    def on_slept(self, fx: Effects, key: str) -> None:
        """Its owner wants its container to end; raises UnknownSite, NotPossible."""
        kept = self._sites.get_kept(key)
        if kept.site.always_on:
            raise NotPossible(
                f"Cannot put site {key} to sleep: it is always on. Turn that setting off, or remove the site."
            )
        if kept.phase in UP:
            self._steps.stop(fx, kept)
            self._steps.arm(kept)

    def on_suspensions(self, fx: Effects, users: frozenset[str]) -> None:
        """Stop the sites of those of these users who are now suspended, and start the others' always-on sites."""
        for kept in self._sites.values():
            if kept.site.owner not in users:
                continue
            if kept.site.owner in self._job_policy.suspended:
                if kept.phase in UP:
                    self._steps.stop(fx, kept)
                    self._steps.arm(kept)
            elif kept.phase is SitePhase.ASLEEP and kept.wanted:
                self._timers.set(("site", kept.site.key), fx.now)

    def on_restart(self, fx: Effects, event: RestartSite) -> SiteView:
        """Replace its container without a gap, or end it where it is frozen; raises UnknownSite."""
        kept = self._sites.get_kept(event.key)
        kept.site = replace(kept.site, spec=event.spec)
        self._sites.keep(kept)
        kept.runs, kept.refused = OUTDATED, 0
        if kept.phase is SitePhase.FROZEN:
            self._steps.stop(fx, kept)
        elif kept.phase is SitePhase.AWAKE:
            self._succession.follow(fx, kept)
        self._steps.write(fx, kept)
        self._steps.arm(kept)
        return self.view(event.key, fx.now)

    def on_drop(self, fx: Effects, key: str, *, moved: bool = False) -> None:
        """Forget a site, and end its container; raises UnknownSite. One that moved but was woken since stays."""
        kept = self._sites.get_kept(key)
        if moved and kept.phase is not SitePhase.ASLEEP:
            return
        self._sites.by_job.pop(kept.job, None)
        self._jobs.end(fx, kept.job)
        self._succession.end_all(fx, kept)
        self._timers.cancel(("site", key))
        self._timers.cancel(("site_change", key))
        self._timers.cancel(("site_cron", key))
        self._sites.drop(kept.site)
        fx.delete(SITES, key)
        kept.changed(fx, everywhere=True)

    def on_elsewhere(self, fx: Effects, event: SitesKeptElsewhere) -> Sequence[KeptSite]:
        """Another keeper tells what it keeps: return what both do, and give up what is the other's."""
        both = [other for other in event.kept if other.key in self._sites]
        mine = [_keeping(self._sites[other.key]) for other in both]
        for own, other in zip(mine, both, strict=True):
            if loses_to(own, self._me, other, event.node):
                self.on_drop(fx, own.key)
        return mine

    # --- what containers do

    def on_ready(self, fx: Effects, event: SiteReady) -> None:
        kept = self._sites.get(event.key)
        if kept is None or event.id not in kept.probed:
            return
        kept.probed = tuple(each for each in kept.probed if each != event.id)
        job = self._jobs.running_job(event.id.job)
        if job is None or job.task(0).attempt != event.id.attempt:
            return
        if event.id.job == kept.next_job:
            self._succession.take_over(fx, kept, event.id)
            self._steps.write(fx, kept)
        if event.id.job == kept.job:
            kept.forgiven = job.task(0).tries
        if event.id.job == kept.job and kept.phase is SitePhase.STARTING:
            kept.reason = ""
            self._steps.step(fx, kept, SiteStep.READY)
            kept.used_s = fx.now
        self._steps.arm(kept)

    def on_unready(self, fx: Effects, event: SiteUnready) -> None:
        """A container did not answer in time; or a door found that one does no more, so it is tried again."""
        kept = self._sites.get(event.key)
        if kept is None:
            return
        if event.id is None:
            if kept.phase is SitePhase.AWAKE:
                self._steps.step(fx, kept, SiteStep.LOSE)
                self._steps.probe(fx, kept, kept.job)
        elif event.id in kept.probed:
            kept.probed = tuple(each for each in kept.probed if each != event.id)
            if event.id.job == kept.next_job:
                self._succession.refuse(fx, kept, event.why)
                self._steps.write(fx, kept)
            elif event.id.job == kept.job and kept.phase is SitePhase.STARTING:
                self._steps.give_up(fx, kept, event.why)
        self._steps.arm(kept)

    def on_frozen(self, fx: Effects, key: str, job: int, worked: bool, use: SiteUse | None = None) -> None:
        """The container of this job was frozen, or can't be; `use`: where its node says so."""
        kept = self._sites.get(key)
        if kept is None or kept.job != job or kept.phase is not SitePhase.FREEZING:
            return
        kept.unfreezable = not worked
        if use is not None:
            self._needs.learn(kept, use, kept.worked_s)
            self._steps.write_later(fx, kept)
        self._steps.step(fx, kept, SiteStep.FROZE if worked else SiteStep.FAILED_TO_FREEZE)
        if kept.wanted and worked:
            self._steps.thaw(fx, kept)
        self._steps.arm(kept)

    def on_thawed(self, fx: Effects, key: str, job: int) -> None:
        """The container of this job goes on; after a restart it may not be known yet where it is reached."""
        kept = self._sites.get(key)
        if kept is not None and kept.job == job and kept.phase is SitePhase.THAWING:
            self._steps.step(fx, kept, SiteStep.THAWED if self._jobs.running_job(job) else SiteStep.LOSE)
            self._steps.write_later(fx, kept)
            self._steps.arm(kept)

    def on_job(self, fx: Effects, job_id: int) -> None:
        key = self._sites.by_job.get(job_id)
        if key is None:
            return
        kept, job = self._sites[key], self._jobs.get(job_id)
        if job_id in kept.retired:
            if job is None or phase_of(job.task(0)) not in BOUND:  # it is not to be started again
                self.on_retire_timer(fx, (key, job_id))
        elif job_id == kept.next_job:
            self._next_changed(fx, kept, job)
        elif job is None or job.finished:
            self._ended(fx, kept, job)
        elif self._jobs.running_job(job_id):
            kept.attempt = job.task(0).attempt
            if kept.phase is SitePhase.STARTING:
                self._steps.probe(fx, kept, job_id)
        elif job.task(0).attempt != kept.attempt or phase_of(job.task(0)) not in BOUND:
            self._restarted(fx, kept, job)

    def on_evict(self, fx: Effects, job_id: int) -> bool:
        """A container's node is drained: whether the keeper sees to it, so that it must not be stopped yet."""
        kept = self._sites.get(self._sites.by_job.get(job_id, ""))
        if kept is None or job_id != kept.job or kept.phase is SitePhase.STARTING:
            return kept is not None and job_id in kept.retired
        if kept.phase in (SitePhase.AWAKE, SitePhase.THAWING):
            kept.moving = True
            self._succession.follow(fx, kept)
            self._steps.write(fx, kept)
        elif kept.phase is SitePhase.FROZEN:
            self._steps.stop(fx, kept)
        self._steps.arm(kept)
        return True

    def on_timer(self, fx: Effects, key: str) -> None:
        """A site's time is up: freeze it, or stop it; one that sleeps goes to the node that should keep it."""
        kept = self._sites.get(key)
        if kept is None:
            return
        idle_s = fx.now - kept.used_s
        if kept.phase is SitePhase.AWAKE and idle_s >= kept.site.idle_s and not kept.unfreezable:
            self._steps.freeze(fx, kept)
        elif kept.phase in (SitePhase.AWAKE, SitePhase.FROZEN) and idle_s >= kept.site.idle_s + kept.site.frozen_s:
            self._steps.stop(fx, kept)
        elif kept.phase is SitePhase.BROKEN:
            self._steps.wake_again(fx, kept)
        elif kept.phase is SitePhase.ASLEEP:
            self._steps.hand_over(fx, kept)
        self._steps.arm(kept)

    def on_change_timer(self, fx: Effects, key: str) -> None:
        """A site has been wished to be something else for long enough."""
        kept = self._sites.get(key)
        if kept is not None and kept.phase is SitePhase.AWAKE:
            self._succession.follow(fx, kept)
            self._steps.write(fx, kept)
            self._steps.arm(kept)

    def on_cron_timer(self, fx: Effects, key: str) -> None:
        """Its work by the clock is due."""
        kept = self._sites.get(key)
        if kept is not None:
            self._cron.run(fx, kept)
            self._steps.write(fx, kept)

    def on_write_timer(self, fx: Effects, key: str) -> None:
        """A site's row is behind."""
        kept = self._sites.get(key)
        if kept is not None:
            self._steps.write(fx, kept)

    def on_retire_timer(self, fx: Effects, which: tuple[str, int]) -> None:
        """Requests to a container whose place was taken have had their time."""
        key, job = which
        kept = self._sites.get(key)
        if kept is not None:
            self._succession.retire(fx, kept, job)
            self._steps.write(fx, kept)

    def on_drained_timer(self, fx: Effects, which: tuple[str, int]) -> None:
        """They may have ended sooner."""
        kept = self._sites.get(which[0])
        if kept is not None and self._succession.is_drained(fx, kept, which[1]):
            self.on_retire_timer(fx, which)

    def on_members(self, fx: Effects) -> None:
        """Keepers may have changed: sleeping sites move to their new ones, a few at a time."""
        for number, (key, kept) in enumerate(self._sites.items()):
            if kept.phase is SitePhase.ASLEEP:
                self._timers.set_if_unset(("site", key), fx.now + SETTLE_S + number / 100)

    # --- steps

    def _next_changed(self, fx: Effects, kept: SiteState, job: Job | None) -> None:
        """The successor runs, or never will; one that does not stay up is followed by another at the next question."""
        if job is None or job.finished or job.task(0).tries >= TRIES_MAX:
            self._succession.refuse(fx, kept, job.task(0).reason if job is not None else "the container exited")
        else:
            self._succession.follow(fx, kept)
        if not kept.next_job:
            self._steps.write(fx, kept)
            self._steps.arm(kept)
        elif job is not None:
            self._steps.probe(fx, kept, job.id)

    def _restarted(self, fx: Effects, kept: SiteState, job: Job) -> None:
        """Its container is gone, and its home starts another, which can't be used yet. A sleeping site needs none.
        One that was being woken gets a new job: this one would avoid the node that sent it away, room or not."""
        if kept.phase in (SitePhase.FROZEN, SitePhase.THAWING):
            wanted = kept.phase is SitePhase.THAWING
            self._steps.stop(fx, kept)
            kept.wanted = wanted
            if job.finished:  # nothing of it ran any more, so no further change will tell
                self._ended(fx, kept, job)
            self._steps.arm(kept)
            return
        if kept.phase in (SitePhase.AWAKE, SitePhase.FREEZING):
            self._steps.step(fx, kept, SiteStep.LOSE)
            kept.attempt = job.task(0).attempt
            self._steps.write(fx, kept)
        failed = job.task(0).tries - kept.forgiven if kept.phase is SitePhase.STARTING else 0
        if failed >= TRIES_MAX:
            self._steps.give_up(fx, kept, job.task(0).reason or "its container keeps exiting")
        elif failed >= TRIES_TOLD:
            kept.changed(fx)
        self._steps.arm(kept)

    def _ended(self, fx: Effects, kept: SiteState, job: Job | None) -> None:
        self._sites.by_job.pop(kept.job, None)
        if kept.phase is not SitePhase.LEAVING and self._succession.promote(kept):
            if kept.phase is not SitePhase.STARTING:
                self._steps.step(fx, kept, SiteStep.LOSE)
            self._steps.write(fx, kept)
            return
        kept.job, kept.probed = 0, ()
        if kept.phase is SitePhase.STARTING:
            kept.reason = job.task(0).reason if job is not None else "its job no longer exists"
        self._steps.step(fx, kept, SiteStep.ENDED)
        kept.open.clear()
        kept.unseen = False
        kept.wanted = kept.wanted or kept.site.always_on
        self._steps.write(fx, kept)
        self._timers.set(("site", kept.site.key), fx.now)


def _keeping(kept: SiteState) -> KeptSite:
    return KeptSite(kept.site.key, kept.phase in UP, kept.woken_unix_s)
