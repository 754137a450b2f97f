"""Record the warnings and the printed text of calls for the client. Both also remain in the task's log."""

from __future__ import annotations

import io
import sys
import warnings

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

OUTPUT_CHARS_MAX = 64 << 10
WARNINGS_MAX = 100
MESSAGE_CHARS_MAX = 10_000

TaskWarning = tuple[str, list[tuple[str, str]], str, int, str]
"""A warning's text, the module and name of its category and each base class, and its file, line and module."""


class _Events:
    """The events since the previous record."""

    def __init__(self) -> None:
        self._clear()

    def _clear(self) -> None:
        self.notices: list[str] = []
        """The texts that the client issues as ClusterWarning."""
        self._warnings: dict[object, TaskWarning] = {}
        self._output: list[str] = []
        self._output_chars = 0

    def install(self) -> None:
        sys.stdout = _RecordedStream(sys.stdout)
        sys.stderr = _RecordedStream(sys.stderr)
        warnings.showwarning = self._add_warning

    def take(self) -> tuple[list[str], list[TaskWarning], str]:
        if self._output_chars > OUTPUT_CHARS_MAX:
            self._output.append("\n[The rest of this output is only in the job's log.]\n")
        if len(self._warnings) == WARNINGS_MAX:
            self.notices.append(f"A call issued {WARNINGS_MAX} warnings. Any further ones are only in the job's log.")
        if self._warnings:
            # Any change of the filters lets Python repeat a warning. The client's filters decide whether to show it.
            warnings.simplefilter("default", append=True)
        taken = self.notices, list(self._warnings.values()), "".join(self._output)
        self._clear()
        return taken

    def add_output(self, text: str) -> None:
        if text and self._output_chars < OUTPUT_CHARS_MAX:
            self._output.append(text[: OUTPUT_CHARS_MAX - self._output_chars])
        self._output_chars += len(text)

    def _add_warning(
        self, message: Any, category: type[Warning], filename: str, lineno: int, file: Any = None, line: Any = None
    ) -> None:
        print(warnings.formatwarning(message, category, filename, lineno, line), end="", file=file or sys.__stderr__)
        text = str(message)[:MESSAGE_CHARS_MAX]
        key = text, category, filename, lineno
        if key not in self._warnings and len(self._warnings) < WARNINGS_MAX:
            classes = [(base.__module__, base.__name__) for base in category.__mro__]
            self._warnings[key] = text, classes, filename, lineno, _running_module(filename)


def _running_module(filename: str) -> str:
    frame: Any = sys._getframe()
    while frame is not None and frame.f_code.co_filename != filename:
        frame = frame.f_back
    if frame is None:
        return filename
    return str(frame.f_globals.get("__name__", filename))


class _RecordedStream(io.TextIOWrapper):
    def __init__(self, original: Any) -> None:
        file = io.FileIO(original.fileno(), "w", closefd=False)
        super().__init__(file, original.encoding, original.errors, write_through=True)
        self.mode = "w"  # type: ignore[misc]

    def write(self, text: str, /) -> int:
        count = super().write(text)
        events.add_output(text)
        return count


events = _Events()
