"""Show the user the warnings and the printed text of a finished call."""

from __future__ import annotations

import logging
import sys
import warnings
from collections.abc import Sequence
from typing import Any, NamedTuple

from fofoca.errors import ClusterWarning
from fofoca.functions.worker.events import TaskWarning
from fofoca.operations import warn_caller

SHOWN_MAX = 10_000
_registry: dict[Any, Any] = {}
"""Python's record of the warnings that it has already shown."""

log = logging.getLogger("fofoca")


class TaskEvents(NamedTuple):
    """The events of a call or a batch. `notices` are Fofoca's own warnings."""

    notices: Sequence[str] = ()
    warnings: Sequence[TaskWarning] = ()
    output: str = ""

    def publish(self) -> None:
        """Print the output on stderr, which leaves stdout to the client's own results, and issue the warnings."""
        try:
            if self.output:
                print(self.output, end="", file=sys.stderr, flush=True)
            for notice in self.notices:
                _issue_notice(notice)
            for warning in self.warnings:
                _reissue(warning)
        except (OSError, ValueError) as error:  # A closed stream must not cost the call's result.
            log.debug("Cannot print the output of a call: %s", error)


def _issue_notice(text: str) -> None:
    try:
        warn_caller(text)
    except ClusterWarning:  # A filter has turned it into an error, which no caller would receive in this thread.
        log.warning("%s", text)


def _reissue(warning: TaskWarning) -> None:
    text, classes, file, line, module = warning
    if len(_registry) > SHOWN_MAX:
        _registry.clear()
    message = _instantiate(text, classes)
    try:
        warnings.warn_explicit(message, type(message), file, line, module, _registry)
    except Warning:  # As above. The call has already finished.
        warnings.showwarning(message, type(message), file, line)


def _instantiate(text: str, classes: list[tuple[str, str]]) -> Warning:
    """Return a warning of the most specific category that this process has imported and can create from a text."""
    for position, (module, name) in enumerate(classes):
        category = getattr(sys.modules.get(module), name, None)
        if isinstance(category, type) and issubclass(category, Warning):
            _, original_name = classes[0]
            try:
                return category(text if position == 0 else f"{original_name}: {text}")
            except Exception as error:  # noqa: BLE001 (its constructor needs other arguments)
                log.debug("Cannot create a %s: %s", name, error)
    return Warning(text)
