"""A task's two output streams, and the position in both, which the API and `log.read` carry as one number.

The number is written as a string, because it can exceed 64 bits. Its low 48 bits are the offset of stdout.
"""

from typing import Literal

Stream = Literal["stdout", "stderr"]
STREAMS: tuple[Stream, ...] = ("stdout", "stderr")
Streams = Stream | Literal["both"]

LINE_BYTES_MAX = 1 << 20
"""Longer lines are split where each line gets a prefix."""
OFFSET_BITS = 48
OFFSET_MAX = (1 << 2 * OFFSET_BITS) - 1


def split_offset(stream: Streams, offset: str) -> dict[Stream, int]:
    """Split a combined offset into the offset of each stream."""
    if stream != "both":
        return {stream: int(offset)}
    stderr_offset, stdout_offset = divmod(int(offset), 1 << OFFSET_BITS)
    return {"stdout": stdout_offset, "stderr": stderr_offset}


def join_offsets(offsets: dict[Stream, int]) -> str:
    if len(offsets) == 1:
        (offset,) = offsets.values()
        return str(offset)
    return str(offsets["stderr"] << OFFSET_BITS | offsets["stdout"])
