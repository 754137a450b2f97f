"""The connection to a warm worker, which is an exec session in its task. See `worker/warm.py` for the protocol."""

import logging
import os
import pickle
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Any

from fofoca import files
from fofoca.client import Job
from fofoca.documents import ExecBody
from fofoca.errors import AgentUnreachable, ClientError, NotFound, OutcomeUnknown, ResultLost, Unavailable
from fofoca.functions import sources
from fofoca.functions.jobs import Jobs
from fofoca.functions.local_modules import Code
from fofoca.functions.machine.model import Need, Outcome, Source, Work
from fofoca.functions.objects import Blob
from fofoca.functions.payload import decode_results
from fofoca.functions.task_events import show_live
from fofoca.functions.transfers import RETRY_PAUSE_S, SavedFiles, SessionOutput, WorkerFiles, node_of_attempt
from fofoca.functions.worker import layout
from fofoca.functions.worker.results import held_member
from fofoca.functions.worker.warm import encode_message, read_chunks, read_message
from fofoca.results import Task
from fofoca.routes import API
from fofoca.transport.agents import AgentAddress, Agents, ApiResponse

IDLE_S = 60
"""The time after which a node ends the session of a silent client, and the worker stores its results and exits."""
LONG_POLL_S = 5.0
MARGIN_S = 10.0
RETRY_S = 30.0
RESTART_S = 600.0
"""The longest time for which a running call waits for its agent. The scheduler waits as long for a stopped agent."""
FAILED_HOME_S = 60.0
"""The time for which a running call waits for a failed node, if no home node can report whether its task is lost."""
PUT_BYTES_MAX = 4 << 30
"""The size of the values of `put` that a worker retains on its disk, in addition to those of its current call."""

_identities: dict[str, str] = {}
"""The certificate and key of this process's workers, by the first address of the cluster that has issued them."""

log = logging.getLogger("fofoca")


class WorkerLost(ClientError):
    """A worker's node is unreachable."""


class WorkerExited(ClientError):
    """The process that runs a worker's calls has exited."""


class WorkerYielded(ClientError):
    """A worker starts no further call, at the scheduler's request."""


