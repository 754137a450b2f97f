"""Merges the output of several tasks line by line in order of time, and follows it.

Nodes put a time stamp before each line; their clocks may differ a little.
"""

from __future__ import annotations

import heapq
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from node.base.errors import AgentUnreachable, ApiProblem
from node.cli.commands.wait import may_pass
from node.cli.task_output import Stream, last_answer

TIME = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z) ")
ROUND_S = 0.2
LOOK_S = 1.0
"""How often to ask for new tasks."""
AWAY_S = 5.0


class Line(NamedTuple):
    """A line of output; `time` is empty if the node is of an earlier release."""

    time: bytes
    stream: TimedStream
    text: bytes


@dataclass
class TimedStream(Stream):
    """One output of one task. `label`: the prefix of its lines; `lines_max`: start with this many last lines."""

    label: str = ""
    since_unix_s: float | None = None
    lines_max: int | None = None
    _read: list[Line] = field(default_factory=list, repr=False)
    _again_s: float = 0.0

    def read_patiently(self) -> list[Line]:
        """Return the next lines. While a task's node or home is away there are none, and other tasks go on."""
        if time.monotonic() < self._again_s:
            return []
        try:
            return self.read()
        except (AgentUnreachable, ApiProblem) as error:
            if may_pass(error, self.answered_at):
                self._again_s = time.monotonic() + AWAY_S
            else:
                self.give_up(error)
            return []

    def give_up(self, error: AgentUnreachable | ApiProblem) -> None:
        """Report that the output is not available; that of other tasks may be."""
        away = error.status >= 500 if isinstance(error, ApiProblem) else last_answer((self, *self.others)) is not None
        if self.answered_at is None and not away:
            raise error
        if not self.incomplete:
            print(f"fofoca: {self.label or self.job_id}: {error}", file=sys.stderr, flush=True)
        self.incomplete = self.ended = self.given_up = True

    def read(self) -> list[Line]:
        """Return the next lines; none if there are no more for now."""
        self.copy(None)
        return self._taken()

    def _taken(self) -> list[Line]:
        lines, self._read = self._read, []
        return sorted(lines, key=lambda each: each.time) if self.name == "both" else lines

    def present(self) -> Iterator[Line]:
        """Yield the lines there are now, and stop there even if more are written."""
        attempt, end = self.attempt, 0
        while True:
            self.copy_next()
            yield from (lines := self._taken())
            if self.attempt != attempt:
                attempt, end = self.attempt, self.size or 0
            if self.ended or not lines or (end and self.attempt == self.newest and self.offset >= end):
                return

    def _more(self) -> dict[str, float]:
        query: dict[str, float] = {"timestamps": 1}
        if self.since_unix_s is not None:
            query["since"] = self.since_unix_s
        if self.lines_max is not None and self.answered_at is None:
            query["tail"] = self.lines_max
        return query

    def _print(self, data: bytes) -> None:
        for line in self._lines(data):
            match = TIME.match(line)
            self._read.append(Line(match[1] if match else b"", self, line[match.end() :] if match else line))


@dataclass
class Printer:
    """Prints lines. `timestamps`: with their times."""

    timestamps: bool

    def print(self, lines: Iterable[Line]) -> None:
        """Print lines, consecutive ones of the same task at once."""
        for stream, group in groupby(lines, key=lambda each: each.stream):
            stream.write(b"".join(map(self._text, group)))

    def _text(self, line: Line) -> bytes:
        label = f"[{line.stream.label}] ".encode() if line.stream.label else b""
        return label + (line.time + b" " if self.timestamps and line.time else b"") + line.text


def print_present(streams: Sequence[TimedStream], printer: Printer) -> None:
    """Print the present output in order of time, of each task only the last lines if that is wanted."""
    by_task = [list(group) for _, group in groupby(streams, key=lambda each: (each.job_id, each.task))]
    printer.print(heapq.merge(*map(_of_task, by_task), key=lambda each: each.time))


def _of_task(streams: Sequence[TimedStream]) -> Iterable[Line]:
    lines = heapq.merge(*(each.present() for each in streams), key=lambda each: each.time)
    most = streams[0].lines_max
    return lines if most is None else deque(lines, maxlen=most)


def follow(
    streams: Sequence[TimedStream], printer: Printer, coming: Callable[[], Iterable[TimedStream] | None]
) -> list[TimedStream]:
    """Print what tasks write until they have ended and no new ones come; return all.

    `coming` returns new ones, None once there will be no more.
    """
    everything, going, looked_s = list(streams), list(streams), 0.0
    may_come = True
    while going or may_come:
        if may_come and time.monotonic() - looked_s >= LOOK_S:
            looked_s, more = time.monotonic(), coming()
            may_come = more is not None
            everything += (new := list(more or ()))
            going += new
        lines = [line for stream in going for line in stream.read_patiently()]
        printer.print(sorted(lines, key=lambda each: each.time))
        going = [stream for stream in going if not stream.ended]
        if not lines:
            time.sleep(ROUND_S)
    return everything
