"""Download, load and delete the archives that `machine.model.Source` describes.

An archive can be in the cluster's file store, in warm workers, and in a temporary file of this process. When the last
reference to a delivered result or to a used argument is dropped, the cluster is allowed to evict it.
"""

import _thread
import atexit
import io
import logging
import os
import tempfile
import threading
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakSet

from fofoca import files
from fofoca.archives import verified
from fofoca.client import run_blocking
from fofoca.errors import ClientError, NotFound, RemoteError, ResultLost
from fofoca.failover import Failover
from fofoca.functions import pickling
from fofoca.functions.driver import event, graph, wait_until
from fofoca.functions.machine.model import Content, Source, Value
from fofoca.functions.machine.warm_queue import remove_copy
from fofoca.functions.versions import load_values
from fofoca.functions.worker.results import seek_member
from fofoca.routes import API
from fofoca.transport.agents import Agents

SMALL_DROPS_PER_REQUEST = 64
"""Each request reaches all nodes, so small archives are reported in groups."""
SMALL_BYTES = 64 << 10
DIGESTS_PER_REQUEST = 2_000
DROP_TIMEOUT_S = 3.0

log = logging.getLogger("fofoca")


class Sources:
    """The archives and the large values of one executor."""

    def __init__(self, cluster: Failover) -> None:
        self.cluster = cluster
        self.pid = os.getpid()
        self.values: WeakSet[Value] = WeakSet()
        """The large values that the program has not loaded. They are guarded by `event`."""
        self.is_eager = False
        """Whether new values are downloaded at once."""
        self._dropped: deque[str] = deque()
        self._reporting = threading.Lock()
        _all_stores.add(self)

    def new(self, *, name: str = "", digest: str = "", size_bytes: int = 0) -> Source:
        source = Source(self, name or digest.rpartition(":")[2], digest, size_bytes, threading.RLock())
        _all_sources.add(source)
        return source

    def download_all(self, *, wait: bool = True) -> None:
        """Download the values that the program can still read, including later ones, so that it needs no cluster."""
        if is_exiting():
            return
        with event():
            self.is_eager = True
            values = list(self.values)
        if wait:
            _download_all(values)
        elif values:
            threading.Thread(target=_download_all, args=(values,), name="fofoca-download", daemon=True).start()

    def delete(self, source: Source) -> None:
        with source.lock:
            source.undelivered.clear()
            if source.is_expendable:
                try:
                    self.cluster.agents().remove_file(source.digest)
                except ClientError as error:  # For example, another program's job needs it. It is evicted later.
                    log.debug("Cannot remove a released result: %s", error)
            self.drop(source)

    def drop(self, source: Source) -> None:
        """Allow the eviction of an archive. The garbage collector calls this method, so it must not take a lock."""
        if self.pid != os.getpid():  # A forked child does not own the archives.
            return
        _delete_download(source)
        if source.is_expendable:
            source.is_disposable = False
            self._dropped.append(source.digest)
            is_due = source.size_bytes >= SMALL_BYTES or len(self._dropped) % SMALL_DROPS_PER_REQUEST == 0
            if is_due and not is_exiting():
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


def register(value: Value) -> None:
    """Include a finished value in the downloads at its executor's shutdown, if it is large."""
    source = value.content.large_source
    if source is not None:
        with event(is_query=True):
            source.store.values.add(value)
        if source.store.is_eager:
            source.store.download_all(wait=False)


def load(value: Value) -> list[Any]:
    """Download and unpickle a large value for the program. Raises ClientError, or the exception of the unpickling."""
    content = _fetch(value)
    values = _read(content)
    source = content.source
    with event():
        graph.mark_read(value)
        if source is not None:
            source.store.values.discard(value)
    if source is not None:
        with source.lock:
            if source.digest and not source.undelivered:  # Otherwise, later calls may need this copy.
                _delete_download(source)
    return values


