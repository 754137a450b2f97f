"""Sends a container's output in pieces from its node to its home: the call `log.read`.

Every piece is bounded. Output that is lost is reported stream by stream, with the reason. Offsets are text, because
those of `both` streams are one number that may need more than 64 bits (stdout's are the low 48 bits).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import msgspec
import trio

from node.api.framework.request import WAIT_S_MAX
from node.api.framework.routes import call
from node.api.framework.services import Services
from node.containers.runtime.log_times import LINE_BYTES_MAX, add_timestamps
from node.containers.runtime.protocol import STREAMS, Stream
from scheduler.model.task import AllocationId

if TYPE_CHECKING:
    from node.containers.allocations.task_logs.log_reading import LogReader
    from node.containers.runtime.protocol import LogChunk

METHOD = "log.read"
PIECE_BYTES_MAX = 4 << 20
POLL_S = 0.1
OFFSET_BITS = 48
OFFSET_MAX = (1 << 2 * OFFSET_BITS) - 1
DROPPED = "the output exceeded the node's limit per stream (runtime.log_bytes_max)"
REFUSED = "the node could not write the output to its disk"

Streams = Stream | Literal["both"]


class LogGap(msgspec.Struct, frozen=True, array_like=True):
    """A missing part of an attempt's output, from one offset to another; `end` None: up to the end of the stream."""

    stream: Stream
    start: int
    end: int | None
    why: str
    attempt: int = 0


class LogPiece(msgspec.Struct, frozen=True, array_like=True):
    """A part of a task's output. `attempt` 0: not known. `ended`: nothing will follow.

    `gaps`: what is missing before the end of this part. `size`: how much has been written so far.
    """

    data: bytes = b""
    next_offset: str = "0"
    ended: bool = False
    attempt: int = 0
    gaps: tuple[LogGap, ...] = ()
    size: int = 0


class ReadLog(msgspec.Struct, frozen=True, array_like=True):
    """The payload of `log.read`. `whole`: the command waits for this reader, so that nothing is dropped.

    With offset 0 it may ask only for what was written since a time, or for the last `lines`. `stamped`: only whole
    lines, each after its time.
    """

    allocation: AllocationId
    stream: Streams
    offset: str
    limit: int
    wait_s: float
    whole: bool = False
    since_ms: int = 0
    lines: int | None = None
    stamped: bool = False


decode_piece = msgspec.msgpack.Decoder(LogPiece).decode
encode = msgspec.msgpack.Encoder().encode
_decode_read = msgspec.msgpack.Decoder(ReadLog).decode


def split_offset(stream: Streams, offset: str) -> dict[Stream, int]:
    """Return the offset of each stream in a joined one."""
    if stream != "both":
        return {stream: int(offset)}
    return {"stdout": int(offset) & (1 << OFFSET_BITS) - 1, "stderr": int(offset) >> OFFSET_BITS}


def join_offsets(offsets: dict[Stream, int]) -> str:
    if len(offsets) == 1:
        return str(*offsets.values())
    return str(offsets["stderr"] << OFFSET_BITS | offsets["stdout"])


async def read(logs: LogReader, request: ReadLog) -> LogPiece:
    """Return the next piece of a container's output, waiting for one if asked to."""
    deadline = trio.current_time() + min(request.wait_s, WAIT_S_MAX)
    while True:
        piece = await _read_now(logs, request)
        if piece.data or piece.ended or trio.current_time() >= deadline:
            return piece
        await trio.sleep(POLL_S)


async def _read_now(logs: LogReader, request: ReadLog) -> LogPiece:
    bytes_max = min(request.limit, PIECE_BYTES_MAX)
    data, gaps, all_ended, size = b"", [], True, 0
    offsets = split_offset(request.stream, request.offset)
    if request.offset == "0" and (request.since_ms or request.lines is not None):
        offsets = {
            each: logs.start_offset(request.allocation, each, request.since_ms, request.lines) for each in offsets
        }
    for stream in STREAMS:
        if stream not in offsets or bytes_max <= len(data):
            all_ended = all_ended and stream not in offsets
            continue
        start = offsets[stream]
        chunk, ended = await logs.from_metadata(
            request.allocation, stream, start, bytes_max - len(data), 0.0, request.whole
        )
        if chunk.offset > start:
            gaps.append(LogGap(stream, start, chunk.offset, REFUSED if chunk.refused else DROPPED))
        text, offsets[stream] = chunk.data, chunk.offset + len(chunk.data)
        if request.stamped:
            text, offsets[stream], ended = await _stamped(
                logs, request.allocation, stream, chunk, bytes_max - len(data), ended=ended
            )
        data, all_ended, size = data + text, all_ended and ended, size + chunk.size
    return LogPiece(data, join_offsets(offsets), all_ended, 0, tuple(gaps), size)


async def _stamped(
    logs: LogReader, id: AllocationId, stream: Stream, chunk: LogChunk, bytes_max: int, *, ended: bool
) -> tuple[bytes, int, bool]:
    """Return whole lines of a stream with their times, the next offset, and whether the stream ends there."""
    data, broken = chunk.data, False
    while data and b"\n" not in data and not ended and not broken and len(data) < LINE_BYTES_MAX:
        # A line may go on in the next segment; or what follows of it is gone.
        more, ended = await logs.from_metadata(id, stream, chunk.offset + len(data), LINE_BYTES_MAX)
        if not more.data:
            break
        broken = more.offset != chunk.offset + len(data)
        data += b"" if broken else more.data
    notes = logs.time_marks(id, stream, chunk.offset, chunk.offset + len(data))
    text, used = add_timestamps(data, chunk.offset, notes, bytes_max, last=ended or broken)
    return text, chunk.offset + used, ended and not broken and used == len(data)


@call(METHOD)
async def send_piece(services: Services, payload: bytes) -> bytes:
    """Read the output of a container of this node."""
    return encode(await read(services.logs, _decode_read(payload)))
