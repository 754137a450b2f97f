"""Track the jobs that can still write a site's files: its containers and its cron runs.

A cancelled job counts until its container has exited, even if the site is asleep or was removed.
"""

from collections.abc import Callable, Iterable

from scheduler.home.dependencies import has_exited
from scheduler.home.jobs import Job
from scheduler.model.site import SITE_VARIABLE, is_site_job
from scheduler.sites.rendezvous import user_prefix

SWEEP_SIZE_MIN = 100


class LiveSiteJobs:
    """An index of one home's site jobs that have not exited. `get` returns a job by its ID."""

    def __init__(self, get: Callable[[int], Job | None]) -> None:
        self._get = get
        self._keys: dict[str, dict[int, str]] = {}
        """For each `user_prefix`, the site key of each job."""
        self._sweep_size = SWEEP_SIZE_MIN

    def restore(self, jobs: Iterable[Job]) -> None:
        for job in jobs:
            key = "" if has_exited(job) else dict(job.spec.env).get(SITE_VARIABLE, "")
            if user_prefix(key) == f"b:u:{job.owner}:":  # Any job can set the variable.
                self.add(key, job.id)

    def add(self, key: str, job_id: int) -> None:
        if len(self._keys) >= self._sweep_size:
            for prefix in list(self._keys):
                self.of_user(prefix)
            self._sweep_size = SWEEP_SIZE_MIN + 2 * len(self._keys)
        self._keys.setdefault(user_prefix(key), {})[job_id] = key

    def of_user(self, prefix: str) -> list[tuple[str, Job]]:
        """Return each live job of a user's sites with its site key, and discard the others."""
        jobs = ((key, self._get(job_id)) for job_id, key in self._keys.pop(prefix, {}).items())
        live = [(key, job) for key, job in jobs if job is not None and not has_exited(job)]
        if live:
            self._keys[prefix] = {job.id: key for key, job in live}
        return live

    def containers(self, key: str) -> list[Job]:
        return [job for job in self._of_site(key) if is_site_job(job.spec)]

    def has_cron_run(self, key: str) -> bool:
        return any(not is_site_job(job.spec) for job in self._of_site(key))

    def has_sole_writer(self, key: str) -> bool:
        """Return whether a job forbids other homes to start the site, because they could not wait for its exit."""
        return any(job.spec.is_sole_writer for job in self._of_site(key))

    def _of_site(self, key: str) -> list[Job]:
        return [job for job_key, job in self.of_user(user_prefix(key)) if job_key == key]
