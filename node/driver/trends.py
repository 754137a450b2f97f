"""Trends of load and of ended tasks, over the last hours, the last day and the last week.

Each span has even steps, a bounded number of them, and each step sums up the samples that fell into it. Has no clock:
samples come with their times.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from operator import add
from typing import NamedTuple

import msgspec


class Span(NamedTuple):
    """A number of steps, each of a number of seconds."""

    step_s: int
    steps: int


SPANS = {"hours": Span(60, 180), "day": Span(900, 96), "week": Span(3600, 168)}


class Load(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The load at one moment, or the sum of several samples.

    `waiting`: jobs in the queue, `oldest_wait_s`: for how long the oldest of them has waited; both are the leader's to
    tell. `ended`: attempts of tasks since the sample before, `failed`: those of them that went wrong by themselves.
    """

    nodes: int = 0
    containers: int = 0
    permitted_cpu_milli: int = 0
    committed_cpu_milli: int = 0
    used_cpu_milli: int = 0
    permitted_memory_bytes: int = 0
    committed_memory_bytes: int = 0
    used_memory_bytes: int = 0
    waiting: int = 0
    oldest_wait_s: int = 0
    ended: int = 0
    failed: int = 0

    def __add__(self, other: Load) -> Load:
        return Load(*map(add, msgspec.structs.astuple(self), msgspec.structs.astuple(other)))


class Step(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The `number`-th step since 1970, with the sum of its samples."""

    number: int
    samples: int = 0
    sum: Load = Load()


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Step).decode


class Trend:
    """The trend of one node, or of a cluster. Steps are kept packed: a few dozen bytes each."""

    def __init__(self, saved: Mapping[str, Sequence[bytes]] | None = None) -> None:
        """`kept`: what `dump` returned; MsgspecError where it is damaged."""
        self._steps = {name: deque((saved or {}).get(name, ()), span.steps) for name, span in SPANS.items()}
        for steps in self._steps.values():
            for step in steps:
                _decode(step)

    def dump(self) -> dict[str, list[bytes]]:
        return {name: list(steps) for name, steps in self._steps.items()}

    def add(self, unix_s: float, load: Load) -> None:
        """Take a sample. Steps of a later time go: the clock was ahead, and was set back."""
        for name, span in SPANS.items():
            steps, now = self._steps[name], Step(int(unix_s // span.step_s))
            while steps and (last := _decode(steps[-1])).number >= now.number:
                steps.pop()
                now = last if last.number == now.number else now
            steps.append(_encode(Step(now.number, now.samples + 1, now.sum + load)))

    def steps(self, span: str, unix_s: float) -> list[Step]:
        """Return the steps of a span that ends now; there is none for a time in which nobody took samples."""
        step_s, count = SPANS[span]
        first = int(unix_s // step_s) - count + 1
        return [step for step in map(_decode, self._steps[span]) if step.number >= first]
