"""Keep tokens and overlong values out of error messages."""

import re

TOKEN_PREFIX = "fof1"  # noqa: S105 (the prefix of every token, not a secret)
_TOKEN = re.compile(rf"{TOKEN_PREFIX}\.[\w.=+/%-]*")
REDACTED = "(redacted token)"
SHOWN_LENGTH_MAX = 80
"""The maximum number of characters of a value that an error message shows."""


def redact_tokens(text: str) -> str:
    """Return the text with all tokens redacted, so that it is safe to show and log."""
    return _TOKEN.sub(REDACTED, text) if TOKEN_PREFIX in text else text


def shorten(value: object, *, quoted: bool = False) -> str:
    """Return a value's `repr` with tokens redacted, shortened to fit on a line.

    The middle is removed, because the end of a path matters most. If `quoted` is true, the value is already formatted
    for display and `str` is used instead of `repr`.
    """
    text = redact_tokens(str(value) if quoted else repr(value))
    if len(text) <= SHOWN_LENGTH_MAX:
        return text
    available_length = SHOWN_LENGTH_MAX - len("...")
    head_length = available_length // 2
    tail_length = available_length - head_length
    return f"{text[:head_length]}...{text[-tail_length:]}"
