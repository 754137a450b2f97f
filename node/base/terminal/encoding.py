"""Support locales other than UTF-8 by printing characters that cannot be encoded as question marks."""

import codecs
import io
import sys

ERRORS = "fofoca-question-marks"


def configure_stdout_encoding() -> None:
    """Configure stdout so that printing never raises an encoding error."""
    out = sys.stdout
    if isinstance(out, io.TextIOWrapper) and out.encoding.lower() != "utf-8":
        codecs.register_error(ERRORS, _question_marks)
        out.reconfigure(errors=ERRORS)


def _question_marks(error: UnicodeError) -> tuple[bytes, int]:
    """Replace characters that cannot be encoded with question marks.

    Python represents undecodable bytes in file names and arguments as surrogates. These are written as the original
    bytes.
    """
    assert isinstance(error, UnicodeEncodeError)
    characters = error.object[error.start : error.end]
    replacement = bytearray()
    for char in characters:
        is_surrogate = "\udc80" <= char <= "\udcff"
        replacement.append(ord(char) & 0xFF if is_surrogate else ord("?"))
    return bytes(replacement), error.end
