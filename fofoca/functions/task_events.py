"""Show the user the warnings, printed text and log records of calls."""

import logging
import os
import pickle
import sys
import threading
import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from fofoca.errors import ClusterWarning
from fofoca.functions.worker.events import Entry, TaskWarning
from fofoca.functions.worker.layout import OFFSET_BYTES
from fofoca.operations import warn_caller
from fofoca.warning_kinds import relayed

SHOWN_MAX = 10_000
_registry: dict[Any, Any] = {}
"""Python's record of the warnings that it has already shown."""
_shown_lock = threading.RLock()
_last_shown: dict[bytes, int] = {}
"""The number of the last entry that was shown, by source."""

log = logging.getLogger("fofoca")


class TaskEvents(NamedTuple):
    """The events of one or more calls. `notices` are Fofoca's own warnings."""

    notices: Sequence[str] = ()
    warnings: Sequence[TaskWarning] = ()
    output: str = ""
    """The printed text, in the records of earlier releases."""
    entries: Sequence[Entry] = ()
    call_count: int = 1
    logs: Sequence[tuple[str, bytes]] = ()
    """The relative path and the new content of each file that a `logging` handler writes in the task's directory."""

    def publish(self) -> None:
        """Print the output on stderr, which leaves stdout to the client's own results, and issue the warnings."""
        try:
            if self.output:
                print(self.output, end="", file=sys.stderr, flush=True)
            if self.entries:
                _show(self.entries)
            for notice in self.notices:
                _issue_notice(notice)
            for warning in self.warnings:
                _reissue(warning)
        except (OSError, ValueError) as error:  # A closed stream must not cost the call's result.
            log.debug("Cannot print the output of a call: %s", error)
        for path, content in self.logs:
            try:
                _append_log(os.path.abspath(path), content)
            except OSError as error:
                log.error("Cannot append to %s: %s\n%s", path, error.strerror, content.decode(errors="replace"))


def _append_log(path: str, content: bytes) -> None:
    for reference in list(logging._handlerList):  # type: ignore[attr-defined]
        handler = reference()
        if getattr(handler, "baseFilename", None) == path and handler.stream and "a" not in handler.mode:
            with handler.lock:  # The handler would overwrite what follows its own position.
                handler.stream.buffer.write(content)
                handler.flush()
            return
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "ab") as file:
        file.write(content)


def log_levels() -> dict[str, int]:
    """Return the levels of this process's loggers by name. The root logger, "", is included if it has a handler."""
    named = (logger for logger in list(logging.root.manager.loggerDict.values()) if isinstance(logger, logging.Logger))
    levels = {logger.name: logger.level for logger in named if logger.level}
    return levels | {"": logging.root.level} if logging.root.handlers else levels


def show_live(data: bytes, deliver: Callable[[int, bytes], None] | None = None) -> bytes:
    """Show the complete live entries, and pass the records among them to `deliver`. Return the remainder."""
    entries: list[Entry] = []
    start = 0
    while (end := start + OFFSET_BYTES + int.from_bytes(data[start : start + OFFSET_BYTES], "big")) <= len(data):
        source, number, content = pickle.loads(data[start + OFFSET_BYTES : end])  # noqa: S301 (the user's own task)
        start = end
        if source is not None:
            entries.append((source, number, content))
        elif deliver is not None:
            TaskEvents(entries=entries).publish()
            entries = []
            deliver(number, content)
    TaskEvents(entries=entries).publish()
    return data[start:]


def _show(entries: Sequence[Entry]) -> None:
    with _shown_lock:
        new = [entry for entry in entries if entry[1] > _last_shown.get(entry[0], 0)]
        for source, number, content in new:
            _last_shown[source] = number
            if isinstance(content, str):
                print(content, end="", file=sys.stderr, flush=True)
                continue
            record = logging.makeLogRecord(content)
            logger = logging.getLogger(record.name)
            if logger.isEnabledFor(record.levelno):
                logger.handle(record)
        while len(_last_shown) > SHOWN_MAX:
            del _last_shown[next(iter(_last_shown))]


def _issue_notice(text: str) -> None:
    try:
        warn_caller(relayed(text))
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
