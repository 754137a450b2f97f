"""Encodes a request's body as JSON, and refuses arguments that are not UTF-8."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from typing import Any

from node.base.errors import InvalidValue


def encode_body(body: Any) -> bytes:
    """Return a value as JSON. Raises InvalidValue, which names the field that is not UTF-8."""
    try:
        return json.dumps(body, ensure_ascii=False).encode()
    except UnicodeEncodeError:
        field, text = next(_no_texts(body, "body"))
        raise InvalidValue(field, readable(text), "The value must be UTF-8 text.") from None


def is_text(text: str) -> bool:
    """Whether an argument was UTF-8: Python keeps other bytes as surrogates."""
    return not any("\ud800" <= letter <= "\udfff" for letter in text)


def readable(text: str) -> str:
    """Return an argument with its foreign bytes as `\\xff`."""
    return os.fsencode(text).decode("utf-8", "backslashreplace")


def _no_texts(value: Any, field: str) -> Iterator[tuple[str, str]]:
    """Yield the strings that are not UTF-8, each with the name of its field."""
    if isinstance(value, str) and not is_text(value):
        yield field, value
    elif isinstance(value, dict):
        for name, each in value.items():
            yield from _no_texts(name, field)
            yield from _no_texts(each, name)
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _no_texts(each, field)
