"""Print task output completely and in order, and report any gaps.

A slow reader applies backpressure: the client keeps notifying the nodes, which make the tasks' commands wait. If this
command submitted the job (`Stream.held`), the commands wait indefinitely. Otherwise they wait only while the reader
makes progress.
"""

import json
import sys
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from math import inf

from fofoca.documents import LogGapDocument
from fofoca.local_system import write_some
from fofoca.ranks import task_label
from fofoca.transport.agents import Agents, ApiResponse
from fofoca_cli.support.waiting import RETRY_S, UNAVAILABLE, is_retryable
from node.base.errors import AgentUnreachable, ApiProblem
from node.base.log_streams import LINE_BYTES_MAX, split_offset

CHUNK_BYTES = 1 << 20
SHORT_BYTES = 64 << 10
WRITE_BYTES = 4096
"""Small writes reveal the progress of a slow reader."""
FOLLOW_WAIT_S = 10.0
POLL_INTERVAL_S = 0.2
KEEPALIVE_INTERVAL_S = 4.0
"""The interval between notifications about a slow reader. It is well below the time for which a command waits."""
RESUME_TIMEOUT_S = 20.0
"""How long to retry, on the same agent or another, when an agent stops in the middle of the output."""


def follow_all(streams: Sequence[Stream], duration_s: float = inf) -> None:
    """Print the streams until all have ended, or for `duration_s`. After an error, call it again to resume."""
    until_s = time.monotonic() + duration_s
    active = [stream for stream in streams if not stream.ended]
    while active and time.monotonic() < until_s:
        for stream in active:
            stream.together = active
        # Long-poll a single stream. Poll multiple streams in turn.
        wait_s = min(FOLLOW_WAIT_S, duration_s) if len(active) == 1 else None
        progressed = [stream.copy(wait_s) for stream in active]
        for stream in active:
            if stream.ended:
                stream.finish()
        active = [stream for stream in active if not stream.ended]
        if not any(progressed) and wait_s is None:
            time.sleep(POLL_INTERVAL_S)


def follow_with_retries(streams: Sequence[Stream]) -> None:
    """Like `follow_all`, but retry across agent restarts. Output that remains unavailable is reported on stderr."""
    while any(not stream.ended for stream in streams):
        try:
            follow_all(streams)
        except (AgentUnreachable, ApiProblem) as error:
            if is_retryable(error, last_response_time(streams)):
                time.sleep(RETRY_S)
                continue
            for stream in streams:
                if not stream.ended:
                    stream.give_up(error)


def copy_if_short(stdout: Stream, stderr: Stream) -> bool:
    """Print all of a task's output with one request. Return False if it needs more requests, or a notice."""
    try:
        response = stdout.agents.get_logs(stdout.job_id, task=stdout.task, limit=SHORT_BYTES, alone=1)
    except AgentUnreachable, ApiProblem:
        return False  # The request for a single stream retries, or reports the error.
    headers, body = response.headers, response.body
    is_whole = int(headers["x-size"]) == len(body) < SHORT_BYTES and "x-gaps" not in headers
    if not is_whole or headers["x-attempt"] != headers["x-newest-attempt"]:
        return False
    boundary = split_offset("both", headers["x-next-offset"])["stdout"]
    for stream, data in ((stdout, body[:boundary]), (stderr, body[boundary:])):
        stream.offset, stream.ended, stream.last_response_at = len(data), True, time.monotonic()
        stream._print(data)
        stream.finish()
    return True


def last_response_time(streams: Iterable[Stream]) -> float | None:
    """Return the monotonic time of the latest response for any of the streams, or None if there was none."""
    return max((stream.last_response_at for stream in streams if stream.last_response_at is not None), default=None)


