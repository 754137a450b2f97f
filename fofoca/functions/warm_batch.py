"""Find the call that has killed the warm workers of a batch, so that it fails alone."""

from __future__ import annotations

import pickle
from dataclasses import replace

from fofoca.errors import DependencyFailed, JobFailed
from fofoca.functions.map_results import Batch
from fofoca.functions.payload import Outcome
from fofoca.functions.warm_pool import WarmCall, WarmPool


class WarmBatch:
    """The `Receiver` of a batch on warm workers. After a crash, it runs the calls one by one until one crashes."""

    def __init__(self, batch: Batch, pool: WarmPool, workers_max: int) -> None:
        self._batch = batch
        self._pool = pool
        self._workers_max = workers_max
        self._part = range(batch.size)
        self.mark_started = batch.mark_started
        self.deliver_early = batch.deliver_early

    def start(self, call: WarmCall) -> None:
        self._template = replace(call, receiver=self._batch)  # `self` would form a cycle that retains the arguments.
        self._pool.add(call, self._workers_max)

    def deliver(self, outcomes: list[Outcome], *, has_crashed: bool = False) -> None:
        end = self._part.stop
        if end == self._batch.size or (outcomes[0].error is not None and not self._template.keep_going):
            self._batch.deliver(outcomes, self._part.start)
        else:
            self._batch.add(outcomes[0], self._part.start, end)
            self._run(range(end, self._batch.size if has_crashed else end + 1))

    def fail(self, error: BaseException | None) -> None:
        has_crashed = isinstance(error, JobFailed) and not isinstance(error, DependencyFailed)
        if not (has_crashed and self._batch.future._is_started):
            self._batch.fail(error)
        elif len(self._part) == 1:
            self.deliver([Outcome([], error)], has_crashed=True)
        else:
            self._run(range(self._batch.received, self._batch.received + 1))

    def _run(self, part: range) -> None:
        self._part = part
        sections = [*self._template.sections, pickle.dumps((part.start, part.stop))]
        if not self._batch.future.done():
            self._pool.add(replace(self._template, receiver=self, sections=sections), self._workers_max)
