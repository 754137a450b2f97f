"""Runs the work that sites do by the clock, such as WordPress's wp-cron, also while they sleep.

Each run is a job of its own beside the site: with its image, home, environment and owner, but no visitor wakes for it,
and none waits. Sites have moments of their own, so that thousands of one application don't start at once. The last run
must have ended, or its moment is left out; so is one that comes while the keeper is away.
"""

from __future__ import annotations

import zlib

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.model.errors import SchedulerError
from scheduler.model.events import SubmitJob
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.notice import Notice, NoticeKind, phrase
from scheduler.model.site import APPLICATION_VARIABLE, Site
from scheduler.model.spec.life import Life
from scheduler.model.spec.placement import Placement
from scheduler.settings.shared import Part, Shared
from scheduler.sites.needs import LearntNeeds
from scheduler.sites.site_state import HomeJobs, SiteState

LIMIT_S = 3600.0
"""A run may take so long, or until the next one is due."""


class SiteCron(Part):
    def __init__(self, shared: Shared, jobs: HomeJobs, needs: LearntNeeds) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._needs = needs

    def arm(self, fx: Effects, site: Site) -> None:
        """Set the time of a site's next run, if it has any."""
        key = ("site_cron", site.key)
        if site.cron:
            unix_s = self._wall.unix_s(fx.now)
            self._timers.set(key, fx.now + site.cron_s - (unix_s - zlib.crc32(site.key.encode())) % site.cron_s)
        else:
            self._timers.cancel(key)

    def run(self, fx: Effects, kept: SiteState) -> None:
        """Its moment has come."""
        last = self._jobs.get(kept.cron_job)
        if last is None or last.finished:
            try:
                wanted = SubmitJob(kept.site.owner, self._job(kept), self._wall.unix_s(fx.now))
                kept.cron_job = self._jobs.submit(fx, wanted)
            except SchedulerError as error:
                text = phrase(f"cannot run the cron command of site {kept.site.key}", str(error))
                fx.tell(Notice(NoticeKind.SCHEDULE_SKIPPED, text, owner=kept.site.owner))
        self.arm(fx, kept.site)

    def _job(self, kept: SiteState) -> JobSpec:
        site = kept.site
        spec = self._needs.container(site, kept)
        return replace(
            spec,
            name=f"cron-{spec.name.removeprefix('site-')}",
            argv=site.cron,
            kind=JobKind.BATCH,
            env=tuple(each for each in spec.env if each[0] != APPLICATION_VARIABLE),
            attempts_max=1,
            time_limit_s=max(LIMIT_S, site.cron_s),
            life=Life(),
            networking=replace(spec.networking, publish=()),
            placement=Placement(),
        )
