"""The connection to a warm worker, which is an exec session in its task. See `worker.py` for the protocol."""

from __future__ import annotations

import pickle
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from itertools import chain

from fofoca import files
from fofoca.archives import spool
from fofoca.client import Job
from fofoca.documents import ExecBody
from fofoca.errors import AgentUnreachable, ClientError, Unavailable
from fofoca.functions import worker
from fofoca.functions.jobs import Jobs
from fofoca.functions.payload import Outcome, decode_results
from fofoca.routes import API
from fofoca.transport.agents import Agents, ApiResponse

IDLE_S = 60
"""The time after which a node ends the session of a silent client, and with it the worker."""
LONG_POLL_S, MARGIN_S = 5.0, 10.0
RETRY_S, RETRY_PAUSE_S = 30.0, 0.5
RECEIVED_MAX = 64
"""The number of objects that a worker retains in addition to those of its job."""


class WorkerLost(ClientError):
    """A worker has exited, or its node is unreachable."""


class Session:
    """Sends calls to one worker, one at a time. `uploads` has the digests that its job already contains."""

    def __init__(self, jobs: Jobs, job: Job, node: str, uploads: set[str]) -> None:
        self._jobs, self._cluster = jobs, jobs.operations.cluster
        self._node, self._uploads = node, uploads
        self._received: dict[str, None] = {}
        self._written = self._read_bytes = self._error_bytes = 0
        self._buffer = bytearray()
        self._errors = b""
        script = f'cd "$FOFOCA_WORK_DIR" && {worker.CONNECT}=1 exec "$@"'
        body: ExecBody = {"argv": ["sh", "-c", script, "sh", *jobs.command()], "idle_s": IDLE_S}
        opened = jobs.run(self._cluster.call(API.exec_job(job.id, body)))
        self._id = opened.json()["session"]

    def call(self, needs: list[bytes], sections: list[bytes], keep_going: bool, uploads: list[str]) -> list[Outcome]:
        """Run a call or a batch, after sending the archives that the worker lacks. Raises ClientError."""
        added = [each for each in uploads if each not in self._uploads and each not in self._received]
        unused = [each for each in self._received if each not in uploads]
        dropped = unused[: max(0, len(self._received) + len(added) - RECEIVED_MAX)]
        retained = (*unused[len(dropped) :], *(each for each in uploads if each not in self._uploads))
        self._received = dict.fromkeys(retained)
        request = worker.frames([pickle.dumps((needs, sections, keep_going, added, dropped))])
        archives = (worker.frames(files.fetch(self._cluster.agents(), each)) for each in added)
        self._write(chain(request, chain.from_iterable(archives)))
        data, names = pickle.loads(b"".join(worker.receive(self._read)))  # noqa: S301 (from the user's own job)
        with ExitStack() as opened:
            large = {name: opened.enter_context(spool(worker.receive(self._read))) for name in names}
            return decode_results(data, large)[0]

    @property
    def has_responded(self) -> bool:
        return self._read_bytes > 0

    def keep_alive(self) -> None:
        """Reset the session's timeout. Raises ClientError if the worker has exited."""
        self._poll(0.0)

    def close(self) -> None:
        """End the session, which makes the worker exit."""
        self._send(lambda agents: agents.remove_session(self._id))

    def _write(self, pieces: Iterable[bytes]) -> None:
        for chunk in _rechunked(pieces):
            self._write_chunk(chunk)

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
        query = {"stdout": self._read_bytes, "stderr": self._error_bytes, "wait_s": wait_s}
        response = self._send(
            lambda agents: agents.get_session_output(self._id, read_timeout_s=wait_s + MARGIN_S, **query)
        )
        count = int(response.headers["x-stdout-bytes"])
        self._buffer += response.body[:count]
        self._errors = (self._errors + response.body[count:])[-1000:]
        self._read_bytes += count
        self._error_bytes += len(response.body) - count
        if "x-exit-code" in response.headers and not count:
            raise WorkerLost(f"The worker has exited. {self._errors.decode(errors='replace')}".strip())

    def _send(self, request: Callable[[Agents], ApiResponse]) -> ApiResponse:
        """Send a request, which offsets make safe to repeat. Give up as soon as the worker's node has failed."""
        deadline = None
        while True:
            try:
                return request(self._cluster.agents())
            except (AgentUnreachable, Unavailable) as error:
                deadline = deadline or time.monotonic() + RETRY_S
                # This request also switches to another node if the preferred one has failed.
                states = {node.name: node.state for node in self._jobs.client.nodes()}
                if states.get(self._node) not in ("alive", "suspect") or time.monotonic() > deadline:
                    raise WorkerLost(f"The worker's node {self._node} is unreachable. {error}") from error
            time.sleep(RETRY_PAUSE_S)


def _rechunked(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the same content in as few requests as a session accepts."""
    buffer = bytearray()
    for piece in pieces:
        buffer += piece
        while len(buffer) >= worker.CHUNK_BYTES:
            yield bytes(buffer[: worker.CHUNK_BYTES])
            del buffer[: worker.CHUNK_BYTES]
    if buffer:
        yield bytes(buffer)
