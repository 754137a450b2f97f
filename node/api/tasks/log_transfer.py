"""The call `log.read`, which transfers a container's output from its executing node to its home node.

Each piece of output has a bounded size. Lost output is reported per stream, with the reason.
"""

import msgspec
import trio

from node.api.framework.request import WAIT_S_MAX
from node.api.framework.routes import call
from node.api.framework.services import Services
from node.base.errors import Conflict
from node.base.log_streams import LINE_BYTES_MAX, STREAMS, Stream, Streams, join_offsets, split_offset
from node.containers.allocations.task_logs.log_reading import LogReader
from node.containers.runtime.log_times import add_timestamps
from node.containers.runtime.protocol import LogChunk
from node.peers.method import Method, msgpack
from scheduler.model.task import AllocationId

PIECE_BYTES_MAX = 4 << 20
POLL_S = 0.1
DROPPED = "the output exceeded the node's limit (runtime.log_bytes_max, and files.output_bytes for a batch task)"
REFUSED = "the node could not write the output to its disk"


class LogGap(msgspec.Struct, frozen=True, array_like=True):
    """A range of missing bytes in an attempt's output. If `end` is None, the gap extends to the end of the stream."""

    stream: Stream
    start: int
    end: int | None
    why: str
    attempt: int = 0


class LogPiece(msgspec.Struct, frozen=True, array_like=True):
    """A piece of a task's output."""

    data: bytes = b""
    next_offset: str = "0"
    ended: bool = False
    """True if no more output will follow."""
    attempt: int = 0
    """The attempt that wrote the output, or 0 if unknown."""
    gaps: tuple[LogGap, ...] = ()
    """The missing ranges before the end of this piece."""
    size: int = 0
    """The number of bytes written so far."""


class ReadLog(msgspec.Struct, frozen=True, array_like=True):
    """The payload of `log.read`."""

    allocation: AllocationId
    stream: Streams
    offset: str
    limit: int
    wait_s: float
    whole: bool = False
    """If true, the command blocks for this reader, so that no output is dropped."""
    since_ms: int = 0
    """With offset 0, start at the output written since this time."""
    lines: int | None = None
    """With offset 0, start this many lines from the end."""
    stamped: bool = False
    """If true, return only complete lines, each prefixed with its timestamp."""


METHOD = Method("log.read", msgpack(ReadLog), msgpack(LogPiece))


async def read(logs: LogReader, request: ReadLog) -> LogPiece:
    """Return the next piece of a container's output, waiting up to `request.wait_s` for it."""
    deadline = trio.current_time() + min(request.wait_s, WAIT_S_MAX)
    while True:
        piece = await _read_now(logs, request)
        if piece.data or piece.ended or trio.current_time() >= deadline:
            return piece
        await trio.sleep(POLL_S)


async def _read_now(logs: LogReader, request: ReadLog) -> LogPiece:
    bytes_max = min(request.limit, PIECE_BYTES_MAX)
    data = b""
    gaps = []
    all_ended = True
    size = 0
    offsets = split_offset(request.stream, request.offset)
    if request.offset == "0" and (request.since_ms or request.lines is not None):
        offsets = {
            stream: logs.start_offset(request.allocation, stream, request.since_ms, request.lines) for stream in offsets
        }
    for stream in STREAMS:
        if stream not in offsets:
            continue
        if len(data) >= bytes_max:
            all_ended = False
            continue
        start = offsets[stream]
        chunk, ended = await logs.read(request.allocation, stream, start, bytes_max - len(data), 0.0, request.whole)
        if chunk.offset > start:
            reason = REFUSED if chunk.refused else DROPPED
            gaps.append(LogGap(stream, start, chunk.offset, reason))
        text = chunk.data
        offsets[stream] = chunk.offset + len(chunk.data)
        if request.stamped:
            text, offsets[stream], ended = await _stamped(
                logs, request.allocation, stream, chunk, bytes_max - len(data), ended=ended
            )
        data = data + text
        all_ended = all_ended and ended
        size = size + chunk.size
    return LogPiece(
        data=data, next_offset=join_offsets(offsets), ended=all_ended, attempt=0, gaps=tuple(gaps), size=size
    )


async def _stamped(
    logs: LogReader, id: AllocationId, stream: Stream, chunk: LogChunk, bytes_max: int, *, ended: bool
) -> tuple[bytes, int, bool]:
    """Return complete timestamped lines, the next offset, and whether the stream ends there."""
    data = chunk.data
    has_gap = False
    while data and b"\n" not in data and not ended and not has_gap and len(data) < LINE_BYTES_MAX:
        # The line may continue in the next segment, or the rest of it may have been dropped.
        next_chunk, ended = await logs.read(id, stream, chunk.offset + len(data), LINE_BYTES_MAX)
        if not next_chunk.data:
            break
        has_gap = next_chunk.offset != chunk.offset + len(data)
        if not has_gap:
            data += next_chunk.data
    time_marks = logs.time_marks(id, stream, chunk.offset, chunk.offset + len(data))
    text, used_bytes = add_timestamps(data, chunk.offset, time_marks, bytes_max, last=ended or has_gap)
    return text, chunk.offset + used_bytes, ended and not has_gap and used_bytes == len(data)


@call(METHOD)
async def send_piece(services: Services, request: ReadLog, *, reader: LogReader) -> LogPiece:
    """Serve `log.read` for a container on this node."""
    if services.hosts.status(services.node).is_taken_over:
        raise Conflict(f"the output is on the host of {services.node}, which is unreachable")
    return await read(reader, request)
