"""Sanitize untrusted text for logs and terminals by escaping control characters and redacting tokens."""

import re

from fofoca.redaction import TOKEN_PREFIX as TOKEN_PREFIX
from fofoca.redaction import redact_tokens as redact_tokens

_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
"""C0 and C1 controls except tab and newline, line and paragraph separators, and bidirectional controls."""
_SURROGATE = re.compile("[\ud800-\udfff]")


def printable(text: str) -> str:
    """Return the text with unprintable characters escaped, for example as `\\n` or `\\x1b`."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def without_controls(text: str) -> str:
    """Escape the characters that move a terminal's cursor, change its state or reorder a line.

    Newlines and tabs are unchanged, so this suits whole documents. Use `printable` for a value within a line.
    """
    return _CONTROL.sub(lambda match: repr(match[0])[1:-1], text)


def is_text(text: str) -> bool:
    """Return whether a string has no NUL, which terminates strings in the kernel, and no surrogate."""
    return "\0" not in text and (text.isascii() or not _SURROGATE.search(text))
