"""Merge the output of several tasks line by line in timestamp order, and follow it.

Each node adds timestamps to its own lines, so the order is subject to clock skew.
"""

import heapq
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from itertools import groupby
from typing import NamedTuple

from fofoca_cli.support.waiting import is_retryable
from fofoca_cli.task_output import Stream, last_response_time
from node.base.errors import AgentUnreachable, ApiProblem

TIME = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z) ")
POLL_INTERVAL_S = 0.2
DISCOVERY_INTERVAL_S = 1.0
"""The interval between checks for new tasks."""
UNREACHABLE_RETRY_S = 5.0


class Line(NamedTuple):
    """A line of output. `time` is empty if the line has no timestamp."""

    time: bytes
    stream: TimedStream
    text: bytes


@dataclass
class TimedStream(Stream):
    """One output stream of a task, read as timestamped lines."""

    since_unix_s: float | None = None
    lines_max: int | None = None
    """If set, start with this many lines from the end."""
    _read: list[Line] = field(default_factory=list, repr=False)
    _retry_at_s: float = 0.0

    def read_if_reachable(self) -> list[Line]:
        """Return the next lines.

        Return none while the task's node or home node is unreachable, so that other tasks can continue.
        """
        if time.monotonic() < self._retry_at_s:
            return []
        try:
            return self.read()
        except (AgentUnreachable, ApiProblem) as error:
            if is_retryable(error, self.last_response_at):
                self._retry_at_s = time.monotonic() + UNREACHABLE_RETRY_S
            else:
                self.give_up(error)
            return []

    def give_up(self, error: AgentUnreachable | ApiProblem) -> None:
        """Report that this task's output is unavailable. The output of other tasks may still be available."""
        if isinstance(error, ApiProblem):
            unreachable = error.status >= 500
        else:
            unreachable = last_response_time((self, *self.others)) is not None
        if self.last_response_at is None and not unreachable:
            raise error
        if not self.incomplete:
            print(f"fofoca: {self.label or self.job_id}: {error}", file=sys.stderr, flush=True)
        self.incomplete = self.ended = self.given_up = True

    def read(self) -> list[Line]:
        """Return the next lines, or an empty list if none are available yet."""
        self.copy(wait_s=None)
        return self._take_lines()

    def _take_lines(self) -> list[Line]:
        lines, self._read = self._read, []
        if self.name != "both":
            return lines
        return sorted(lines, key=lambda line: line.time)

    def existing_lines(self) -> Iterator[Line]:
        """Yield the lines that exist now, and ignore lines that are written meanwhile."""
        attempt = self.attempt
        end = 0
        while True:
            self.copy_next()
            lines = self._take_lines()
            yield from lines
            if self.attempt != attempt:
                attempt = self.attempt
                end = self.size or 0
            if self.ended or not lines or (end and self.attempt == self.newest and self.offset >= end):
                return

    def _extra_query(self) -> dict[str, float]:
        query: dict[str, float] = {"timestamps": 1}
        if self.since_unix_s is not None:
            query["since"] = self.since_unix_s
        if self.lines_max is not None and self.last_response_at is None:
            query["tail"] = self.lines_max
        return query

    def _print(self, data: bytes) -> None:
        for line in BytesIO(data):
            if match := TIME.match(line):
                self._read.append(Line(match[1], self, line[match.end() :]))
            else:
                self._read.append(Line(b"", self, line))


@dataclass
class Printer:
    """Prints lines with their labels, and with their timestamps if `timestamps` is true."""

    timestamps: bool

    def print(self, lines: Iterable[Line]) -> None:
        """Print the lines, with one write for consecutive lines of the same stream."""
        for stream, group in groupby(lines, key=lambda line: line.stream):
            stream.write(b"".join(map(self._text, group)))

    def _text(self, line: Line) -> bytes:
        label = f"[{line.stream.label}] ".encode() if line.stream.label else b""
        timestamp = line.time + b" " if self.timestamps and line.time else b""
        return label + timestamp + label.join(line.text.splitlines(keepends=True))


def print_existing(streams: Sequence[TimedStream], printer: Printer) -> None:
    """Print the existing output in timestamp order, limited to the last `lines_max` lines per task if that is set."""
    by_task = [list(group) for _, group in groupby(streams, key=lambda stream: (stream.job_id, stream.task))]
    printer.print(heapq.merge(*map(_task_lines, by_task), key=lambda line: line.time))


def _task_lines(streams: Sequence[TimedStream]) -> Iterable[Line]:
    lines = heapq.merge(*(stream.existing_lines() for stream in streams), key=lambda line: line.time)
    limit = streams[0].lines_max
    return lines if limit is None else deque(lines, maxlen=limit)


def follow(
    streams: Sequence[TimedStream], printer: Printer, poll_new_streams: Callable[[], Iterable[TimedStream] | None]
) -> list[TimedStream]:
    """Print the streams until all have ended and no more are expected. Return all streams that were followed.

    `poll_new_streams` returns newly started streams, or None when there will be no more.
    """
    all_streams = list(streams)
    active = list(streams)
    last_poll_s = 0.0
    expect_more = True
    while active or expect_more:
        if expect_more and time.monotonic() - last_poll_s >= DISCOVERY_INTERVAL_S:
            last_poll_s = time.monotonic()
            more = poll_new_streams()
            expect_more = more is not None
            new_streams = list(more or ())
            all_streams += new_streams
            active += new_streams
        lines = [line for stream in active for line in stream.read_if_reachable()]
        printer.print(sorted(lines, key=lambda line: line.time))
        active = [stream for stream in active if not stream.ended]
        if not lines:
            time.sleep(POLL_INTERVAL_S)
    return all_streams
