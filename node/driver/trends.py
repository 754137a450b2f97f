"""Time series of load and finished tasks over the last hours, day and week.

Each span has a fixed number of equal steps, and each step sums the samples that fall into it. This module reads no
clock, because samples carry their own times.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from operator import add
from typing import NamedTuple

import msgspec


class Span(NamedTuple):
    """The step length and the number of steps of a time series."""

    step_s: int
    steps: int


SPANS = {"hours": Span(step_s=60, steps=180), "day": Span(step_s=900, steps=96), "week": Span(step_s=3600, steps=168)}


class LoadSample(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The load at one point in time, or the sum of several samples."""

    nodes: int = 0
    containers: int = 0
    permitted_cpu_milli: int = 0
    committed_cpu_milli: int = 0
    used_cpu_milli: int = 0
    permitted_memory_bytes: int = 0
    committed_memory_bytes: int = 0
    used_memory_bytes: int = 0
    waiting: int = 0
    """The number of queued jobs, as reported by the queue leader."""
    oldest_wait_s: int = 0
    """How long the oldest queued job has waited, as reported by the queue leader."""
    ended: int = 0
    """The number of attempts that finished since the previous sample."""
    failed: int = 0
    """The number of those attempts that failed on their own."""

    def __add__(self, other: LoadSample) -> LoadSample:
        return LoadSample(*map(add, msgspec.structs.astuple(self), msgspec.structs.astuple(other)))


class TrendStep(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The sum of the samples in step `number`, counted from the Unix epoch."""

    number: int
    samples: int = 0
    sum: LoadSample = LoadSample()


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(TrendStep).decode


class Trend:
    """The time series of one node or of the cluster. Steps are stored encoded, at a few dozen bytes each."""

    def __init__(self, saved: Mapping[str, Sequence[bytes]] | None = None) -> None:
        """Restore a trend from `saved`, the output of `dump`. Raises MsgspecError if that is damaged."""
        saved = saved or {}
        self._steps = {name: deque(saved.get(name, ()), maxlen=span.steps) for name, span in SPANS.items()}
        for steps in self._steps.values():
            for step in steps:
                _decode(step)  # only to detect damage

    def dump(self) -> dict[str, list[bytes]]:
        return {name: list(steps) for name, steps in self._steps.items()}

    def add(self, unix_s: float, load: LoadSample) -> None:
        """Add a load sample to each time series.

        Samples with a later time are discarded, because they mean that the clock was set back.
        """
        for name, span in SPANS.items():
            steps = self._steps[name]
            current = TrendStep(int(unix_s // span.step_s))
            while steps:
                last = _decode(steps[-1])
                if last.number < current.number:
                    break
                steps.pop()
                if last.number == current.number:
                    current = last
            steps.append(_encode(TrendStep(current.number, current.samples + 1, current.sum + load)))

    def steps(self, span: str, unix_s: float) -> list[TrendStep]:
        """Return the load history for the period named `span` that ends at `unix_s`, as one entry per time step.

        Steps without samples are omitted.
        """
        step_s, count = SPANS[span]
        first = int(unix_s // step_s) - count + 1
        return [step for step in map(_decode, self._steps[span]) if step.number >= first]
