"""Run the periodic commands of sites, such as WordPress's wp-cron, even while they sleep.

Each run is a separate job with the site's image, home directory, environment and owner. It neither wakes the site nor
delays visitors. Every site has its own time offset, so that thousands of sites of one application do not start at once.
A run is skipped if the previous one has not exited or the controller is down.
"""

import zlib

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.model.errors import SchedulerError
from scheduler.model.events import SubmitJob
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.site import APPLICATION_VARIABLE, Site, has_exclusive_home
from scheduler.model.spec.life import Life
from scheduler.model.spec.placement import Placement
from scheduler.settings.shared import Component, Shared
from scheduler.sites.live_jobs import LiveSiteJobs
from scheduler.sites.needs import SiteNeeds
from scheduler.sites.site_state import HomeJobs, SiteState

LIMIT_S = 3600.0
"""The time limit of a run, unless the interval between runs is longer."""


class SiteCron(Component):
    def __init__(self, shared: Shared, jobs: HomeJobs, live_jobs: LiveSiteJobs, needs: SiteNeeds) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._live_jobs = live_jobs
        self._needs = needs

    def arm(self, fx: Effects, site: Site) -> None:
        """Set the timer for a site's next run, or cancel it if the site has no cron command."""
        key = ("site_cron", site.key)
        if site.cron and not has_exclusive_home(site.spec):  # An earlier definition can have both.
            unix_s = self._wall.unix_s(fx.now)
            site_offset_s = zlib.crc32(site.key.encode())
            since_last_run_s = (unix_s - site_offset_s) % site.cron_s
            self._timers.set(key, fx.now + site.cron_s - since_last_run_s)
        else:
            self._timers.cancel(key)

    def run(self, fx: Effects, state: SiteState) -> None:
        """Submit the run that is due, unless the previous one is still active."""
        if not self._live_jobs.has_cron_run(state.site.key):
            try:
                submission = SubmitJob(state.site.owner, self._job(fx.now, state), self._wall.unix_s(fx.now))
                state.cron_job = self._jobs.submit(fx, submission)
                self._live_jobs.add(state.site.key, state.cron_job)
            except SchedulerError as error:
                text = format_notice_text(f"cannot run the cron command of site {state.site.key}", str(error))
                fx.notify(Notice(NoticeKind.SCHEDULE_SKIPPED, text, owner=state.site.owner))
        self.arm(fx, state.site)

    def _job(self, now: float, state: SiteState) -> JobSpec:
        site = state.site
        spec = self._needs.container_spec(now, site, state)
        return replace(
            spec,
            name=f"cron-{spec.name.removeprefix('site-')}",
            argv=site.cron,
            kind=JobKind.BATCH,
            env=tuple((name, value) for name, value in spec.env if name != APPLICATION_VARIABLE),
            attempts_max=1,
            time_limit_s=max(LIMIT_S, site.cron_s),
            life=Life(),
            networking=replace(spec.networking, publish=()),
            placement=Placement(),
            site=None,
        )