class Session:
    """Sends calls to one worker, one at a time. `blobs` has the objects that its job already contains."""

    def __init__(self, jobs: Jobs, job: Job, task: Task, blobs: list[Blob]) -> None:
        self._jobs = jobs
        self._cluster = jobs.operations.cluster
        self._job_id = job.id
        self._node = task.node
        self._attempt = task.attempt
        self._is_call_running = False
        self.is_reusable = True
        """Whether the worker can run another call. See `worker/work_directory.py`."""
        self.is_disk_low = self.has_held_results = self._has_fetched = False
        self._shortcut: AgentAddress | None = None
        """The address of the worker's own node, which saves forwarding each request."""
        self._has_sought_shortcut = False
        self._code: Code | None = None
        self._objects = {blob.name: weakref.ref(blob) for blob in blobs if blob.name not in jobs.initializer_objects}
        """The objects that the worker has and may delete, in the order of their last use."""
        self.files = WorkerFiles(self._cluster, job.id, task.attempt)
        self.saved = SavedFiles(self._cluster, job.id, task.attempt)
        self.has_unfinished_call = False
        self._call_count = 0
        self._versions: dict[str, str] = {}
        self._unreachable: set[tuple[str, int]] = set()
        """The peers from which the worker could not fetch, for example in the network mode `nat`."""
        self._written = 0
        self._buffer = bytearray()
        script = f'cd "$FOFOCA_WORK_DIR" && {layout.CONNECT}=1 exec "$@"'
        body: ExecBody = {"argv": ["sh", "-c", script, "sh", *jobs.command()], "idle_s": IDLE_S}
        opened = jobs.run(self._cluster.call(API.exec_job(job.id, body)))
        self._id = opened.json()["session"]
        self._output = SessionOutput(self._id)
        address = self._address(task)
        self._write([encode_message((address, _identity(jobs)))])
        port, self.time_limit_s = read_message(self._read)
        self._peer = (address, port) if port else None

    def _address(self, task: Task) -> str:
        """Return the task's address, preferably of IPv4, or else that of its node."""
        addresses = [address.partition("/")[0] for address in task.raw.get("addresses", ())]
        if not addresses:
            nodes = (node for node in self._jobs.client.nodes() if node.name == task.node)
            addresses = [node.address.rpartition(":")[0].strip("[]") for node in nodes]
        return min(addresses, key=lambda address: ":" in address, default="")

    def call(self, work: Work, needs: list[Need], part: object, unused: list[str]) -> Iterator[Outcome]:
        """Run a call or a batch, after sending the objects and the code that the worker lacks. Raises ClientError."""
        needed = {blob.name: blob for blob in work.blobs if blob.name not in self._jobs.initializer_objects}
        added = [blob for name, blob in needed.items() if self._objects.pop(name, None) is None]
        dropped = unused + self._evict(is_growing=bool(added))
        self._objects |= {name: weakref.ref(blob) for name, blob in needed.items()}
        if added:
            self._seek_shortcut()
        module_files = {} if work.code is self._code else work.code.files
        self._code = work.code
        call = (needs, work.sections, part, work.keep_going, work.is_inline)
        request = encode_message((call, module_files, {blob.name: blob.size_bytes for blob in added}, dropped, None))
        self._write(chain([request], chain.from_iterable(map(self._content, added))))
        self._call_count += 1
        self._is_call_running = self.has_unfinished_call = True
        record_count = 0
        try:
            for outcome in self._read_response():
                record_count += 1
                yield outcome
                del outcome  # The program may drop its value while the next call of a batch runs.
        except NotFound:
            messages = self._saved_response()[record_count:]
            yield from (self._decode(*message) for message in messages if isinstance(message, list))
            if not (messages and isinstance(messages[-1], tuple)):
                raise
            self.is_reusable = False
        finally:
            self._is_call_running = False
        self.has_unfinished_call = False

    def _saved_response(self) -> list[Any]:
        """Return the messages with which the worker had responded to the latest call before its session expired."""
        messages = []
        path = self.saved.path(os.path.basename(layout.RESPONSE))
        with suppress(FileNotFoundError, EOFError, pickle.UnpicklingError), open(path, "rb") as file:
            is_current = read_message(file.read) == self._call_count
            while is_current:
                messages.append(read_message(file.read))
        return messages

    def read(self, name: str) -> Iterator[bytes]:
        """Download an archive from the worker, or from the files that it has saved. Raises ClientError."""
        offset = 0
        try:
            for chunk in self.files.read(name):
                offset += len(chunk)
                yield chunk
        except ClientError:
            if not (self._has_expired() and os.path.exists(path := self.saved.path(name))):
                raise
            with open(path, "rb") as file:
                file.seek(offset)
                yield from iter(partial(file.read, layout.CHUNK_BYTES), b"")

    def _touch(self) -> None:
        self._cluster.agents().post_bytes(API.write_session_input(self._id, offset=0), b"")

    def _has_expired(self) -> bool:
        try:
            self._touch()
        except ClientError as error:
            return isinstance(error, NotFound)
        return False

    def _seek_shortcut(self) -> None:
        if not self._has_sought_shortcut:
            self._has_sought_shortcut = True
            self._shortcut = self._jobs.run(self._cluster.address_of(self._node))

    def receive(self, source: Source, unused: list[str]) -> bool:
        """Copy an archive to the worker: from a peer, or else through the agents, or else through this process.

        Return False if the worker cannot store it. Raises ResultLost, or another ClientError if the worker has failed.
        """
        self.has_held_results = True
        holders = [worker.session for worker in source.workers]
        for holder in sorted(holders, key=lambda holder: holder._node != self._node)[:2]:
            if holder._peer is not None and holder._peer not in self._unreachable:
                self._request(unused, (source.name, holder._peer))
                if self._has_fetched:
                    return True
                self._unreachable.add(holder._peer)
        self.free(unused)
        self._seek_shortcut()
        with self.kept_alive():
            try:
                if holders:
                    with holders[0].files.reader(source.name) as session:
                        self.files.receive(source.name, {"session": session}, self._shortcut)
                elif source.digest:
                    self.files.receive(source.name, {"digest": source.digest}, self._shortcut)
                else:
                    return self._relay(source)
            except ResultLost:
                raise
            except ClientError as error:
                log.info("Cannot copy a result between nodes, so it passes through this process: %s", error)
                return self._relay(source)
        return True

    def _relay(self, source: Source) -> bool:
        with open(sources.download(source), "rb") as file:
            try:
                self.files.write(source.name, iter(partial(file.read, layout.CHUNK_BYTES), b""))
            except ClientError as error:
                log.info("Cannot copy a result to the disk of the worker %s: %s", self._job_id, error)
                self.free([source.name])
                return False
        return True

    @contextmanager
    def kept_alive(self) -> Iterator[None]:
        """Keep the session from expiring during a transfer."""
        finished = threading.Event()

        def touch() -> None:
            while not finished.wait(IDLE_S / 6):
                with suppress(ClientError):  # The next call reports a failed worker.
                    self._touch()

        threading.Thread(target=touch, name="fofoca-worker", daemon=True).start()
        try:
            yield
        finally:
            finished.set()

    def free(self, unused: list[str]) -> None:
        """Delete these archives, and the objects that the client no longer has. Raises ClientError."""
        if dropped := unused + self._evict(is_growing=False):
            self._request(dropped, None)

    def _request(self, dropped: list[str], wanted: tuple[str, tuple[str, int]] | None) -> None:
        self._write([encode_message((None, {}, {}, dropped, wanted))])
        list(self._read_response())

    def _evict(self, *, is_growing: bool) -> list[str]:
        """Forget and return the dropped objects and, before new ones arrive, the oldest ones beyond the limits."""
        spare_bytes = {True: PUT_BYTES_MAX, False: self._jobs.cache_bytes}  # The key is `Blob.is_put`.
        evicted = []
        for name, reference in reversed(list(self._objects.items())):
            blob = reference()
            if blob is not None and (not is_growing or blob.size_bytes <= spare_bytes[blob.is_put]):
                spare_bytes[blob.is_put] -= blob.size_bytes
            else:
                evicted.append(name)
                del self._objects[name]
        return evicted

    def _content(self, blob: Blob) -> Iterator[bytes]:
        if blob.content is not None:
            yield blob.content
            return
        assert blob.upload is not None
        download = partial(files.spool_artifacts, digest=blob.upload.digest, prefix=blob.path)
        with self._jobs.run(self._cluster.transfer(download))[blob.path] as file:
            yield from read_chunks(file.read, blob.size_bytes)

    def _read_response(self) -> Iterator[Outcome]:
        while not isinstance(message := read_message(self._read), tuple):
            if message is None:
                raise WorkerYielded("The worker has yielded.")
            if isinstance(message, bytes):
                show_live(message)
            else:
                yield self._decode(*message)
        self.is_reusable, self.is_disk_low, self._has_fetched = message

    def _decode(self, record: bytes, size_bytes: int, call_count: int) -> Outcome:
        def locate(path: str) -> tuple[Source, str]:
            self.has_held_results = True
            source = self._jobs.watcher.sources.new(name=path.rpartition("/")[2], size_bytes=size_bytes)
            return source, held_member(path)

        (outcome,), _ = decode_results(record, locate, self._versions)
        return outcome._replace(calls=call_count)

    def keep_alive(self) -> None:
        """Reset the session's timeout. Raises ClientError if the worker has exited."""
        self._poll(wait_s=0.0)
        if self._buffer:  # An idle worker sends a message only when it yields.
            list(self._read_response())

    def close(self) -> None:
        """End the session, which makes the worker exit."""
        with suppress(NotFound):  # It has expired.
            self._write([encode_message(None)])
            self._send(lambda agents: agents.remove_session(self._id))

    def _write(self, pieces: Iterable[bytes]) -> None:
        """Send the content in as few requests as a session accepts."""
        chunk = bytearray()
        for content in pieces:
            piece = memoryview(content)
            while len(piece) >= (missing_bytes := layout.CHUNK_BYTES - len(chunk)):
                self._write_chunk(b"".join((chunk, piece[:missing_bytes])))
                piece = piece[missing_bytes:]
                chunk.clear()
            chunk += piece
        if chunk:
            self._write_chunk(bytes(chunk))

    def _write_chunk(self, chunk: bytes) -> None:
        request = API.write_session_input(self._id, offset=self._written)
        self._send(lambda agents: agents.post_bytes(request, chunk))
        self._written += len(chunk)

    def _read(self, size: int) -> bytes:
        while len(self._buffer) < size:
            self._poll(LONG_POLL_S)
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    def _poll(self, wait_s: float) -> None:
        target = self._output.request(wait_s).target
        response = self._send(lambda agents: agents.request("GET", target, read_timeout_s=wait_s + MARGIN_S))
        data = self._output.accept(response)
        self._buffer += data
        if self._output.exit_code is not None and not data:
            raise WorkerExited(f"The worker has exited. {self._output.errors.decode(errors='replace')}".strip())

    def _send(self, request: Callable[[Agents], ApiResponse]) -> ApiResponse:
        """Send a request, which offsets make safe to repeat. Raises WorkerLost if the node stays unreachable."""
        failed_at = None
        while True:
            try:
                if self._shortcut:
                    return request(self._cluster.agents(self._shortcut))
                return request(self._cluster.agents())
            except (AgentUnreachable, Unavailable, OutcomeUnknown) as error:
                self._shortcut = None
                failed_at = failed_at or time.monotonic()
                if time.monotonic() - failed_at >= self._retry_limit_s():
                    raise WorkerLost(f"The worker's node {self._node} is unreachable. {error}") from error
            time.sleep(RETRY_PAUSE_S)

    def _retry_limit_s(self) -> float:
        """Return how long the worker's node may be unreachable.

        The task and its session outlive the agent. A running call therefore waits until the scheduler gives up the
        task, as a job of its own would. A call that has not started is better served by another worker.
        """
        # This request also switches to another node if the preferred one has failed.
        states = {node.name: node.state for node in self._jobs.client.nodes()}
        state = states.get(self._node)
        if not self._is_call_running:
            return RETRY_S if state in ("alive", "suspect") else 0.0
        try:  # Retrying this request would let the session expire after its agent has returned.
            job = self._cluster.agents().get_job(self._job_id).json()
        except AgentUnreachable, Unavailable:
            if state in ("alive", "suspect", "left", "down"):
                return RESTART_S
            return FAILED_HOME_S
        return RESTART_S if node_of_attempt(job, self._attempt) == self._node else 0.0


def _identity(jobs: Jobs) -> str:
    """Return the certificate and key with which workers authenticate each other."""
    cluster = min(jobs.client.urls)
    if cluster not in _identities:
        pem = jobs.run(jobs.operations.cluster.call(API.create_peer_certificate())).json()["pem"]
        _identities.setdefault(cluster, pem)  # Another thread may have been faster.
    return _identities[cluster]
