"""Forward the redirected standard input of `fofoca run`. Every attempt of every task receives all of it.

The input is read only slightly ahead of the fastest task, so an endless pipe costs nothing. An attempt that cannot get
the whole input never sees its end, and the job is cancelled.
"""

import os
import stat
import sys
import threading
import time
from contextlib import suppress
from functools import partial

from fofoca.local_system import enlarge_pipe, read_some
from fofoca.transport.agents import Agents
from fofoca_cli.support.exec_session import CHUNK_BYTES, UNREACHABLE_STATUSES, ExecSession, retry_while_unreachable
from fofoca_cli.support.task_pages import fetch_all_ranks
from node.base.errors import AgentUnreachable, ApiProblem, ClientError
from scheduler.model.formatting import format_size

KEPT_BYTES_MAX = 64 << 20
"""How much of a pipe stays in memory, for retries and slower tasks."""
BLOCK_BYTES = 256 << 10
"""The input that one byte of a session's output acknowledges, as in write_input.py. A session's pipe holds a block and
a chunk.
"""
POLL_S = 0.01
POLL_S_MAX = 0.5
IDLE_S = 3600
"""How long a session outlasts a suspended or disconnected client."""
LOST_ATTEMPT_S = 15.0
"""The time after a failed transfer in which its attempt may turn out to have finished or to be lost."""

Attempt = tuple[int, int]
"""A task's index and the number of its attempt."""


class RepeatableInput:
    """A file or a pipe that several threads read from its start."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        enlarge_pipe(descriptor, CHUNK_BYTES)
        is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
        self._file_start = os.lseek(descriptor, 0, os.SEEK_CUR) if is_file else None
        self._chunks: dict[int, bytes] = {}
        self._end = 0
        self._reading = threading.Lock()

    def chunk_at(self, offset: int) -> bytes:
        """Return the chunk that follows an earlier one, or b"" at the end. This call blocks. Raises OSError."""
        # The position stays, so a loop that reads the same file is not disturbed.
        if sys.platform != "win32" and self._file_start is not None:
            return os.pread(self._descriptor, CHUNK_BYTES, self._file_start + offset)
        if offset == self._end:
            with self._reading:
                if offset == self._end and offset not in self._chunks:
                    self._read_chunk()
        try:
            return self._chunks[offset]
        except KeyError:
            raise OSError(
                f"a task needs it again, but only the last {format_size(KEPT_BYTES_MAX)} of a pipe are stored. "
                "Redirect it from a file instead"
            ) from None

    def _read_chunk(self) -> None:
        chunk = self._chunks[self._end] = read_some(self._descriptor, CHUNK_BYTES)
        self._end += len(chunk)
        while self._end - (oldest := next(iter(self._chunks))) > KEPT_BYTES_MAX:
            del self._chunks[oldest]


class InputForwarder:
    """Sends a descriptor's data to a job with `stdin_open`, in the background. The caller must call `close`."""

    def __init__(self, agents: Agents, job_id: int, descriptor: int) -> None:
        self._agents = agents
        self._job_id = job_id
        self._input = RepeatableInput(descriptor)
        self._served: set[Attempt] = set()
        self._sessions: list[ExecSession] = []
        self._errors: dict[Attempt, tuple[float, str]] = {}
        self._closed = threading.Event()
        self.failure = ""
        """The reason why this object has cancelled the job, or ""."""
        threading.Thread(target=self._watch_tasks, daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        for session in self._sessions:
            session.close()

    def _watch_tasks(self) -> None:
        with suppress(OSError):  # `_chunk_at` has cancelled the job.
            self._chunk_at(0)  # A silent pipe causes no requests.
        pause_s = POLL_S
        while not self.failure and not self._closed.wait(pause_s):
            pause_s = min(POLL_S_MAX, pause_s * 1.3)
            with suppress(AgentUnreachable, ApiProblem):  # The main thread reports a lasting error.
                tasks = fetch_all_ranks(self._agents, self._job_id)["tasks"]
                for attempt in ((task["index"], task["attempt"]) for task in tasks if task["state"] == "running"):
                    self._serve(attempt)

    def _serve(self, attempt: Attempt) -> None:
        if attempt not in self._served:
            self._served.add(attempt)
            threading.Thread(target=self._send_to, args=(attempt,), daemon=True).start()
        elif attempt in self._errors:
            failed_at, reason = self._errors[attempt]
            if time.monotonic() - failed_at > LOST_ATTEMPT_S:
                self._cancel_job(reason)

    def _send_to(self, attempt: Attempt) -> None:
        index, number = attempt
        session = None
        try:
            session = ExecSession(self._agents, self._job_id, {"task": index, "input_of": number, "idle_s": IDLE_S})
            self._sessions.append(session)
            self._transfer(session)
        except ClientError as error:
            is_temporary = not isinstance(error, ApiProblem) or error.status in UNREACHABLE_STATUSES
            if session is None and is_temporary:
                self._served.remove(attempt)
            else:
                self._errors[attempt] = time.monotonic(), str(error)

    def _transfer(self, session: ExecSession) -> None:
        """Send the whole input. Raises ClientError."""
        progress = threading.Condition()
        sent_bytes = acknowledged_bytes = 0

        def next_chunk(_size: int) -> bytes:
            nonlocal sent_bytes
            with progress:
                progress.wait_for(lambda: session.is_closed or sent_bytes - acknowledged_bytes <= BLOCK_BYTES)
            if session.is_closed:
                raise BrokenPipeError
            chunk = self._chunk_at(sent_bytes)
            sent_bytes += len(chunk)
            return chunk

        session.feed(next_chunk)
        errors = b""
        for out, err, exit_code in session.output():
            errors += err
            with progress:
                acknowledged_bytes += len(out) * BLOCK_BYTES
                progress.notify()
            if exit_code:
                raise ClientError(errors.decode(errors="replace").strip() or "its transfer was killed")

    def _chunk_at(self, offset: int) -> bytes:
        try:
            return self._input.chunk_at(offset)
        except OSError as error:
            self._cancel_job(error.strerror or str(error))
            raise

    def _cancel_job(self, reason: str) -> None:
        self.failure = reason
        with suppress(ClientError):
            retry_while_unreachable(partial(self._agents.cancel_job, self._job_id), IDLE_S)
