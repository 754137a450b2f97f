"""Encode request bodies as JSON, and reject command-line arguments that are not valid UTF-8."""

import json
import os
from collections.abc import Iterator
from typing import Any

from fofoca.errors import InvalidArgument


def encode_body(body: Any) -> bytes:
    """Encode a value as JSON. Raises InvalidArgument with the field's name if a string is not valid UTF-8."""
    try:
        return json.dumps(body, ensure_ascii=False).encode()
    except UnicodeEncodeError:
        field, text = next(_invalid_strings(body, "body"))
        raise InvalidArgument(field, escape_invalid_bytes(text), "The value must be UTF-8 text.") from None


def is_utf8(text: str) -> bool:
    """Return whether an argument was valid UTF-8. Python represents invalid bytes as surrogates."""
    return not any("\ud800" <= char <= "\udfff" for char in text)


def escape_invalid_bytes(text: str) -> str:
    """Return an argument with its invalid bytes escaped, for example as `\\xff`."""
    return os.fsencode(text).decode("utf-8", "backslashreplace")


def _invalid_strings(value: Any, field: str) -> Iterator[tuple[str, str]]:
    """Yield (field name, string) for each string in `value` that is not valid UTF-8."""
    if isinstance(value, str) and not is_utf8(value):
        yield field, value
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from _invalid_strings(name, field)
            yield from _invalid_strings(item, name)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _invalid_strings(item, field)