def repickle(content: Content) -> bytes:
    """Return a large value as one pickle, for a task that cannot receive its archive. Raises ClientError."""
    return pickling.dumps(_read(content))


def _read(content: Content) -> list[Any]:
    source = content.large_source
    if source is None:  # The repetition of a call has had a small result.
        return load_values(io.BytesIO(content.data), content.versions)
    with source.lock, open(download(source), "rb") as archive:
        try:
            # The program gets copies, because a map would retain the temporary file.
            buffers = [bytearray(buffer) for buffer in seek_member(archive, content.member)]
        except KeyError:
            raise RemoteError(f"The result is lost, because a later call deleted {content.member}.") from None
        return load_values(archive, content.versions, buffers)


def _fetch(value: Value) -> Content:
    """Download a value, and repeat its call first if it is lost. Raises ClientError or that call's exception."""

    def available() -> Content | None:
        if error := graph.demand(value, for_program=True):
            raise error
        if value.is_cancelled or value.is_freed:
            raise ResultLost("The call's result has been released, or was lost and its repetition was cancelled.")
        return value.content if value.call is None else None

    while True:
        content = wait_until(available)
        assert content is not None
        with suppress(ResultLost):
            if content.large_source is not None:
                download(content.large_source)
            return content


def _download_all(values: list[Value]) -> None:
    for value in values:
        try:
            if not value.is_released:
                _fetch(value)
        except (ResultLost, RemoteError) as error:
            log.warning("%s", error)
        except Exception as error:  # noqa: BLE001 (`result` raises it again)
            log.warning("Cannot download a result, which stays in the cluster. %s", error)
            if value.error is None:  # The cluster or the disk has failed, and not a repeated call.
                return


def download(source: Source) -> str:
    """Return the path of the local copy, and create it if necessary. Raises ResultLost if no copy is left."""
    with source.lock:
        while not source.path and (workers := source.workers[:1]):
            try:
                _save(source, workers[0].session.read(source.name))
            except ClientError as error:
                log.info("Cannot read a result from the worker %s: %s", workers[0].job, error)
                with event():
                    remove_copy(workers[0], source)
        if not source.path and source.digest:
            cluster = source.store.cluster
            try:
                run_blocking(cluster, cluster.transfer(partial(_save_stored, source=source)))
            except NotFound:
                source.digest = ""
        if not source.path:
            raise ResultLost("The cluster no longer has the result of a call. Submit the call again.")
        return source.path


def _save_stored(agents: Agents, source: Source) -> None:
    _save(source, verified(files.fetch(agents, source.digest), source.digest))


def _save(source: Source, chunks: Iterable[bytes]) -> None:
    descriptor, path = tempfile.mkstemp(prefix="fofoca-result-")
    try:
        with open(descriptor, "wb") as file:
            file.writelines(chunks)
    except BaseException:
        os.unlink(path)
        raise
    source.path = path


def _delete_download(source: Source) -> None:
    path, source.path = source.path, ""
    if path:
        with suppress(FileNotFoundError):
            os.unlink(path)


def store(source: Source) -> str:
    """Copy an archive from a worker to the file store, unless it is there. Return its digest, or "" on failure."""
    with source.lock:
        for worker in () if source.digest else list(source.workers):
            try:
                source.digest = worker.session.files.store(source.name)
            except ClientError as error:
                log.info("Cannot store a result of the worker %s in the cluster: %s", worker.job, error)
            else:
                source.undelivered.clear()  # The call has no ID, so no other process can request the result.
                break
        return source.digest


_all_stores: WeakSet[Sources] = WeakSet()
_all_sources: WeakSet[Source] = WeakSet()


def is_exiting() -> bool:
    """Return whether the interpreter is running its exit handlers."""
    main = threading.main_thread()
    return main.ident == threading.get_ident() and not main.is_alive()


@atexit.register
def _drop_all() -> None:
    for source in list(_all_sources):
        source.store.drop(source)
    for sources in list(_all_stores):
        if sources.pid == os.getpid():
            sources.report_drops()
