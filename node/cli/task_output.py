"""Prints what tasks write, complete and in order; what is missing is reported.

If the reader of a stream is slow, the nodes are told, so that the tasks' commands wait. With `held` (this command made
the job) they wait for as long as it takes, else only while anything is read at all.
"""

from __future__ import annotations

import json
import os
import select
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from node.base.client.api_client import Agents, Answer
from node.base.errors import AgentUnreachable, ApiProblem
from node.cli.commands.wait import RETRY_S, UNAVAILABLE, may_pass

CHUNK_BYTES = 1 << 20
FOLLOW_WAIT_S = 10.0
BETWEEN_ROUNDS_S = 0.2
PREFIX_LINE_BYTES_MAX = 64 * 1024
HOLD_S = 4.0
"""How often nodes are told of a slow reader: well within the time for which a command waits."""
REST_S = 20.0
"""How long to ask for the rest of the output when an agent ends midway: others, and the same one again."""


def follow_all(streams: Sequence[Stream]) -> None:
    """Print what tasks write until they have ended. After an error it can be called again, and continues."""
    going = [stream for stream in streams if not stream.ended]
    while going:
        for stream in going:
            stream.together = going
        # A single stream is a long poll; several are polled in turn.
        wait_s = FOLLOW_WAIT_S if len(going) == 1 else None
        moved = [stream.copy(wait_s) for stream in going]
        for stream in going:
            if stream.ended:
                stream.finish()
        going = [stream for stream in going if not stream.ended]
        if not any(moved) and wait_s is None:
            time.sleep(BETWEEN_ROUNDS_S)


def follow_patiently(streams: Sequence[Stream]) -> None:
    """Like `follow_all`, but continue across restarts of agents. Output that stays unavailable is reported."""
    while any(not stream.ended for stream in streams):
        try:
            follow_all(streams)
        except (AgentUnreachable, ApiProblem) as error:
            if may_pass(error, last_answer(streams)):
                time.sleep(RETRY_S)
                continue
            for stream in streams:
                if not stream.ended:
                    stream.give_up(error)


def last_answer(streams: Iterable[Stream]) -> float | None:
    """Return the time of a node's last answer; None if there was none."""
    return max((each.answered_at for each in streams if each.answered_at is not None), default=None)


