"""Decode users' tables and variable files, which editors, spreadsheets and shells save in several encodings.

Commands use this module without the rest of the simulator.
"""

lazy import chardet

from scheduler.text_encoding import BadText

WINDOWS_1252 = "cp1252"
ENCODINGS = (
    *("ascii", "utf-8", "utf-8-sig"),
    *("utf-16", "utf-16-le", "utf-16-be"),
    *("utf-32", "utf-32-le", "utf-32-be"),
    WINDOWS_1252,
)
"""UTF-8, UTF-16, UTF-32 and Windows-1252. With more candidates, short files are misread."""
SAMPLE_BYTES = 16 << 20
"""Only traces can be larger, and they are read as streams."""


def encoding_of(content: bytes) -> str:
    """Return the encoding of a file that begins with `content`. Raises BadText for a binary file."""
    encoding = chardet.detect(
        content, max_bytes=SAMPLE_BYTES, include_encodings=ENCODINGS, no_match_encoding="utf-8", compat_names=False
    )["encoding"]
    if encoding is None:
        raise BadText("is not a text file; extract it if it is an archive, or export it as text, such as CSV")
    return "utf-8" if encoding == "ascii" else encoding  # A trace can have other characters after the sample.
