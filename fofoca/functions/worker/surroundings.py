"""Fail the calls that look for the client's environment variables or files, and would silently find none."""

import os
import sys
from typing import Any

from .layout import CLIENT_VARIABLES, HAS_NO_FILES, ROOT
from .risks import UNSENT_FILES, UNSENT_VARIABLES, Refusal, is_accepted

_READERS = ("os", "collections.abc", "_collections_abc", "glob", "pathlib")
"""The standard modules that read only what their caller requests. Libraries have their own defaults for a task."""


def _is_called_by_user() -> bool:
    frame = sys._getframe(2)
    while frame.f_back and f"{frame.f_globals.get('__name__')}.".startswith(tuple(f"{name}." for name in _READERS)):
        frame = frame.f_back
    path = frame.f_code.co_filename
    is_installed = "-packages/" in path or path.startswith(("<frozen", os.path.dirname(os.__file__)))
    return not is_installed and str(frame.f_globals.get("__name__")).partition(".")[0] not in ("fofoca", __package__)


class _Listing:
    """Replaces a function that lists a directory. Like that function, it does not become a method in a class."""

    def __init__(self, function: Any) -> None:
        self._function = function

    def __call__(self, path: Any = None) -> Any:
        name = "" if isinstance(path, int) else os.fsdecode(path or os.curdir)
        is_own = name and not os.path.isabs(name) and os.getcwd() == ROOT
        if is_own and (os.path.abspath(name) == ROOT or not os.path.lexists(name)) and _is_called_by_user():
            text = f"The call listed {name!r} in its task's directory, which has none of your files. Pass sync=True."
            surroundings.refusals[:] = [Refusal(UNSENT_FILES, text)]
        return self._function(path)


class _Surroundings:
    def __init__(self) -> None:
        self.refusals: list[Refusal] = []
        self._is_watching = False
        self._unsent = set(os.environ.get(CLIENT_VARIABLES, "").split("=")) - os.environ.keys()

    def begin(self, new_variables: list[str]) -> None:
        """Watch the calls from now on. The variables that imports have derived are compared in `module_state.py`."""
        self.refusals.clear()
        self._unsent.update(new_variables)
        if self._is_watching:
            return
        self._is_watching = True
        if not is_accepted(UNSENT_VARIABLES):
            self._watch_variables(self._unsent)
        if HAS_NO_FILES in os.environ and not is_accepted(UNSENT_FILES):
            for name in ("listdir", "scandir"):
                setattr(os, name, _Listing(getattr(os, name)))
                os.supports_fd.add(getattr(os, name))

    def _watch_variables(self, unsent: set[str]) -> None:
        class Environment(os._Environ):  # type: ignore[type-arg]
            def __getitem__(self, name: str) -> Any:
                try:
                    return super().__getitem__(name)
                except KeyError:
                    if name in unsent and _is_called_by_user():
                        text = f"The call read your environment variable {name}, which tasks lack. Pass it in env=."
                        surroundings.refusals[:] = [Refusal(UNSENT_VARIABLES, text)]
                    raise

        os.environ.__class__ = Environment

    def refusal(self) -> Refusal | None:
        """Return the error for the calls since the previous check."""
        refusals, self.refusals = self.refusals, []
        return refusals[0] if refusals else None


surroundings = _Surroundings()
