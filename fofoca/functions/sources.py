"""Track where the archives with results are, and move them when they are needed.

An archive can be in the cluster's file store, in warm workers, and in a temporary file of this process. When the last
reference to a delivered archive is dropped, the cluster is allowed to evict it.
"""

from __future__ import annotations

import _thread
import atexit
import logging
import os
import tempfile
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Protocol
from weakref import WeakSet

from fofoca import files
from fofoca.archives import CHUNK_BYTES, verified
from fofoca.client import run_blocking
from fofoca.errors import ClientError, NotFound, ResultLost
from fofoca.failover import Failover
from fofoca.functions.transfers import WorkerFiles
from fofoca.routes import API
from fofoca.transport.agents import AgentAddress, Agents

SMALL_DROPS_PER_REQUEST = 64
"""Each request reaches all nodes, so small archives are reported in groups."""
SMALL_BYTES = 64 << 10
DIGESTS_PER_REQUEST = 2_000
DROP_TIMEOUT_S = 3.0

log = logging.getLogger("fofoca")


class Downloadable(Protocol):
    def download(self) -> None: ...


class Sources:
    """The archives and the large values of one executor."""

    def __init__(self, cluster: Failover) -> None:
        self.cluster = cluster
        self.pid = os.getpid()
        self.values: WeakSet[Downloadable] = WeakSet()
        self.lock = threading.Lock()
        """Guards `values`."""
        self.is_eager = False
        """Whether new values are downloaded at once."""
        self._dropped: deque[str] = deque()
        self._reporting = threading.Lock()
        _all_sources.add(self)

    def download_all(self, *, wait: bool = True) -> None:
        """Download the values that the program can still read, including later ones, so that it needs no cluster."""
        if is_exiting():
            return
        with self.lock:
            self.is_eager = True
            values = list(self.values)
        if wait:
            self._download(values)
        elif values:
            threading.Thread(target=self._download, args=(values,), name="fofoca-download", daemon=True).start()

    def _download(self, values: list[Downloadable]) -> None:
        for value in values:
            try:
                value.download()
            except ResultLost as error:
                log.warning("%s", error)
            except (ClientError, OSError) as error:
                log.warning("Cannot download the remaining results, which stay in the cluster. %s", error)
                return

    def drop(self, digest: str, *, is_small: bool) -> None:
        """Allow the eviction of an archive. The garbage collector calls this method, so it must not take a lock."""
        self._dropped.append(digest)
        if not is_exiting() and (not is_small or len(self._dropped) % SMALL_DROPS_PER_REQUEST == 0):
            _thread.start_new_thread(self.report_drops, ())

    def report_drops(self) -> None:
        with self._reporting:
            while self._dropped:
                digests = [self._dropped.popleft() for _ in range(min(len(self._dropped), DIGESTS_PER_REQUEST))]
                request = API.mark_files_expendable({"digests": digests})
                try:
                    self.cluster.agents().request("POST", request.target, request.body, read_timeout_s=DROP_TIMEOUT_S)
                except ClientError as error:  # The archives then expire as usual.
                    log.debug("Cannot report dropped results: %s", error)
                    self._dropped.clear()

    def __del__(self) -> None:
        if self._dropped and self.pid == os.getpid() and not is_exiting():
            _thread.start_new_thread(self.report_drops, ())


