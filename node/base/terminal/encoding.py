"""Prints in locales that are not UTF-8: characters that they lack become question marks instead of errors."""

from __future__ import annotations

import codecs
import io
import sys

ERRORS = "fofoca-question-marks"


def configure_stdout_encoding() -> None:
    """Let standard output accept any text."""
    out = sys.stdout
    if isinstance(out, io.TextIOWrapper) and out.encoding.lower() != "utf-8":
        codecs.register_error(ERRORS, _question_marks)
        out.reconfigure(errors=ERRORS)


def _question_marks(error: UnicodeError) -> tuple[bytes, int]:
    """Write undecodable bytes of file names and arguments, which Python keeps as surrogates, unchanged."""
    assert isinstance(error, UnicodeEncodeError)
    characters = error.object[error.start : error.end]
    return b"".join(
        bytes([ord(each) & 0xFF]) if "\udc80" <= each <= "\udcff" else b"?" for each in characters
    ), error.end
