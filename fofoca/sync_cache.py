"""The record of earlier transfers of `--sync`, one file for each directory."""

import hashlib
import json
import math
import os
import platform
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from fofoca.local_system import IS_WINDOWS, lock_file
from fofoca.result_names import Original

TICK_NS = 30_000_000
COARSE_TICK_NS = 2_000_000_000
"""The longest times for which a file system with and without fractions of seconds assigns the same timestamp."""
LINEAGES_MAX = 100_000
JOBS_MAX = 100


class SentArchive(NamedTuple):
    """An uploaded archive, with the fingerprints of its files."""

    digest: str
    size_bytes: int
    files: dict[str, str]


def version_of(statuses: Sequence[os.stat_result], read_ns: float = math.inf) -> str:
    """Return a text that changes whenever one of these files does. `read_ns` is a time before their status was read.

    Returns "" if a file had just changed then, because another change in the same clock tick would leave no trace.
    """
    versions = []
    for status in statuses:
        changed_ns = max(status.st_mtime_ns, status.st_ctime_ns)
        if changed_ns + (TICK_NS if changed_ns % 10**9 else COARSE_TICK_NS) > read_ns:
            return ""
        versions.append(f"{status.st_ino}:{status.st_size}:{status.st_mtime_ns}:{status.st_ctime_ns}")
    return " ".join(versions)


def run_key(job_id: int, manifest: str) -> str:
    return f"{job_id} {manifest}"  # Each new lab begins with the same IDs.


def producer_of(run: str, label: str) -> str:
    """Identify a task by the `run_key` of its job, and its label."""
    return f"{run}#{label}"


def run_in(producer: str) -> str:
    return producer.partition("#")[0]


def _cache_path(directory: Path) -> Path:
    root = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(root, "fofoca", "sync", hashlib.sha256(os.fsencode(directory)).hexdigest()[:32])


class SyncCache:
    """The archives that were sent from a directory, the results that arrived in it, and the hashes of its files.

    `lineages` has the versions that a result supersedes, followed by its own. A result can be a deletion. `awaited`
    counts the submissions whose results have not arrived, by the digest of their manifest. `settled` has the jobs that
    no longer count. `originals` describes the results that this system could not store as they were. `producers`
    has the `producer_of` each task that has created or changed a result, or "" for the user. `withheld` has the results
    that the copy for an edited rerun has omitted, so that its tasks start as in a first run. All paths are local ones.
    Only an instance from `locked` may be saved.
    """

    def __init__(self, directory: Path) -> None:
        self._path = _cache_path(directory)
        self.staging_name = f".fofoca-{os.urandom(8).hex()}"
        """The name of a subdirectory that no other download uses at the same time."""
        self._opened_ns = time.time_ns()
        self._used_hashes: dict[str, list[str]] = {}
        try:
            stored = json.loads(self._path.read_bytes())
            self.archives = [SentArchive(*archive) for archive in stored["archives"]]
            self.results: dict[str, str] = dict(stored["results"])
            self.lineages: dict[str, list[str]] = dict(stored.get("lineages", {}))
            self.producers: dict[str, list[str]] = dict(stored.get("producers", {}))
            self.withheld: set[str] = set(stored.get("withheld", ()))
            self.awaited: dict[str, int] = dict(stored.get("awaited", {}))
            self.settled: list[str] = list(stored.get("settled", ()))
            self.originals = {name: Original(*values) for name, values in stored.get("originals", {}).items()}
            self._hashes: dict[str, list[str]] = dict(stored.get("hashes", {}))
        except OSError, ValueError, TypeError, KeyError:
            self.archives = []
            self.results = {}
            self.lineages = {}
            self.producers = {}
            self.withheld = set()
            self.awaited = {}
            self.settled = []
            self.originals = {}
            self._hashes = {}
        self.originals = {name: value for name, value in self.originals.items() if os.path.lexists(directory / name)}

    @classmethod
    @contextmanager
    def locked(cls, directory: Path) -> Iterator[SyncCache]:
        """Wait for the user's other transfers of an absolute directory, and provide its record. It is saved afterwards.

        A copy therefore never has half of a job's results, and no transfer loses the changes of another.
        """
        path = _cache_path(directory)
        path = path.with_name(f".fofoca-lock-{path.name}")  # The copy of a home directory omits such names.
        with ExitStack() as cleanup:
            holder = ""
            with suppress(OSError):  # A user without a cache can still run one job after another.
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                lock_file(cleanup.enter_context(path.open("ab")).fileno())
                holder = f"{platform.node()} {path!a}"
            cache = cls(directory)
            if holder:  # The next holder of this lock finds the files of one that was killed.
                cache.staging_name = f".fofoca-{hashlib.sha256(holder.encode()).hexdigest()[:16]}"
            cleanup.callback(cache.save)
            yield cache

    def expect(self, manifest: str) -> None:
        """Record a submission with this manifest as the newest one."""
        self.awaited[manifest] = self.awaited.pop(manifest, 0) + 1

    def awaits(self, job_id: int, manifest: str) -> bool:
        return self.awaited.get(manifest, 0) > 0 and not self.has_received(job_id, manifest)

    def has_received(self, job_id: int, manifest: str) -> bool:
        return run_key(job_id, manifest) in self.settled

    def settle(self, job_id: int, manifest: str) -> None:
        """Record that a job's results have arrived, or that the user has done without them."""
        if self.awaits(job_id, manifest):
            self.settled.append(run_key(job_id, manifest))
            self.awaited[manifest] -= 1

    def hash_of(self, key: str, statuses: Sequence[os.stat_result], compute: Callable[[], str]) -> str:
        """Return the stored hash of some files, or `compute()` if they may have changed."""
        version = version_of(statuses, self._opened_ns)
        # Windows has no time of the last change, and a program can replace the content but keep the other times.
        stored = [] if IS_WINDOWS else self._hashes.get(key, [])
        value = stored[-1] if version and stored[:1] == [version] else compute()
        self._used_hashes[key] = [version, value]
        return value

    def save(self) -> None:
        stored: dict[str, object] = {"archives": self.archives, "results": self.results}
        stored["hashes"] = self._used_hashes or self._hashes
        stored["originals"] = self.originals
        stored["producers"] = self.producers
        stored["withheld"] = sorted(self.withheld & self.producers.keys())
        stored["lineages"] = dict(list(self.lineages.items())[-LINEAGES_MAX:])
        stored["awaited"] = dict([item for item in self.awaited.items() if item[1] > 0][-JOBS_MAX:])
        stored["settled"] = self.settled[-JOBS_MAX:]
        with suppress(OSError):  # A full disk must not hide the outcome of the transfer.
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile("w", dir=self._path.parent, delete=False) as file:
                file.write(json.dumps(stored))
            os.replace(file.name, self._path)
