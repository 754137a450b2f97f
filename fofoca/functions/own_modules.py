"""Make a task import the modules that its client has sent. Like the worker, this file is uploaded on its own."""

from __future__ import annotations

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder

AGENT_PACKAGES = ("cluster", "node", "scheduler", "sim")
"""These are installed beside the client, but the user has not asked for them."""


class _Finder:
    """Searches only the user's directories for some modules."""

    def __init__(self, names: set[str], paths: list[str]) -> None:
        self._names = names
        self._paths = paths

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name not in self._names:
            return None
        paths = self._paths
        if name in AGENT_PACKAGES:  # The client's paths include Fofoca's own, and the task may not see the user's.
            paths = [directory for directory in paths if not os.path.exists(f"{directory}/_fofoca_main.py")]
        return PathFinder.find_spec(name, paths)


def prefer(sent: str, own_paths: list[str], pip_packages: str) -> list[str]:
    """Give precedence to the modules in the directory `sent`, or to their originals in `own_paths`.

    Return a warning for each module that an installed package replaces.
    """
    names = {name.removesuffix(".py") for name in os.listdir(sent)} - {"fofoca"}
    warnings = []
    for name in sorted(names):
        origin = getattr(PathFinder.find_spec(name), "origin", None) or ""
        if origin.startswith(pip_packages) or ("-packages/" in origin and name not in AGENT_PACKAGES):
            warnings.append(
                f"The tasks import the installed {name} ({origin}) instead of your own module of that name."
            )
            names.remove(name)
    sys.meta_path.insert(0, _Finder(names, [*own_paths, sent]))
    return warnings
