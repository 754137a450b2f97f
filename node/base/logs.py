"""Structured logging to stderr, built on the standard `logging` module. Each event is one line of JSON or text.

    log = logs.get("peers")
    log.warning("rejected a message", sender="10.0.0.2", why="replayed")

Long values are truncated and control characters are escaped, so untrusted input cannot forge a line or move the
terminal's cursor.
"""

import json
import logging
import sys
import time
from typing import Any, TextIO

from node.base.plain_text import redact_tokens, without_controls

VALUE_LENGTH_MAX = 2_000

_FIELDS = "fofoca_fields"


class Log:
    """A named logger. Keyword arguments become the fields of the event."""

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(f"fofoca.{name}")

    def debug(self, message: str, **fields: Any) -> None:
        """Log a detail that is useful only for debugging."""
        self._write(logging.DEBUG, message, fields)

    def info(self, message: str, **fields: Any) -> None:
        """Log an event that may interest an operator."""
        self._write(logging.INFO, message, fields)

    def warning(self, message: str, **fields: Any) -> None:
        """Log a problem that the agent was able to handle."""
        self._write(logging.WARNING, message, fields)

    def error(self, message: str, **fields: Any) -> None:
        """Log a problem that an operator must fix."""
        self._write(logging.ERROR, message, fields)

    def exception(self, message: str, **fields: Any) -> None:
        """Log a bug in Fofoca with its traceback. Call this method inside an `except` block."""
        self._write(logging.ERROR, message, fields, traceback=True)

    def _write(self, level: int, message: str, fields: dict[str, Any], traceback: bool = False) -> None:
        if self._logger.isEnabledFor(level):
            if fields and not self._logger.hasHandlers():  # In a command, Python prints only the message.
                message += f" ({', '.join(f'{name}: {value}' for name, value in fields.items())})"
            self._logger.log(level, "%s", message, extra={_FIELDS: fields}, exc_info=traceback)


def get(name: str) -> Log:
    """Return the logger for a component of the node, such as `peers`."""
    return Log(name)


def configure(level: str = "info", style: str = "text", node: str = "", stream: TextIO | None = None) -> None:
    """Log Fofoca's events at `level` and above, and libraries' warnings and errors, to `stream` or stderr."""
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(JsonFormatter(node) if style == "json" else TextFormatter())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    logging.getLogger("fofoca").setLevel(level.upper())


class JsonFormatter(logging.Formatter):
    """Formats each event as one line of JSON: time (UTC), level, log, node, message, and the event's fields."""

    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        """Return the line without a trailing newline."""
        event: dict[str, Any] = {"time": _timestamp(record), "level": record.levelname.lower(), "log": _name(record)}
        if self._node:
            event["node"] = self._node
        event["message"] = _redact_and_truncate(record.getMessage())
        event.update({key: _json_value(value) for key, value in getattr(record, _FIELDS, {}).items()})
        if record.exc_info:
            event["traceback"] = redact_tokens(self.formatException(record.exc_info))
        return json.dumps(event, separators=(",", ":"))


class TextFormatter(logging.Formatter):
    """Formats each event as text: time, level, message, and `key=value` fields. A traceback follows, indented."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the text without a trailing newline. It has several lines only if there is a traceback."""
        fields = "".join(f" {key}={_text_value(value)}" for key, value in getattr(record, _FIELDS, {}).items())
        clock = time.strftime("%H:%M:%S", time.localtime(record.created)) + f".{int(record.msecs):03d}"
        line = (
            f"{clock} {record.levelname[0]} {_name(record)}: "
            f"{_printable(_redact_and_truncate(record.getMessage()))}{fields}"
        )
        if record.exc_info:
            traceback = without_controls(redact_tokens(self.formatException(record.exc_info)))
            line += "\n    " + traceback.replace("\n", "\n    ")
        return line


def _name(record: logging.LogRecord) -> str:
    return record.name.removeprefix("fofoca.")


def _timestamp(record: logging.LogRecord) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{int(record.msecs):03d}Z"


def _redact_and_truncate(text: str) -> str:
    text = redact_tokens(text)
    if len(text) <= VALUE_LENGTH_MAX:
        return text
    return text[:VALUE_LENGTH_MAX] + "..."


def _json_value(value: Any) -> Any:
    if value is None or isinstance(value, bool | int | float):
        return value
    return _redact_and_truncate(str(value))


def _text_value(value: Any) -> str:
    text = _printable(_redact_and_truncate(str(value)))
    if text and not any(char in text for char in ' "='):
        return text
    return json.dumps(text, ensure_ascii=False)


def _printable(text: str) -> str:
    if text.isprintable():
        return text
    return text.encode("unicode_escape").decode("ascii")