class Source:
    """An archive with the results of one task, or with one result of a warm worker."""

    def __init__(self, sources: Sources, *, digest: str = "", name: str = "", size_bytes: int = 0) -> None:
        self.sources = sources
        self.digest = digest
        """The archive's address in the file store, if it is there."""
        self.name = name or digest.rpartition(":")[2]
        """The archive's file name in warm workers."""
        self.size_bytes = size_bytes
        self.workers: list[WorkerFiles] = []
        self.job_id = 0
        """The job whose artifacts these are, if other jobs can have them as an input."""
        self.is_disposable = True
        """Whether the archive contains none of the user's own artifacts."""
        self.undelivered: set[str] = set()
        """The large values that neither this process nor a dependent call has received."""
        self.unread: set[str] = set()
        """The large values that this process has not unpickled."""
        self.unreleased = 1
        """The number of results in the archive that the user has not released."""
        self._path: Path | None = None
        self._lock = threading.RLock()
        _all_archives.add(self)

    def __del__(self) -> None:
        self.drop()

    def drop(self) -> None:
        if self.sources.pid != os.getpid():  # A forked child does not own the results.
            return
        self._delete_download()
        if self.digest and self.is_disposable and not self.undelivered:
            self.sources.drop(self.digest, is_small=self.size_bytes < SMALL_BYTES)
            self.is_disposable = False

    def release(self) -> None:
        """Release one result. The archive is deleted with the last one."""
        with self._lock:
            self.unreleased -= 1
            if self.unreleased:
                return
            self.undelivered.clear()
            if self.digest and self.is_disposable:
                try:
                    self.sources.cluster.agents().remove_file(self.digest)
                except ClientError as error:  # For example, another program's job needs it. It is evicted later.
                    log.debug("Cannot remove a released result: %s", error)
            self.drop()

    def _delete_download(self) -> None:
        if self._path is not None:
            self._path.unlink(missing_ok=True)
            self._path = None

    @contextmanager
    def open(self) -> Iterator[IO[bytes]]:
        """Provide the archive as a local file, which is deleted once all its values have been read."""
        with self._lock:
            with self.download().open("rb") as file:
                yield file
            if not self.unread:
                self._delete_download()

    def download(self) -> Path:
        """Return the path of the local copy, and create it if necessary. Raises ResultLost if no copy is left."""
        with self._lock:
            while self._path is None and self.workers:
                worker = self.workers[0]
                try:
                    self._save(worker.read(self.name))
                except ClientError as error:
                    log.info("Cannot read a result from the worker %s: %s", worker.job_id, error)
                    self.forget(worker)
            if self._path is None and self.digest:
                with suppress(NotFound):
                    run_blocking(self.sources.cluster, self.sources.cluster.transfer(self._save_stored))
            if self._path is None:
                cause = "It has expired or was evicted, or its nodes are down." if self.digest else "Its worker failed."
                raise ResultLost(f"The cluster no longer has the call's result. {cause} Submit the call again.")
            return self._path

    def _save_stored(self, agents: Agents) -> None:
        self._save(verified(files.fetch(agents, self.digest), self.digest))

    def _save(self, chunks: Iterable[bytes]) -> None:
        descriptor, path = tempfile.mkstemp(prefix="fofoca-result-")
        try:
            with open(descriptor, "wb") as file:
                file.writelines(chunks)
        except BaseException:
            os.unlink(path)
            raise
        self._path = Path(path)

    def copy_to(self, target: WorkerFiles, via: AgentAddress | None) -> None:
        """Copy the archive to a worker. Raises ResultLost, or another ClientError if the target has failed."""
        with self._lock:
            try:
                if self.workers:
                    with self.workers[0].reader(self.name) as session:
                        target.receive(self.name, {"session": session}, via)
                elif self.digest:
                    target.receive(self.name, {"digest": self.digest}, via)
                else:
                    self._relay(target)
            except ClientError as error:
                log.info("Cannot copy a result between nodes, so it passes through this process: %s", error)
                self._relay(target)
            self.workers.append(target)

    def _relay(self, target: WorkerFiles) -> None:
        with self.download().open("rb") as file:
            target.write(self.name, iter(partial(file.read, CHUNK_BYTES), b""))

    def preserve(self, worker: WorkerFiles, *, is_leaving: bool) -> None:
        """Copy the archive to the file store if this worker has the only copy."""
        with self._lock:
            if self.workers == [worker] and self.unreleased and self.unread and not (self.digest or self._path):
                try:
                    self.digest = worker.store(self.name)
                    self.undelivered.clear()  # The call has no ID, so no other process can request the result.
                except ClientError as error:
                    log.info("Cannot store a result in the cluster, so it is downloaded: %s", error)
                    self.download()
            if is_leaving:
                self.forget(worker)

    def forget(self, worker: WorkerFiles) -> None:
        self.workers = [other for other in self.workers if other != worker]


_all_sources: WeakSet[Sources] = WeakSet()
_all_archives: WeakSet[Source] = WeakSet()


def is_exiting() -> bool:
    """Return whether the interpreter is running its exit handlers."""
    main = threading.main_thread()
    return main.ident == threading.get_ident() and not main.is_alive()


@atexit.register
def _drop_all() -> None:
    for archive in list(_all_archives):
        archive.drop()
    for sources in list(_all_sources):
        if sources.pid == os.getpid():
            sources.report_drops()
