"""Move archives of results into and out of warm workers, through exec sessions beside the one that carries the calls.

All functions block, and raise ClientError.
"""

import os
import shutil
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from fofoca import files
from fofoca.api import Request
from fofoca.archives import extract
from fofoca.client import run_blocking
from fofoca.documents import JobDocument, SourceBody
from fofoca.errors import ClientError, NotFound
from fofoca.failover import Failover
from fofoca.functions.worker import layout
from fofoca.results import FINAL_STATES, Task
from fofoca.routes import API
from fofoca.transport.agents import AgentAddress, Agents, ApiResponse

RETRY_S = 10.0
"""The time for which an unreachable worker is retried. Its results are then computed again."""
RETRY_PAUSE_S = 0.5
LONG_POLL_S = 5.0
TRANSFER_TIMEOUT_S = 3600.0
SAVE_TIMEOUT_S = 600.0
"""The time that a worker has to exit and store its artifacts, once its session has expired."""


@dataclass
class SessionOutput:
    """A position in the output of an exec session. `errors` is the end of its standard error."""

    session: str
    errors: bytes = b""
    exit_code: str | None = None
    _stdout_bytes: int = 0
    _stderr_bytes: int = 0

    def request(self, wait_s: float) -> Request[Any]:
        return API.get_session_output(self.session, stdout=self._stdout_bytes, stderr=self._stderr_bytes, wait_s=wait_s)

    def accept(self, response: ApiResponse[Any]) -> bytes:
        """Advance past the response to `request`, and return its standard output."""
        size_bytes = int(response.headers["x-stdout-bytes"])
        self._stdout_bytes += size_bytes
        self._stderr_bytes += len(response.body) - size_bytes
        self.errors = (self.errors + response.body[size_bytes:])[-1000:]
        self.exit_code = response.headers.get("x-exit-code")
        return response.body[:size_bytes]


def node_of_attempt(job: JobDocument, attempt: int) -> str:
    """Return the node of an attempt of a worker's job, or "" if that attempt has finished or was replaced."""
    task = Task.from_json(job["tasks"][0])
    return task.node if task.attempt == attempt and task.state not in FINAL_STATES else ""


class SavedFiles:
    """The files that a worker has stored because its session expired. See `worker/guard.py`."""

    def __init__(self, cluster: Failover, job_id: int, attempt: int) -> None:
        self._cluster = cluster
        self._job_id = job_id
        self._attempt = attempt
        self._lock = threading.Lock()
        self._directory = ""

    def path(self, name: str) -> str:
        """Return the local path of a file, which may not exist. The first call moves all files to this computer."""
        with self._lock:
            if not self._directory:
                digest = self._digest()
                with ExitStack() as cleanup:
                    directory = tempfile.mkdtemp(prefix="fofoca-result-")
                    cleanup.callback(shutil.rmtree, directory)
                    if digest:
                        move = partial(_move, digest=digest, directory=directory)
                        run_blocking(self._cluster, self._cluster.transfer(move))
                    cleanup.pop_all()
                self._directory = directory
            return os.path.join(self._directory, layout.SAVED, name)

    def _digest(self) -> str:
        deadline = time.monotonic() + SAVE_TIMEOUT_S
        while True:
            request = self._cluster.call(API.get_job(self._job_id), until=time.monotonic() + RETRY_S)
            job = run_blocking(self._cluster, request).json()
            if not node_of_attempt(job, self._attempt) or time.monotonic() >= deadline:
                return Task.from_json(job["tasks"][0]).artifacts or ""
            time.sleep(RETRY_PAUSE_S)

    def close(self) -> None:
        with self._lock:
            if self._directory:
                shutil.rmtree(self._directory, ignore_errors=True)


def _move(agents: Agents, digest: str, directory: str) -> None:
    extract(files.fetch(agents, digest), directory, digest)
    with suppress(ClientError):  # The archive only occupies the quota.
        agents.remove_file(digest)


class WorkerFiles(NamedTuple):
    """The archives in the work directory of a warm worker."""

    cluster: Failover
    job_id: int
    attempt: int

    def read(self, name: str) -> Iterator[bytes]:
        """Download an archive to this process."""
        with self.reader(name) as session:
            yield from self._output(session)

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        """Upload an archive from this process."""
        with self._writer(name) as session:
            offset = 0
            for chunk in chunks:
                self.cluster.agents().post_bytes(API.write_session_input(session, offset=offset), chunk)
                offset += len(chunk)
            self.cluster.agents().post_bytes(API.write_session_input(session, offset=offset, ended=1), b"")

    def receive(self, name: str, source: SourceBody, via: AgentAddress | None) -> None:
        """Make a node copy an archive to the worker."""
        with self._writer(name) as session:
            request = API.feed_session(session, source)
            agents = self.cluster.agents(via) if via else self.cluster.agents()
            agents.request(request.method, request.target, request.body, read_timeout_s=TRANSFER_TIMEOUT_S)

    def store(self, name: str) -> str:
        """Copy an archive to the cluster's file store, and return its digest."""
        with self.reader(name) as session:
            request = API.store_session_output(session)._replace(timeout_s=TRANSFER_TIMEOUT_S)
            return run_blocking(self.cluster, self.cluster.call(request, repeatable=False)).json()["digest"]

    def release(self) -> None:
        """Let a worker exit whose process has crashed. See `worker/guard.py`."""
        with self._session(f": > {layout.RELEASED}") as session:
            list(self._output(session))

    @contextmanager
    def reader(self, name: str) -> Iterator[str]:
        """Provide the ID of a session whose output is the archive."""
        with self._session(f"exec cat {layout.OBJECTS}/{name}") as session:
            yield session

    @contextmanager
    def _writer(self, name: str) -> Iterator[str]:
        with self._session(f"mkdir -p {layout.OBJECTS} && exec cat > {layout.OBJECTS}/{name}") as session:
            yield session
            list(self._output(session))  # Waits until the file is complete.

    @contextmanager
    def _session(self, script: str) -> Iterator[str]:
        argv = ["sh", "-c", f'cd "$FOFOCA_WORK_DIR" && {script}']
        session = self._open(argv)
        try:
            yield session
        finally:
            with suppress(ClientError):  # The session expires by itself.
                self.cluster.agents().remove_session(session)

    def _open(self, argv: list[str]) -> str:
        """Start a command. A home node that has just restarted refuses that until it has the task's status."""
        deadline = time.monotonic() + RETRY_S
        while True:
            try:
                return self._call(API.exec_job(self.job_id, {"argv": argv})).json()["session"]
            except NotFound:
                job = self._call(API.get_job(self.job_id)).json()
                if not node_of_attempt(job, self.attempt) or time.monotonic() >= deadline:
                    raise
            time.sleep(RETRY_PAUSE_S)

    def _output(self, session: str) -> Iterator[bytes]:
        output = SessionOutput(session)
        while output.exit_code is None:
            yield output.accept(self._call(output.request(LONG_POLL_S)))
        if output.exit_code != "0":
            reason = output.errors.decode(errors="replace").strip() or f"exit code {output.exit_code}"
            raise ClientError(f"Cannot transfer a result in the worker {self.job_id}: {reason}.")

    def _call[Decoded](self, request: Request[Decoded]) -> ApiResponse[Decoded]:
        return run_blocking(self.cluster, self.cluster.call(request, until=time.monotonic() + RETRY_S))
