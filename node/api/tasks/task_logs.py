"""Serve a task's output in order across its attempts. The job's home node reads it from the executing nodes
(`log_transfer.py`).

With `wait_s`, a request waits for new output, so clients follow a task by long polling. An offset is relative to one
attempt. A client that specifies an attempt gets the rest of that attempt, followed by the next attempt from its start.
The response reports any output that was lost.
"""

from contextlib import suppress
from math import inf
from typing import NamedTuple, cast

import msgspec
import trio
from starlette.responses import Response

from fofoca.ranks import task_label
from node.api.framework.forward import FORWARD_TIMEOUT_S, at_home, chosen_task
from node.api.framework.parameters import TASK, WAIT, YES, Parameter, whole_number
from node.api.framework.request import RequestContext
from node.api.framework.routes import BYTES, ResponseType, route
from node.api.framework.services import Services
from node.api.schema.syntax import TASK_INDEX_MAX
from node.api.tasks.log_transfer import METHOD, PIECE_BYTES_MAX, POLL_S, REFUSED, LogGap, LogPiece, ReadLog
from node.base.errors import NotFound, PeerRefused, PeerUnreachable
from node.base.log_streams import OFFSET_MAX, STREAMS, Streams, join_offsets, split_offset
from scheduler.model.spec.queueing import UNIX_MAX_S
from scheduler.model.task import ATTEMPT_HISTORY_MAX, CONTINUED_ATTEMPTS_MAX, AllocationId, Result
from scheduler.queries.views import TaskView

PIECE_BYTES_DEFAULT = 1 << 20
LINES_MAX = 1_000_000
PREVIOUS = "previous"
EVICTED = (
    "the node retains only recent output and has deleted the output of this attempt to free disk space, "
    "or its disk was too full to store it"
)


@route(
    "GET /v1/jobs/{id}/logs",
    TASK,
    Parameter("stream", ("both", "stdout", "stderr"), "the output stream to read"),
    Parameter("offset", "integer", "the offset to read from", OFFSET_MAX),
    Parameter(
        name="limit",
        values="integer",
        meaning="maximum number of bytes",
        high=PIECE_BYTES_MAX,
        low=1,
        default=PIECE_BYTES_DEFAULT,
    ),
    Parameter("attempt", "string", "an attempt number, or `previous`"),
    Parameter("alone", YES, "do not continue with later attempts"),
    Parameter("whole", YES, "make the task's command block for this reader"),
    Parameter("since", "timestamp", "only output written at or after this time", UNIX_MAX_S),
    Parameter("tail", "integer", "start with the last N lines of each stream", LINES_MAX),
    Parameter("timestamps", YES, "return complete lines, each prefixed with its timestamp"),
    WAIT,
    at=at_home,
    responses=(ResponseType(BYTES),),
    headers=("X-Next-Offset", "X-Ended", "X-Attempt", "X-Newest-Attempt", "X-Size", "X-Gaps", "X-Continued"),
)
async def show(context: RequestContext) -> Response:
    """Return a task's output. Headers give the next offset, whether more output will follow, and any gaps."""
    index = chosen_task(context)
    attempt_text = context.text("attempt") or "0"
    find_task(context.services, context.job.id, index)
    if attempt_text == PREVIOUS:
        attempt = 0
    else:
        attempt = whole_number("attempt", attempt_text, 0, TASK_INDEX_MAX)
    single_attempt = context.flag("alone") or attempt_text == PREVIOUS
    lines = context.integer("tail") if "tail" in context.request.query_params else None
    is_continued = bool(context.job.spec.life.retry_exit_code) and attempt_text == "0"
    is_continued &= single_attempt or lines is None
    if is_continued:  # Each attempt continues the work of the one before it.
        attempt, single_attempt, lines = 1, False, None
    log_request = ReadLog(
        allocation=AllocationId(context.job.id, index, attempt),
        stream=cast(Streams, context.text("stream")),
        offset=str(context.integer("offset")),
        limit=context.integer("limit"),
        wait_s=context.wait_s(),
        whole=context.flag("whole"),
        since_ms=round(1000 * (context.seconds("since") or 0.0)),
        lines=lines,
        stamped=context.flag("timestamps"),
    )
    log = _TaskLog(context.services, log_request, single_attempt)
    if single_attempt:
        log.choose(attempt_text)
    with context.services.long_polls.by(context.principal.name):
        piece = await log.read()
    headers = _headers(piece, log.task.attempt) | ({"x-continued": "1"} if is_continued else {})
    return Response(piece.data, media_type=BYTES, headers=headers)


