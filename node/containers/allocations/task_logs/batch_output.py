"""Store the complete output of batch tasks, within a quota for each owner.

    DIRECTORY/user-NAME/JOB/ID/    The files of one attempt, as in output.py.
    DIRECTORY/user-NAME/JOB/size   The bytes that a job with several attempts is charged, which spares a scan.
    DIRECTORY/user-NAME.lock       The file in which supervisors reserve the quota of running tasks.

A job's output is deleted as a whole, and only for the sake of a job that began after it was stored. No task of a sweep
therefore displaces another, and neither do concurrent jobs. All methods block, and threads can share an instance.
"""

import os
import shutil
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, unquote

from node.host.durable_file import closing_fd

ENTRY_BYTES = 8 << 10
"""The charge for an attempt's directory and partial blocks, which also limits the number of attempts."""
DISK_DIVISOR = 8
"""No quota exceeds this part of the disk."""
_OWNER_PREFIX = "user-"
_SIZE = "size"
_DELETED = "deleted-"


@dataclass(slots=True)
class _Job:
    owner: str
    size_bytes: int
    began_unix_s: float
    stored_unix_s: float


class BatchOutput:
    """The output of at most `jobs_max` batch jobs."""

    def __init__(self, directory: Path, quota_bytes: int, jobs_max: int) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        disk = os.statvfs(directory)
        self.quota_bytes = min(quota_bytes, disk.f_blocks * disk.f_frsize // DISK_DIVISOR or quota_bytes)
        self.running_jobs: Callable[[], Collection[int]] = tuple
        """Returns the jobs that have a task on this node. Their output is not displaced."""
        self._directory = directory.absolute()
        self._jobs_max = jobs_max
        self._lock = threading.Lock()
        self._jobs: dict[str, _Job] = {}
        self._by_owner = defaultdict[str, dict[str, _Job]](dict)
        """Each owner's jobs, in the order of their latest output."""
        self._charged = Counter[str]()
        _remove(list(directory.glob(f"{_DELETED}*")))
        for stored_unix_s, path in sorted((path.stat().st_mtime, path) for path in directory.glob("user-*/*")):
            owner = unquote(path.parent.name.removeprefix(_OWNER_PREFIX))
            self._charge(path.name, _Job(owner, 0, stored_unix_s, stored_unix_s), _read_size(path))

    def lock_path(self, owner: str) -> str:
        return f"{self._owner_directory(owner)}.lock"

    def directory_of(self, name: str) -> Path | None:
        """Return the directory with an attempt's output, or None if this store does not have it."""
        job_id = name.partition(".")[0]
        job = self._jobs.get(job_id)
        path = None if job is None else self._owner_directory(job.owner) / job_id / name
        return path if path is not None and path.exists() else None

    def add(self, name: str, source: Path, owner: str, started_unix_s: float) -> bool:
        """Move an attempt's directory into the store. Return False if it exceeds the quota. Raises OSError."""
        job_id = name.partition(".")[0]
        size_bytes = _charge_for(source)
        deleted: list[Path] = []
        try:
            with self._lock:
                if job_id in self._jobs and self._jobs[job_id].owner != owner:  # A restored ledger repeats IDs.
                    deleted.append(self._drop(job_id))
                job = self._jobs.get(job_id) or _Job(owner, 0, started_unix_s, 0.0)
                displaced = self._displaced(job_id, job, size_bytes)
                if displaced is None:
                    return False
                deleted += map(self._drop, displaced)
                parent = self._owner_directory(owner) / job_id
                parent.mkdir(parents=True, exist_ok=True)
                shutil.move(source, parent / name)
                job.stored_unix_s = time.time()
                self._charge(job_id, job, size_bytes)
                if job.size_bytes > size_bytes:
                    _write_size(parent, job.size_bytes)
                if len(self._jobs) > self._jobs_max:
                    most_jobs = max(self._by_owner.values(), key=len)
                    deleted.append(self._drop(next(iter(most_jobs))))
            return True
        finally:
            _remove(deleted)  # A sweep takes seconds to delete, which must not delay other tasks.

    def forget(self, name: str) -> None:
        """Delete an attempt's output, if this store has it."""
        if self.directory_of(name) is None:
            return
        job_id = name.partition(".")[0]
        with self._lock:
            if path := self.directory_of(name):
                self._charge(job_id, self._jobs[job_id], -_charge_for(path))
                _write_size(path.parent, self._jobs[job_id].size_bytes)
                _remove([path])

    @property
    def largest_charge(self) -> int:
        """The bytes of the owner who has the most output."""
        return max(list(self._charged.values()), default=0)

    def delete_one_job(self) -> None:
        """Delete the oldest job of the owner who has the most output, so that nobody displaces a smaller user."""
        with self._lock:
            jobs = self._by_owner[max(self._charged, key=self._charged.__getitem__, default="")]
            deleted = [self._drop(next(iter(jobs)))] if jobs else []
        _remove(deleted)

    def _displaced(self, job_id: str, job: _Job, size_bytes: int) -> list[str] | None:
        """Return the jobs whose deletion makes room for more output of `job`, or None if there are too few."""
        missing_bytes = self._charged[job.owner] + size_bytes - self.quota_bytes
        running = {job_id, *map(str, self.running_jobs())} if missing_bytes > 0 else set()
        displaced = []
        for other_id, other in self._by_owner[job.owner].items():
            if missing_bytes <= 0:
                break
            if other_id not in running and other.stored_unix_s <= job.began_unix_s:
                displaced.append(other_id)
                missing_bytes -= other.size_bytes
        return displaced if missing_bytes <= 0 else None

    def _charge(self, job_id: str, job: _Job, size_bytes: int) -> None:
        job.size_bytes += size_bytes
        self._charged[job.owner] += size_bytes
        self._by_owner[job.owner].pop(job_id, None)
        self._by_owner[job.owner][job_id] = self._jobs[job_id] = job

    def _drop(self, job_id: str) -> Path:
        """Remove a job from the index, and return the directory that remains to be deleted."""
        job = self._jobs.pop(job_id)
        del self._by_owner[job.owner][job_id]
        self._charged[job.owner] -= job.size_bytes
        path = self._owner_directory(job.owner) / job_id
        with suppress(OSError):  # A full disk can refuse the new name.
            path = path.rename(self._directory / f"{_DELETED}{job_id}-{time.time_ns()}")
        return path

    def _owner_directory(self, owner: str) -> Path:
        return self._directory / f"{_OWNER_PREFIX}{quote(owner, safe='')}"


def _charge_for(attempt: Path) -> int:
    return ENTRY_BYTES + sum(path.stat().st_size for path in attempt.iterdir())


def _read_size(job: Path) -> int:
    try:
        return int((job / _SIZE).read_text())
    except OSError, ValueError:
        return sum(map(_charge_for, job.glob("*/")))


def _write_size(job: Path, size_bytes: int) -> None:
    with suppress(OSError):  # The next agent scans the job instead.
        descriptor = os.open(job / _SIZE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        with closing_fd(descriptor):  # ext4 would flush a truncated file at once.
            os.write(descriptor, b"%020d" % size_bytes)


def _remove(paths: list[Path]) -> None:
    for path in paths:
        shutil.rmtree(path, ignore_errors=True)