@dataclass
class Stream:
    """One output of one task, and how much of it has been printed.

    `attempt`: 0 is the newest that wrote anything. `alone`: print no later attempts. `incomplete`: something is
    missing. `others`: the other streams of the same command.
    """

    agents: Agents
    job_id: int
    task: int
    name: str
    prefixed: bool
    descriptor: int = 1
    attempt: int | str = 0
    alone: bool = False
    held: bool = False
    offset: int = 0
    size: int | None = None
    newest: int = 0
    ended: bool = False
    incomplete: bool = False
    answered_at: float | None = None
    together: Sequence[Stream] = ()
    others: Sequence[Stream] = field(default=(), repr=False, compare=False)
    given_up: bool = False
    _rest: bytes = field(default=b"", repr=False)

    def copy(self, wait_s: float | None) -> bool:
        """Print the next piece; False if there is nothing more for now."""
        before = self.attempt, self.offset
        answer = self._ask(CHUNK_BYTES, wait_s)
        self.answered_at = time.monotonic()
        self.attempt = int(answer.headers.get("x-attempt", 0))
        self.newest = int(answer.headers.get("x-newest-attempt", self.attempt))
        self.offset = int(answer.headers.get("x-next-offset", self.offset + len(answer.body)))
        self.size = int(answer.headers["x-size"]) if "x-size" in answer.headers else None
        self.ended = answer.headers.get("x-ended") == "1"
        for gap in self._gaps(answer, *before):
            self.finish()
            self._tell_of(gap)
        self._print(answer.body)
        return bool(answer.body)

    def copy_present(self) -> None:
        """Print what there is now, and stop there even if more is written."""
        more = self.copy_next()
        size = self.size
        while more and not self.ended and (size is None or self.offset < size):
            more = self.copy_next()
        self.finish()

    def copy_next(self) -> bool:
        """Print the next piece of what there is, even if the agent that was asked has ended."""
        while True:
            try:
                return self.copy(None)
            except (AgentUnreachable, ApiProblem) as error:
                if not self._may_come_back(error):
                    self.give_up(error)
                    return False
            time.sleep(RETRY_S)

    def _may_come_back(self, error: AgentUnreachable | ApiProblem) -> bool:
        """Whether a node that answered a moment ago may answer again. After one wait in vain no other is tried."""
        here = isinstance(error, AgentUnreachable)
        answered_at = last_answer(each for each in (self, *self.others) if here or each.job_id == self.job_id)
        if answered_at is None or any(each.given_up for each in self.others):
            return False
        return may_pass(error, answered_at) and time.monotonic() - answered_at < REST_S

    def give_up(self, error: AgentUnreachable | ApiProblem) -> None:
        """Report that the rest is not available. Raises the error if nothing was printed."""
        refused = isinstance(error, ApiProblem) and error.status != UNAVAILABLE
        if refused or last_answer((self, *self.others)) is None:
            raise error
        output = self.name + (f" of task {self.task}" if self.prefixed else "")
        print(f"fofoca: The rest of {output} is unavailable: {error}", file=sys.stderr, flush=True)
        self.incomplete = self.ended = self.given_up = True

    def finish(self) -> None:
        """Print an unfinished last line."""
        if self._rest:
            self.write(self._label() + self._rest + b"\n")
            self._rest = b""

    def hold(self) -> None:
        """Have the task's command wait for this reader."""
        try:
            self._ask(1, None)
        except (AgentUnreachable, ApiProblem):
            return  # the next piece will tell

    def _ask(self, limit: int, wait_s: float | None) -> Answer:
        return self.agents.get(
            f"/v1/jobs/{self.job_id}/logs",
            task=self.task,
            stream=self.name,
            offset=self.offset,
            limit=limit,
            wait_s=wait_s,
            attempt=self.attempt or None,
            alone=1 if self.alone else None,
            whole=1,
            **self._more(),
        )

    def _more(self) -> dict[str, float]:
        """What else is asked for."""
        return {}

    def _gaps(self, answer: Answer, attempt: int | str, offset: int) -> list[dict[str, Any]]:
        if "x-gaps" in answer.headers:
            return list(json.loads(answer.headers["x-gaps"]))
        start = self.offset - len(answer.body)
        if self.name == "both" or attempt != self.attempt or start <= offset:
            return []
        why = "they were dropped, and a node running an older release did not forward the reason"
        return [{"stream": self.name, "start": offset, "end": start, "why": why, "attempt": self.attempt}]

    def _tell_of(self, gap: dict[str, Any]) -> None:
        """Say that the last output on a lost node may be missing. That is no failure if another attempt followed."""
        output = gap["stream"] + (f" of task {self.task}" if self.prefixed else "")
        output += f" of attempt {gap['attempt']}" if self.newest > 1 else ""
        if gap["end"] is None:
            text = f"Any {output} after byte {gap['start']:,} is unavailable: {gap['why']}"
        else:
            count = gap["end"] - gap["start"]
            text = f"{count:,} bytes of {output} between byte {gap['start']:,} and byte {gap['end']:,} are missing: "
            text += gap["why"]
        print(f"fofoca: {text}", file=sys.stderr, flush=True)
        self.incomplete |= gap["end"] is not None or self.alone or gap["attempt"] == self.newest

    def _print(self, data: bytes) -> None:
        if self.prefixed:
            data = b"".join(self._label() + line for line in self._lines(data))
        self.write(data)

    def _label(self) -> bytes:
        return f"[{self.task}] ".encode()

    def _lines(self, data: bytes) -> Iterator[bytes]:
        lines = (self._rest + data).splitlines(keepends=True)
        self._rest = b""
        if lines and not lines[-1].endswith((b"\n", b"\r")) and len(lines[-1]) < PREFIX_LINE_BYTES_MAX:
            self._rest = lines.pop()
        yield from lines

    def write(self, data: bytes) -> None:
        if data:
            write_patiently(self.descriptor, data, self._hold_all, always=self.held)

    def _hold_all(self) -> None:
        for stream in self.together or (self,):
            if not stream.ended:
                stream.hold()


def write_patiently(descriptor: int, data: bytes, meanwhile: Callable[[], None], *, always: bool) -> None:
    """Write all data, however slowly it is read, and call `meanwhile` every few seconds.

    `always`: call it even while nothing is read. Never blocks in a write: a pipe that is ready takes PIPE_BUF bytes at
    once.
    """
    left, ready, done_at = memoryview(data), select.poll(), time.monotonic()
    ready.register(descriptor, select.POLLOUT)
    while left:
        writable = bool(ready.poll(HOLD_S * 1000))
        if writable:
            left = left[os.write(descriptor, left[: select.PIPE_BUF]) :]
        if (writable or always) and time.monotonic() - done_at >= HOLD_S:
            meanwhile()
            done_at = time.monotonic()
