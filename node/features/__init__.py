"""The optional features of an agent. No other module of the agent imports them, and it runs without them.

Each directory has these modules:

- `start.py` has `start(wiring, base, parts)`, which starts the feature's tasks and attaches it to the agent.
- `routes.py` registers its routes and metrics. It is imported with the API, at the first request.
- `removal.py`, if the feature changes the host, has `remove(directory)`, which undoes that.
"""

from importlib import import_module
from importlib.util import find_spec
from types import ModuleType

NAMES: tuple[str, ...] = ("console", "ingress", "backup")


def import_each(module: str) -> list[ModuleType]:
    """Import the module with this name from every feature that has one."""
    return [import_module(name) for feature in NAMES if find_spec(name := f"{__name__}.{feature}.{module}")]