def _headers(piece: LogPiece, newest: int) -> dict[str, str]:
    headers = {
        "x-next-offset": piece.next_offset,
        "x-ended": "1" if piece.ended else "0",
        "x-attempt": str(piece.attempt),
        "x-newest-attempt": str(newest),
        "x-size": str(piece.size),
    }
    if piece.gaps:
        headers["x-gaps"] = msgspec.json.encode([msgspec.structs.asdict(gap) for gap in piece.gaps]).decode()
    return headers


def find_task(services: Services, job_id: int, index: int) -> TaskView:
    """Return the task with this index of one of this home's jobs. Raises NotFound."""
    if not services.jobs.machine.has_task(job_id, index):
        raise NotFound(f"Job {job_id} has no task {task_label(index)}.")
    return services.jobs.machine.job(job_id, count=1, tasks=((index, index),)).tasks[0]


class _Attempt(NamedTuple):
    """An attempt whose output can be read. If `finished` is true, it will write no more output."""

    number: int
    node: str
    result: Result | None
    finished: bool


def _attempts(task: TaskView) -> list[_Attempt]:
    """Return the attempts of a task that the home node still stores, oldest first."""
    attempts = [
        _Attempt(old.attempt, old.node, Result(written=old.written, ended_unix_s=old.ended_unix_s), finished=True)
        for old in task.continued
    ]
    attempts += [
        _Attempt(old.attempt, old.node, old.result, finished=True) for old in task.previous if not old.unconfirmed
    ]
    if task.node:
        attempts.append(_Attempt(task.attempt, task.node, task.result, task.state.final))
    return attempts


