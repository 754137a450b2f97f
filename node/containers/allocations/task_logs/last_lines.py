"""Extract a container's last lines of output, which often explain its exit. Control sequences are removed."""

import re
from collections.abc import Callable

import msgspec

from node.base import lab_hints
from node.base.log_streams import Stream
from node.containers.runtime.protocol import LogChunk
from scheduler.model.task import Result

LINES_MAX = 5
LINE_LENGTH_MAX = 160
READ_BYTES = 2048
CONTROL_SEQUENCE = re.compile(r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)|.)")

ReadLog = Callable[[str, Stream, int, int], LogChunk]


def last_lines(read: ReadLog, name: str) -> str:
    """Return the last lines of an exited container's stderr.

    If there are few, the last lines of stdout precede them.
    """
    errors = _tail(read, name, "stderr", LINES_MAX)
    remaining = LINES_MAX - len(errors)
    output = _tail(read, name, "stdout", remaining) if remaining else ()
    return "\n".join([*output, *errors])


def with_last_lines(failure: Result, lines: str) -> Result:
    """Add the last lines to a failure, and record the cause if it is a sealed lab."""
    hint = lab_hints.output_hint(lines)
    if hint and failure.exit_code:
        failure = msgspec.structs.replace(failure, error=f"{failure.describe()}.{hint.removesuffix('.')}")
    return msgspec.structs.replace(failure, last_lines=lines)


def _tail(read: ReadLog, name: str, stream: Stream, count: int) -> list[str]:
    size = read(name, stream, 0, 0).size  # Even an empty chunk has the stream's size.
    offset = max(0, size - READ_BYTES)
    data = b""
    while (chunk := read(name, stream, offset, READ_BYTES)).data:
        data = data + chunk.data
        offset = chunk.offset + len(chunk.data)
    lines = map(_last_state, data.decode(errors="replace").split("\n"))
    return [line for line in lines if line][-count:]


def _last_state(line: str) -> str:
    """Return the last text of a line that a progress display has rewritten with carriage returns."""
    return next(filter(None, map(_sanitize, reversed(line.split("\r")))), "")


def _sanitize(line: str) -> str:
    text = CONTROL_SEQUENCE.sub("", line).replace("\t", " ").rstrip()
    text = "".join(char for char in text if char.isprintable())
    if len(text) <= LINE_LENGTH_MAX:
        return text
    return text[: LINE_LENGTH_MAX - 3] + "..."
