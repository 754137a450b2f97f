"""Define a sentinel or a type alias of the client's script in a task. pickle refers to both only by name.

These functions are sent by value.
"""

from __future__ import annotations

import sys
from typing import Any


def define(name: str, source: str, scope: dict[str, Any]) -> Any:
    """Return the object of that name in the main module. Only the first pickle creates it, so all share one object."""
    main = vars(sys.modules["__main__"])
    if name not in main:
        scope["__name__"] = "__main__"
        exec(source, scope)  # noqa: S102 (deferred_names.py has written the source)
        main[name] = scope[name]
    return main[name]


def set_value(_alias: object, state: tuple[dict[str, Any], object]) -> None:
    """Set the value of an alias after its creation, because the value can refer to the alias."""
    scope, value = state
    scope["__value__"] = value
