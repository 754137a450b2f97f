"""The client's side of a session inside a task: one thread sends input, another one receives output.

A session survives restarts of the agents in between: pieces are numbered by offset, so lost ones are requested again.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from node.base.client.api_client import Agents, ApiResponse
from node.base.errors import AgentUnreachable, ApiProblem, ClientError

CHUNK_BYTES = 512 * 1024
WAIT_S = 20.0
RETRY_S, RETRY_S_MAX = 0.2, 2.0
RETRY_TIMEOUT_S = 30
UNREACHABLE_STATUSES = (502, 503)
"""Statuses that mean that an agent, or the one behind it, does not answer now."""


class ExecSession:
    """A session, open from the start; `close` it on every way out."""

    def __init__(self, agents: Agents, job: int, request: dict[str, Any]) -> None:
        """`order`: the body of POST /v1/jobs/ID/exec; as long as the session waits for us we wait for its agents."""
        self._agents = agents
        self._retry_timeout_s: float = request.get("idle_s", RETRY_TIMEOUT_S)
        response = agents.post(f"/v1/jobs/{job}/exec", request).json()
        self._path = f"/v1/sessions/{response['session']}"
        self._input_error: Exception | None = None
        self._closed = False

    def feed(self, read: Callable[[int], bytes]) -> threading.Thread:
        """Send what `read` returns until it returns nothing, in the background."""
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
            if error.status != 404:  # the command has ended meanwhile: its exit says enough
                self._input_error = error
        except (OSError, ClientError) as error:
            self._input_error = error

    def end_input(self, offset: int = 0) -> None:
        self._send(b"", offset=offset, ended=1)

    def _send(self, chunk: bytes, **query: int) -> None:
        self._with_retries(lambda: self._agents.post_bytes(f"{self._path}/input", chunk, **query))

    def output(self) -> Iterator[tuple[bytes, bytes, int | None]]:
        """Yield (stdout, stderr, exit code) piece by piece; only the last one has an exit code."""
        stdout = stderr = 0
        while True:
            response = self._fetch_output(stdout, stderr)
            size = int(response.headers["x-stdout-bytes"])
            out, err = response.body[:size], response.body[size:]
            stdout, stderr = stdout + len(out), stderr + len(err)
            code = response.headers.get("x-exit-code")
            if code is not None:
                self.close()
            yield out, err, int(code) if code is not None else None
            if code is not None:
                return
            if self._input_error is not None:
                raise self._input_error

    def _fetch_output(self, stdout: int, stderr: int) -> ApiResponse:
        path = f"{self._path}/output"
        return self._with_retries(lambda: self._agents.get(path, stdout=stdout, stderr=stderr, wait_s=WAIT_S))

    def _with_retries(self, send_request: Callable[[], ApiResponse]) -> ApiResponse:
        deadline_s, pause_s = time.monotonic() + WAIT_S + self._retry_timeout_s, RETRY_S
        while True:
            try:
                return send_request()
            except (AgentUnreachable, ApiProblem) as error:
                unreachable = isinstance(error, AgentUnreachable) or error.status in UNREACHABLE_STATUSES
                if not unreachable or time.monotonic() > deadline_s:
                    raise
            time.sleep(pause_s)
            pause_s = min(RETRY_S_MAX, pause_s * 1.5)

    def control(self, **changes: Any) -> None:
        """Resize the terminal or send a signal. It is no error if the command has ended."""
        with contextlib.suppress(ClientError):
            self._with_retries(lambda: self._agents.post(self._path, changes))

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            with contextlib.suppress(ClientError):
                self._agents.delete(self._path)
