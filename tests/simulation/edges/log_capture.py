"""Collect the log lines of all simulated agents."""

import logging
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from unittest.mock import patch

from tests.simulation.edges.clock import START_UNIX_S, Clock
from tests.simulation.edges.process import CURRENT


@dataclass(frozen=True)
class LogLine:
    unix_s: float
    host: str
    level: int
    logger: str
    message: str
    traceback: str

    def __str__(self) -> str:
        head = f"{self.unix_s - START_UNIX_S:9.3f} {self.host} {logging.getLevelName(self.level)[0]} {self.logger}"
        return f"{head}: {self.message}\n{self.traceback}".rstrip()


@contextmanager
def capture_logs(lines: list[LogLine], clock: Clock, root: str, level: int) -> Iterator[None]:
    """Append to `lines` during the block. The temporary directory `root` is omitted, because it differs by run."""

    def emit(record: logging.LogRecord) -> None:
        process = CURRENT.get()
        if process is None or not process.is_alive:
            return
        fields = "".join(f" {name}={value}" for name, value in getattr(record, "fofoca_fields", {}).items())
        message = f"{record.getMessage()}{fields}".replace(root, "")
        trace = "".join(traceback.format_exception(*record.exc_info)).replace(root, "") if record.exc_info else ""
        name = record.name.removeprefix("fofoca.")
        lines.append(LogLine(clock.unix_s(), process.host.name, record.levelno, name, message, trace))

    handler = logging.Handler()
    handler.emit = emit
    logger = logging.getLogger("fofoca")
    former_level = logger.level
    logger.setLevel(level)
    try:
        with patch.multiple(logger, handlers=[handler], propagate=False):
            yield
    finally:
        logger.setLevel(former_level)
