"""The client side of an exec session in a task. One thread sends input while another receives output.

A session survives restarts of the agents that relay it. Chunks are addressed by byte offset, so lost chunks can be
transferred again.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import Unpack

from fofoca.documents import ControlBody, ExecBody
from fofoca.routes import API
from fofoca.transport.agents import Agents, ApiResponse
from node.base.errors import AgentUnreachable, ApiProblem, ClientError

CHUNK_BYTES = 512 * 1024
WAIT_S = 20.0
RETRY_S = 0.2
RETRY_S_MAX = 2.0
RETRY_TIMEOUT_S = 30
UNREACHABLE_STATUSES = (502, 503, 504)
"""HTTP statuses that mean that the agent, or the agent it forwards to, is temporarily unreachable."""


def retry_while_unreachable[Result](send_request: Callable[[], Result], timeout_s: float) -> Result:
    """Repeat a request for up to `timeout_s` while the agent, or the agent that it forwards to, is unreachable."""
    deadline_s = time.monotonic() + timeout_s
    pause_s = RETRY_S
    while True:
        try:
            return send_request()
        except (AgentUnreachable, ApiProblem) as error:
            unreachable = isinstance(error, AgentUnreachable) or error.status in UNREACHABLE_STATUSES
            if not unreachable or time.monotonic() > deadline_s:
                raise
        time.sleep(pause_s)
        pause_s = min(RETRY_S_MAX, pause_s * 1.5)


class ExecSession:
    """An exec session, opened by the constructor. The caller must call `close` on every exit path."""

    def __init__(self, agents: Agents, job: int, request: ExecBody) -> None:
        """Open a session. `request` is the body of POST /v1/jobs/ID/exec.

        Unreachable agents are retried for as long as the session's idle timeout keeps it alive.
        """
        self._agents = agents
        self._retry_timeout_s: float = request.get("idle_s", RETRY_TIMEOUT_S)
        response = agents.exec_job(job, request).json()
        self.id: str = response["session"]
        self._input_error: Exception | None = None
        self.is_closed = False
        self.wait_s = WAIT_S
        """How long `output` waits before it yields an empty chunk."""

    def feed(self, read: Callable[[int], bytes]) -> threading.Thread:
        """Start a background thread that sends the data returned by `read` until end of file."""
        thread = threading.Thread(target=self._feed, args=(read,), daemon=True)
        thread.start()
        return thread

    def _feed(self, read: Callable[[int], bytes]) -> None:
        offset = 0
        try:
            while chunk := read(CHUNK_BYTES):
                self._send(chunk, offset=offset)
                offset += len(chunk)
            self.end_input(offset)
        except ApiProblem as error:
            if error.status != 404:  # 404: the command has exited, and its exit code is reported
                self._input_error = error
        except (OSError, ClientError) as error:
            self._input_error = error

    def end_input(self, offset: int = 0) -> None:
        self._send(b"", offset=offset, ended=1)

    def _send(self, chunk: bytes, **query: int) -> None:
        self._with_retries(lambda: self._agents.post_bytes(API.write_session_input(self.id, **query), chunk))

    def output(self) -> Iterator[tuple[bytes, bytes, int | None]]:
        """Yield (stdout, stderr, exit code) for each chunk of output.

        The exit code is None except in the last chunk.
        """
        stdout_offset = stderr_offset = 0
        while True:
            response = self._fetch_output(stdout_offset, stderr_offset)
            size = int(response.headers["x-stdout-bytes"])
            out = response.body[:size]
            err = response.body[size:]
            stdout_offset += len(out)
            stderr_offset += len(err)
            code = response.headers.get("x-exit-code")
            if code is not None:
                self.close()
                yield out, err, int(code)
                return
            yield out, err, None
            if self._input_error is not None:
                raise self._input_error

    def _fetch_output(self, stdout: int, stderr: int) -> ApiResponse:
        return self._with_retries(
            lambda: self._agents.get_session_output(self.id, stdout=stdout, stderr=stderr, wait_s=self.wait_s)
        )

    def _with_retries(self, send_request: Callable[[], ApiResponse]) -> ApiResponse:
        return retry_while_unreachable(send_request, WAIT_S + self._retry_timeout_s)

    def control(self, **changes: Unpack[ControlBody]) -> bool:
        """Resize the terminal or send a signal. Return False if the session has ended or is unreachable."""
        try:
            self._with_retries(lambda: self._agents.post_session(self.id, changes))
        except ClientError:
            return False
        return True

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            with contextlib.suppress(ClientError):
                self._agents.remove_session(self.id)