class _TaskLog:
    """Serves one request for a task's output, moving from one attempt to the next as needed."""

    def __init__(self, services: Services, log_request: ReadLog, single_attempt: bool) -> None:
        """If `single_attempt` is true, only the requested attempt is read."""
        self._services = services
        self._request = log_request
        self._single_attempt = single_attempt
        self._attempt = log_request.allocation.attempt
        self._offset = log_request.offset
        self._first_attempt = 0
        self._gaps: list[LogGap] = []

    @property
    def task(self) -> TaskView:
        return find_task(self._services, self._request.allocation.job, self._request.allocation.index)

    @property
    def _is_continued(self) -> bool:
        return bool(self._services.jobs.machine.job(self._request.allocation.job, count=0).spec.life.retry_exit_code)

    def choose(self, attempt_text: str) -> None:
        """Select the attempt that the caller specified. Raises NotFound if it is not stored."""
        task = self.task
        title = f"Task {task_label(task.index)} of job {self._request.allocation.job}"
        stored_numbers = [attempt.number for attempt in _attempts(task)]
        if attempt_text == PREVIOUS:
            if not task.previous:
                raise NotFound(f"{title} has no previous attempt.")
            previous = task.previous[-1]
            if previous.unconfirmed:
                raise NotFound(f"{title} has no output from its previous attempt: {previous.reason}.")
            self._attempt = previous.attempt
        elif self._attempt and self._attempt not in stored_numbers:
            if stored_numbers:
                available = f"Available attempts: {', '.join(map(str, stored_numbers))}."
            else:
                available = "The task has not started yet."
            raise NotFound(f"{title} has no attempt {self._attempt}. {available}")

    async def read(self) -> LogPiece:
        """Return the next piece of output. Waiting for new output includes waiting for the next attempt."""
        deadline = trio.current_time() + self._request.wait_s
        while True:
            attempt = await self._next_attempt()
            if attempt is None:
                piece = LogPiece(b"", self._offset, self.task.state.final)
            else:
                piece = await self._read_attempt(attempt, max(0.0, deadline - trio.current_time()))
                self._offset = piece.next_offset
                if piece.ended and not piece.data and not self._single_attempt and self._advance_attempt() is not None:
                    continue
            task = self.task
            is_newest = attempt is None or attempt.number == task.attempt
            ended = piece.ended and (self._single_attempt or (task.state.final and is_newest))
            if piece.data or ended or trio.current_time() >= deadline:
                number = self._attempt or (task.attempt if ended else 0)
                return LogPiece(
                    data=piece.data,
                    next_offset=self._offset,
                    ended=ended,
                    attempt=number,
                    gaps=tuple(self._gaps),
                    size=piece.size,
                )
            await trio.sleep(POLL_S)

    async def _next_attempt(self) -> _Attempt | None:
        """Select the attempt and offset to read. Return None if there is no attempt yet."""
        attempts = _attempts(self.task)
        if not self._attempt and self._request.since_ms:
            self._attempt = self._first_since(attempts)
        if not self._attempt:
            self._attempt = await self._newest_that_wrote(attempts)
        attempt = next((attempt for attempt in attempts if attempt.number >= self._attempt), None)
        if attempt is not None and attempt.number != self._attempt:
            count = len(self.task.previous) + len(self.task.continued)
            count_max = ATTEMPT_HISTORY_MAX + CONTINUED_ATTEMPTS_MAX * self._is_continued
            if count == count_max and attempt is attempts[0]:
                self._record_gap(None, f"the home node stores only the last {count_max} attempts of a task")
            self._attempt = attempt.number
            self._offset = "0"
        return attempt

    def _advance_attempt(self) -> _Attempt | None:
        """Advance to the next attempt and return it, or return None if there is none."""
        for attempt in _attempts(self.task):
            if attempt.number > self._attempt:
                self._attempt = attempt.number
                self._offset = "0"
                return attempt
        return None

    def _first_since(self, attempts: list[_Attempt]) -> int:
        """Return the number of the first attempt that may have written output since the requested time, or 0."""
        for attempt in attempts:
            ended_unix_s = attempt.result.ended_unix_s if attempt.result is not None else inf
            if ended_unix_s * 1000 >= self._request.since_ms:
                return attempt.number
        return 0

    async def _newest_that_wrote(self, attempts: list[_Attempt]) -> int:
        """Return the number of the newest attempt that wrote any output, or else of the newest attempt."""
        if len(attempts) > 1 and self._offset == "0":
            for attempt in reversed(attempts):
                if attempt.result is not None and attempt.result.written is not None:
                    if any(attempt.result.written):
                        return attempt.number
                    continue
                with suppress(PeerUnreachable):
                    probe = ReadLog(self._id(attempt), stream="both", offset="0", limit=1, wait_s=0.0)
                    piece = await self._fetch(self._with_current_node_name(attempt), probe)
                    if piece.data:
                        return attempt.number
        return attempts[-1].number if attempts else 0

    async def _read_attempt(self, attempt: _Attempt, wait_s: float) -> LogPiece:
        """Return the next piece of an attempt's output. Output that its node no longer has is recorded as a gap."""
        log_request = self._request
        # The tail option applies only to the first attempt that is read.
        if not self._first_attempt:
            self._first_attempt = attempt.number
        lines = log_request.lines if attempt.number == self._first_attempt else None
        request = msgspec.structs.replace(
            log_request, allocation=self._id(attempt), offset=self._offset, wait_s=wait_s, lines=lines
        )
        attempt = self._with_current_node_name(attempt)
        try:
            piece = await self._fetch(attempt, request)
        except PeerUnreachable, PeerRefused:  # refused: a different node now has that address
            if not attempt.finished or self._services.hosts.status(attempt.node).responds:
                raise
            reason = f"node {attempt.node}, which stores the output, is unreachable or has left the cluster"
            subject = f"node {attempt.node}, which stores the output,"
            reason = self._services.hosts.records.power.describe_absence(attempt.node, subject) or reason
            self._record_gap(attempt.result, reason)
            return LogPiece(b"", self._offset, ended=True)
        self._gaps += [msgspec.structs.replace(gap, attempt=attempt.number) for gap in piece.gaps]
        if piece.ended and attempt.result is not None and attempt.result.written is not None:
            self._offset = piece.next_offset
            self._record_gap(attempt.result, REFUSED if piece.size else EVICTED)
            piece = msgspec.structs.replace(piece, next_offset=self._offset)
        return piece

    def _record_gap(self, result: Result | None, reason: str) -> None:
        """Record the attempt's output after the current offsets as a gap, and advance past it."""
        offsets = split_offset(self._request.stream, self._offset)
        for stream, start in offsets.items():
            if result is not None and result.written is not None:
                end = result.written[STREAMS.index(stream)]
            else:
                end = None
            if end is None or end > start:
                self._gaps.append(LogGap(stream, start, end, reason, self._attempt))
                offsets[stream] = start if end is None else end
        self._offset = join_offsets(offsets)

    def _with_current_node_name(self, attempt: _Attempt) -> _Attempt:
        """Return the attempt with its node's current name, because a renamed host still has the output."""
        if self._services.hosts.status(attempt.node).responds:
            return attempt
        return attempt._replace(node=self._services.hosts.current_name(attempt.node))

    def _id(self, attempt: _Attempt) -> AllocationId:
        return msgspec.structs.replace(self._request.allocation, attempt=attempt.number)

    async def _fetch(self, attempt: _Attempt, request: ReadLog) -> LogPiece:
        if self._services.hosts.status(attempt.node).is_taken_over:
            raise PeerUnreachable(attempt.node, "its host, which stores the output, has failed")
        timeout_s = FORWARD_TIMEOUT_S + request.wait_s
        return await self._services.peers.call(attempt.node, METHOD, request, timeout_s)
