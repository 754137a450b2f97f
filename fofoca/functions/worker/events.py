"""Record the warnings, printed text and log records of calls for the client. All also remain in the task's log.

Text and log records are also sent as live entries, as are the small records of a batch. A live entry is a length and a
pickled (source, number, content). For a record, the source is None and the number is the call's position. In the
report of `budget.py`, it is the number of started calls. Otherwise the source identifies the process, and the client
uses the number to show each entry only once.
"""

import _thread
import io
import os
import pickle
import sys
import warnings
lazy import logging
lazy from collections.abc import Callable
lazy from typing import Any

from .layout import LIVE, OFFSET_BYTES, path_of

OUTPUT_CHARS_MAX = 64 << 10
WARNINGS_MAX = 100
MESSAGE_CHARS_MAX = 10_000
LIVE_BYTES_MAX = 32 << 20

TaskWarning = tuple[str, list[tuple[str, str]], str, int, str]
"""A warning's text, the module and name of its category and each base class, and its file, line and module."""
Entry = tuple[bytes, int, str | dict[str, object]]
"""The source and the number of a printed text or of the attributes of a log record."""


class _Events:
    """The events since the previous record."""

    def __init__(self) -> None:
        self._clear()
        self._start_process()
        self._handler: Any = None
        self._log_levels: dict[str, int] = {}

    def _start_process(self) -> None:
        self.lock = _thread.RLock()
        self._source = os.urandom(8)
        self._count = 0
        self.live: Callable[[bytes], object] | None = None
        """Sends a live entry. It is called with `lock`."""

    def _clear(self) -> None:
        self.notices: list[str] = []
        """The texts that the client issues as ClusterWarning."""
        self._warnings: dict[object, TaskWarning] = {}
        self._output: list[Entry] = []
        self._output_chars = 0

    def install(self) -> None:
        sys.stdout = _RecordedStream(sys.stdout)
        sys.stderr = _RecordedStream(sys.stderr)
        warnings.showwarning = self._add_warning
        os.register_at_fork(after_in_child=self._start_process)

    def write_live_file(self) -> None:
        """Append the live entries to a file, which the client reads if the task runs for long enough."""
        descriptor = os.open(path_of(LIVE), os.O_WRONLY | os.O_CREAT | os.O_APPEND)

        def append(entry: bytes) -> None:
            os.write(descriptor, entry)
            if os.lseek(descriptor, 0, os.SEEK_CUR) > LIVE_BYTES_MAX:
                self.live = None

        self.live = append

    def send_record(self, position: int, record: bytes) -> None:
        with self.lock:
            self._send((None, position, record))

    def _send(self, entry: object) -> None:
        if self.live is not None:
            data = pickle.dumps(entry)
            try:
                self.live(len(data).to_bytes(OFFSET_BYTES, "big") + data)
            except OSError, RuntimeError:  # The entry still arrives with the call's result.
                self.live = None

    def forward_logs(self, levels: dict[str, int] | None = None) -> None:
        """Apply the levels of the client's loggers, and forward log records. The root logger has the name ""."""
        if not levels or levels == self._log_levels:
            return
        if self._handler is None:
            self._intercept_logs(logging)
        has_own_handler = bool(logging.root.handlers)
        for name in (self._log_levels.keys() | levels.keys()) - ({""} if has_own_handler else set()):
            logging.getLogger(name).setLevel(levels.get(name, logging.NOTSET if name else logging.WARNING))
        self._log_levels = levels

    def _intercept_logs(self, logging: Any) -> None:
        """Forward the records that the client's handlers would receive, without a handler that a call could detect."""
        self._handler = logging.Handler()
        self._handler.setFormatter(logging.Formatter(logging.BASIC_FORMAT))
        call_handlers, configure = logging.Logger.callHandlers, logging.basicConfig

        def call_and_forward(logger: Any, record: Any) -> None:
            top = logger
            while top.propagate and top.parent:
                top = top.parent
            has_handlers = logger.hasHandlers()
            if has_handlers:
                call_handlers(logger, record)
            if not has_handlers or (top is logging.root and not top.handlers and "" in self._log_levels):
                self._add_log_record(record)

        def configure_explicitly(**options: Any) -> None:
            """Ignore the implicit call in `logging.info` and the like, which a configured client would not make."""
            if "" not in self._log_levels or sys._getframe(1).f_globals is not vars(logging):
                configure(**options)

        logging.Logger.callHandlers, logging.basicConfig = call_and_forward, configure_explicitly

    def _add_log_record(self, record: Any) -> None:
        try:
            line = self._handler.format(record)
        except Exception:  # noqa: BLE001 (as with any handler, a wrong format must not fail the call)
            self._handler.handleError(record)
            return
        print(line, file=sys.__stderr__)
        plain = {name: value for name, value in vars(record).items() if type(value) in (str, int, float, bool)}
        self._add({**plain, "msg": record.message}, len(line))

    def take(self) -> tuple[list[str], list[TaskWarning], str, list[Entry]]:
        if self._output_chars > OUTPUT_CHARS_MAX:
            self._output.append((self._source, self._count, "\n[The rest of this output is only in the job's log.]\n"))
        if len(self._warnings) == WARNINGS_MAX:
            self.notices.append(f"A call issued {WARNINGS_MAX} warnings. Any further ones are only in the job's log.")
        if self._warnings:
            # Any change of the filters lets Python repeat a warning. The client's filters decide whether to show it.
            warnings.simplefilter("default", append=True)
        taken = self.notices, list(self._warnings.values()), "", self._output
        self._clear()
        return taken

    def add_output(self, text: str) -> None:
        if text:
            self._add(str(text), len(text))

    def _add(self, content: str | dict[str, object], chars: int) -> None:
        with self.lock:
            self._count += 1
            self._send((self._source, self._count, content))
            spare_chars = OUTPUT_CHARS_MAX - self._output_chars
            self._output_chars += chars
            if spare_chars > 0:
                stored = content[:spare_chars] if isinstance(content, str) else content
                self._output.append((self._source, self._count, stored))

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
