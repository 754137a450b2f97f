"""Read hand-written text and TOML files within a size limit."""

from pathlib import Path
from typing import IO, Any

from scheduler.text_encoding import BadText, decode_text, parse_toml

BYTES_MAX = 1 << 20


def read_text(path: str | Path, bytes_max: int = BYTES_MAX) -> str:
    """Return a file's text. Raises OSError if it is unreadable, and BadText if it is too large or not text."""
    with Path(path).open("rb") as file:
        return read_stream(file, bytes_max)


def read_stream(file: IO[bytes], bytes_max: int = BYTES_MAX) -> str:
    """Return the text of an open file. Raises the same errors as `read_text`."""
    return decode_text(read_limited(file, bytes_max))


def read_limited(file: IO[bytes], bytes_max: int = BYTES_MAX) -> bytes:
    """Return the content of an open file. Raises OSError, and BadText if it is too large."""
    content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise BadText(f"is larger than {bytes_max >> 20} MiB, which is the limit")
    return content


def read_toml(path: str | Path, bytes_max: int = BYTES_MAX) -> dict[str, Any]:
    """Parse a TOML file. Raises OSError if it is unreadable, and BadText if it is too large or not valid TOML."""
    return parse_toml(read_text(path, bytes_max))
