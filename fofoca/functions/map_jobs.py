"""The handle of a `map` that needs several jobs."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fofoca.client import Job
from fofoca.results import JobStatus, Task


class MapJobs(Job):
    """Several array jobs with different task indices. `id`, `logs` and `follow` refer to the last one."""

    def __init__(self, jobs: Sequence[Job]) -> None:
        super().__init__(jobs[-1]._client, jobs[-1].id)
        self.jobs = jobs

    def status(self) -> JobStatus:
        """Return the status of an unfinished job, or else of an unsuccessful one, or else of the last one."""
        statuses = [job.status() for job in reversed(self.jobs)]
        return min(statuses, key=lambda status: (status.is_finished, status.state == "succeeded"))

    def tasks(self) -> list[Task]:
        return [task for job in self.jobs for task in job.tasks()]

    def wait(self, timeout: float | None = None, *, check: bool = False) -> JobStatus:
        began = time.monotonic()
        for job in self.jobs:
            job.wait(None if timeout is None else max(0.0, began + timeout - time.monotonic()), check=check)
        return self.status()

    def download(self, directory: str | os.PathLike[str] = ".") -> list[Path]:
        stored = [job for job in self.jobs if any(task.artifacts for task in job.tasks())]
        return [path for job in stored or self.jobs for path in job.download(directory)]

    def rerun(self, *, failed: bool = False, **options: Any) -> Job:
        repeated = [job for job in self.jobs if not failed or job.state != "succeeded"]
        return MapJobs([job.rerun(failed=failed, **options) for job in repeated or self.jobs])

    def cancel(self) -> None:
        for job in reversed(self.jobs):  # Later jobs can wait for earlier ones.
            job.cancel()

    def hold(self) -> None:
        for job in self.jobs:
            job.hold()

    def release(self) -> None:
        for job in self.jobs:
            job.release()