@dataclass
class Stream:
    """One output stream of a task, and the position up to which it has been printed."""

    agents: Agents
    job_id: int
    task: int
    name: str
    prefixed: bool
    descriptor: int = 1
    label: str = ""
    """The prefix of each line. The default is the task's index."""
    attempt: int | str = 0
    """The attempt to read. 0 selects the newest attempt that wrote any output."""
    alone: bool = False
    """If true, later attempts are not printed."""
    is_continued: bool = False
    """Whether all attempts of the task form one log. The first response reports that."""
    held: bool = False
    """If true, the task's command waits for the reader even while the reader makes no progress."""
    on_retry: Callable[[int, int], None] | None = None
    """Receives the task and the attempt before the output of a later attempt is printed."""
    offset: int = 0
    size: int | None = None
    newest: int = 0
    ended: bool = False
    incomplete: bool = False
    """True if some output is missing."""
    last_response_at: float | None = None
    together: Sequence[Stream] = ()
    """The streams that are being followed with this one. All get keepalives while a write waits for the reader."""
    others: Sequence[Stream] = field(default=(), repr=False, compare=False)
    """The other streams printed by the same command."""
    given_up: bool = False
    _partial_line: bytes = field(default=b"", repr=False)

    def copy(self, wait_s: float | None) -> bool:
        """Print the next chunk. Return False if no more output is available yet."""
        response = self._request(CHUNK_BYTES, wait_s)
        self.last_response_at = time.monotonic()
        if "x-continued" in response.headers:
            self.is_continued, self.alone = True, False
        attempt = int(response.headers.get("x-attempt", 0))
        if self.on_retry is not None and attempt > 1 and attempt != self.attempt:
            self.on_retry(self.task, attempt)
        self.attempt = attempt
        self.newest = int(response.headers.get("x-newest-attempt", self.attempt))
        self.offset = int(response.headers.get("x-next-offset", self.offset + len(response.body)))
        self.size = int(response.headers["x-size"]) if "x-size" in response.headers else None
        self.ended = response.headers.get("x-ended") == "1"
        for gap in json.loads(response.headers.get("x-gaps", "[]")):
            self.finish()
            self._report_gap(gap)
        self._print(response.body)
        return bool(response.body)

    def copy_existing(self) -> None:
        """Print the output that exists now, and ignore output that is written meanwhile."""
        more = self.copy_next()
        size = None if self.is_continued else self.size
        while more and not self.ended and (size is None or self.offset < size):
            more = self.copy_next()
        self.finish()

    def copy_next(self) -> bool:
        """Print the next chunk of existing output, retrying if the agent has stopped."""
        while True:
            try:
                return self.copy(wait_s=None)
            except (AgentUnreachable, ApiProblem) as error:
                if not self._should_retry(error):
                    self.give_up(error)
                    return False
            time.sleep(RETRY_S)

    def _should_retry(self, error: AgentUnreachable | ApiProblem) -> bool:
        """Return whether to retry because the node responded recently.

        Once any stream has given up, no other stream is retried.
        """
        agent_unreachable = isinstance(error, AgentUnreachable)
        last_response_at = last_response_time(
            stream for stream in (self, *self.others) if agent_unreachable or stream.job_id == self.job_id
        )
        if last_response_at is None or any(stream.given_up for stream in self.others):
            return False
        return is_retryable(error, last_response_at) and time.monotonic() - last_response_at < RESUME_TIMEOUT_S

    def give_up(self, error: AgentUnreachable | ApiProblem) -> None:
        """Report that the remaining output is unavailable.

        Raises `error` if the request was rejected or if no stream has received a response.
        """
        refused = isinstance(error, ApiProblem) and error.status != UNAVAILABLE
        if refused or last_response_time((self, *self.others)) is None:
            raise error
        output = self.name + (f" of task {task_label(self.task)}" if self.prefixed else "")
        print(f"fofoca: The rest of {output} is unavailable: {error}", file=sys.stderr, flush=True)
        self.incomplete = self.ended = self.given_up = True

    def finish(self) -> None:
        """Print the last line if it has no terminating newline."""
        if self._partial_line:
            self.write(self._label() + self._partial_line + b"\n")
            self._partial_line = b""

    def hold(self) -> None:
        """Notify the node that this reader is still active, so that the task's command keeps waiting."""
        try:
            self._request(limit=1, wait_s=None)
        except AgentUnreachable, ApiProblem:
            return  # the next read reports the error

    def _request(self, limit: int, wait_s: float | None) -> ApiResponse:
        return self.agents.get_logs(
            self.job_id,
            task=self.task,
            stream=self.name,
            offset=self.offset,
            limit=limit,
            wait_s=wait_s,
            attempt=self.attempt or None,
            alone=1 if self.alone else None,
            whole=1,
            **self._extra_query(),
        )

    def _extra_query(self) -> dict[str, float]:
        """Return additional query parameters for the log request."""
        return {}

    def _report_gap(self, gap: LogGapDocument) -> None:
        """Report a gap in the output on stderr.

        The last output on a failed node may be missing. That does not mark the stream as incomplete if a later attempt
        followed.
        """
        output = gap["stream"] + (f" of task {task_label(self.task)}" if self.prefixed else "")
        if self.newest > 1:
            output += f" of attempt {gap['attempt']}"
        if gap["end"] is None:
            rest = f" after byte {gap['start']:,}" if gap["start"] else ""
            text = f"Cannot read the {output}{rest}: {gap['why']}"
        else:
            count = gap["end"] - gap["start"]
            text = f"{count:,} bytes of {output} between byte {gap['start']:,} and byte {gap['end']:,} are missing: "
            text += gap["why"]
        print(f"fofoca: {text}", file=sys.stderr, flush=True)
        if gap["end"] is not None or self.alone or gap["attempt"] == self.newest:
            self.incomplete = True

    def _print(self, data: bytes) -> None:
        if self.prefixed:
            data = b"".join(self._label() + line for line in self._lines(data))
        self.write(data)

    def _label(self) -> bytes:
        return f"[{self.label or task_label(self.task)}] ".encode()

    def _lines(self, data: bytes) -> list[bytes]:
        lines = (self._partial_line + data).splitlines(keepends=True)
        self._partial_line = b""
        if lines and not lines[-1].endswith((b"\n", b"\r")):
            if len(lines[-1]) < LINE_BYTES_MAX:
                self._partial_line = lines.pop()
            else:
                lines[-1] += b"\n"
        return lines

    def write(self, data: bytes) -> None:
        if data:
            write_with_keepalive(self.descriptor, data, self._hold_all, always=self.held)

    def _hold_all(self) -> None:
        for stream in self.together or (self,):
            if not stream.ended:
                stream.hold()


def write_with_keepalive(descriptor: int, data: bytes, keepalive: Callable[[], None], *, always: bool) -> None:
    """Write all of `data`, however slow the reader is, and call `keepalive` every few seconds.

    If `always` is true, `keepalive` is called even while the reader makes no progress.
    """
    remaining = memoryview(data)
    is_done = threading.Event()

    def keep_alive() -> None:
        earlier_bytes = len(data)
        while not is_done.wait(KEEPALIVE_INTERVAL_S):
            if always or len(remaining) < earlier_bytes:
                earlier_bytes = len(remaining)
                keepalive()

    threading.Thread(target=keep_alive, daemon=True).start()
    try:
        while remaining:
            written = write_some(descriptor, remaining[:WRITE_BYTES])
            remaining = remaining[written:]
    finally:
        is_done.set()
