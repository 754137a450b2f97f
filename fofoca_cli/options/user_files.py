"""Decode the tables and variable files that a command's options name."""

from fofoca.warning_kinds import as_advice
from fofoca_cli.support.risk_prompt import TERMINAL
from scheduler.text_encoding import decode_text
lazy from sim.user_text import WINDOWS_1252, encoding_of


def decode_user_file(content: bytes, path: str) -> str:
    """Return a file's text. Raises BadText."""
    encoding = encoding_of(content)
    if encoding == WINDOWS_1252:
        TERMINAL.warn(as_advice(f"{path} is read as Windows-1252. If it has another code page, save it as UTF-8."))
    return decode_text(content, encoding)
