"""The types of the HTTP API's JSON documents.

Type checkers read the generated `TypedDict`s in `documents.pyi` instead of this module. At run time, each
document type is a plain dictionary type, because creating the classes would slow the start of every command.
"""

from typing import Any


def __getattr__(name: str) -> object:
    if name.endswith("Action"):
        return str
    if not name.endswith(("Document", "Body")):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return dict[str, Any]
