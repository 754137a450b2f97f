"""Assign calls to warm workers, and decide when workers start and stop.

A large result stays on its worker, which is preferred for the calls that need it. It moves to the file store before
the worker stops for any reason that leaves time for that. Only the loss of the whole task repeats a finished call.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterator
from itertools import islice
from typing import Any
from weakref import ref

from fofoca.errors import OutOfMemory
from fofoca.functions.machine.graph import Graph
from fofoca.functions.machine.model import Call, CancelJob, Outcome, Preserve, Source, StartWorker, Wake, Warn, Worker

ATTEMPTS_MAX = 3
"""The number of workers that a call may lose, because it may be the cause. The same limit applies to failed starts."""
LOOKAHEAD = 256
"""The number of waiting calls among which a worker looks for one whose inputs it has."""
SIBLINGS_MAX = 16
"""The largest number of inputs of one call that are preferably computed on one worker."""
GENERATIONS = 2
"""The number of levels in a tree of calls that influence the choice of a worker for a leaf."""
TRANSFER_BYTES_PER_S = 200 << 20
"""The assumed speed between workers. A worker stays idle for as long as a transfer would take before it starts one."""


class WarmQueue:
    """The calls and the workers of one executor. A worker stops after `keep_s` without a call."""

    repetitions_max = ATTEMPTS_MAX - 1

    def __init__(self, graph: Graph, pool: Any, keep_s: float, *, has_initializer: bool = False) -> None:
        self.keep_s = keep_s
        self.workers: dict[Worker, None] = {}
        self.workers_max = 1
        self.backlog: OrderedDict[Call, None] = OrderedDict()
        """The calls whose inputs have finished."""
        self._graph = graph
        self._pool = pool
        self._has_initializer = has_initializer
        self._has_large_values = False
        self._failed_starts = 0
        self._losses: list[str] = []
        """The warnings about lost workers, which the next call issues."""

    # --- Calls

    def add(self, call: Call, workers_max: int) -> None:
        if not self.backlog:  # Failed starts may have lowered the limit.
            self.workers_max = workers_max
        call.queue = self
        call.value.is_warm = True
        for need in call.needs:
            call.claims |= {need.job_id} if need.job_id or need.call is None else need.call.claims
        self._graph.add(call)
        self._graph.hurry(call.needs)

    def enqueue(self, call: Call) -> None:
        if call.awaited or call in self.backlog:
            return
        self.backlog[call] = None
        if call.is_stored:  # It has had a worker before.
            self.backlog.move_to_end(call, last=False)
        self._has_large_values |= any(need.content.member for need in call.needs)
        self._grow()

    def remove(self, call: Call) -> None:
        self.backlog.pop(call, None)

    def stop_call(self, call: Call) -> bool:
        for worker in self.workers:
            if worker.call is call:
                worker.is_cancelled = True
                self.expire(worker)
                self._graph.actions.append(CancelJob(worker.job))
        return True

    def cancel_waiting(self, calls: list[Call]) -> None:
        """Cancel those of the calls that wait, except for the first call of each worker that is about to take it."""
        idle_workers = sum(bool(worker.is_placed) and worker.call is None for worker in self.workers)
        spared = set(islice(self.backlog, idle_workers))
        for call in reversed(calls):
            if call.is_waiting and call not in spared:
                self._graph.cancel(call)

    def close(self) -> None:
        """Stop each worker as soon as it has no call."""
        self.keep_s = 0.0
        self._graph.actions.append(Wake(self._pool))

    # --- Starting workers

    def _grow(self) -> None:
        self._graph.actions.append(Wake(self._pool))
        if len(self.workers) < self.workers_max:
            idle = sum(not (worker.call or worker.first_call or worker.is_stopping) for worker in self.workers)
            for _ in range(min(len(self.backlog) - idle, self.workers_max - len(self.workers))):
                self._start(Worker(self._pool))

    def _start(self, worker: Worker) -> None:
        self.workers[worker] = None
        self._graph.actions.append(StartWorker(worker))

    def is_wanted(self, worker: Worker) -> bool:
        """Return whether a worker that is not running yet is still needed. Otherwise, it is removed."""
        is_reserved = worker.first_call is not None and not worker.first_call.is_finished
        if is_reserved or self.backlog or (worker.is_placed and self.keep_s):
            return True
        self.left(worker)
        return False

    def started(self) -> None:
        self._failed_starts = 0

    def failed_to_start(self, worker: Worker, error: Exception, *, is_permanent: bool) -> None:
        """Try again, continue with fewer workers, or fail the waiting calls if no worker is left."""
        self._failed_starts += 1
        self._free_first_call(worker)
        others = sum(other is not worker and not other.is_stopping for other in self.workers)
        if is_permanent or self._failed_starts >= ATTEMPTS_MAX:
            if others:
                self.workers_max = others
            else:
                self._failed_starts = 0
                for call in list(self.backlog):
                    self._graph.finish(call, Outcome([], error))
        self.left(worker)

    # --- Running calls

    def next_step(self, worker: Worker, now: float) -> Call | float | None:
        """Return an idle worker's next call, the seconds for which it should wait, or None if it should stop."""
        if worker.is_cancelled:
            return None
        call, worker.first_call = worker.first_call, None
        if call is not None and not call.is_finished and self._take(worker, call):
            return call
        while self.backlog:
            call, delay_s = self._choose(worker)
            worker.declined_at = now if worker.declined_at is None else worker.declined_at
            if now < worker.declined_at + delay_s:
                return worker.declined_at + delay_s - now
            del self.backlog[call]
            if self._take(worker, call):
                return call
        worker.declined_at = None
        worker.idle_since = now if worker.idle_since is None else worker.idle_since
        if now < worker.idle_since + self.keep_s:
            return worker.idle_since + self.keep_s - now
        if self.keep_s and self._has_initializer:
            self._note_loss(worker, f"was idle for longer than keep_warm ({self.keep_s:g} s).")
        return None

    def _choose(self, worker: Worker) -> tuple[Call, float]:
        """Return the best waiting call for a worker, and the time for which it should be left to another worker."""
        if worker.has_state and not self._has_large_values:  # A first call may have the first large value.
            return next(iter(self.backlog)), 0.0

        def rank(call: Call) -> tuple[int, bool, list[int]]:
            held_bytes = Counter[Worker]()
            for need in call.needs:
                if (source := need.content.large_source) is not None:
                    held_bytes.update(dict.fromkeys(source.workers, source.size_bytes))
            disadvantage_bytes = max(held_bytes.values(), default=0) - held_bytes[worker]
            rivals = [-1 if worker.job.id in each.claims else len(each.claims) for each in _consumers(call)]
            # A call with inputs comes first, because it may free them.
            return disadvantage_bytes, not held_bytes, rivals + [0] * (GENERATIONS - len(rivals))

        best = min(islice(self.backlog, LOOKAHEAD), key=rank)
        return best, rank(best)[0] / TRANSFER_BYTES_PER_S

    def _take(self, worker: Worker, call: Call) -> bool:
        """Assign a call to a worker, unless one of its inputs has been lost in the meantime."""
        call.is_waiting = True
        if not self._graph.check_inputs(call) or call.awaited:
            return False
        self.remove(call)
        worker.call = call
        worker.idle_since = worker.declined_at = None
        call.job = worker.job
        call.value.job_id = worker.job.id
        for consumer in _consumers(call):
            consumer.claims.add(worker.job.id)
        call.is_waiting = False
        call.is_stored = call.is_started = True
        return True

    def give_back(self, worker: Worker) -> None:
        """Make the call of a worker wait again, for example because an input was lost during its transfer."""
        call, worker.call = worker.call, None
        if call is None:
            return
        if call.next >= call.end or (call.outcome is not None and (call.batch is None or not call.work.keep_going)):
            self._graph.finish(call, call.outcome or Outcome([]))
        else:
            self._graph.requeue(call)

    def received(self, worker: Worker, outcome: Outcome) -> None:
        """Accept the outcome of the next calls that a worker has run."""
        call = worker.call
        assert call is not None
        worker.has_state = True
        source = outcome.content.large_source
        if source is not None:
            self._has_large_values = True
            self.add_copy(worker, source)
        self._accept(call, outcome, worker)

    def _accept(self, call: Call, outcome: Outcome, worker: Worker) -> None:
        if call.is_finished:
            return
        call.losses = 0
        self._graph.actions += (Warn(call.work, text) for text in self._losses)
        self._losses = []
        if call.batch is None:
            call.outcome = outcome
            return
        call.outcome = None if outcome.error is None else Outcome([], outcome.error)
        large = self._graph.deliver(call, outcome, call.next, call.next + outcome.calls)
        if large is not None:
            self._protect(worker, large.content.source, can_repeat=large.recipe is not None)

    def finished(self, worker: Worker) -> None:
        """Finish the call of a worker. A batch that has stopped at an exception has that for its remaining calls."""
        call, worker.call = worker.call, None
        assert call is not None
        self._graph.finish(call, call.outcome or Outcome([]))
        value = call.value
        can_repeat = value.recipe is not None and value.repetitions < self.repetitions_max
        self._protect(worker, value.content.large_source, can_repeat=can_repeat)

    # --- Copies of results

    def add_copy(self, worker: Worker, source: Source) -> None:
        worker.sources[source.name] = ref(source)
        if worker not in source.workers:
            source.workers.append(worker)

    def _protect(self, worker: Worker, source: Source | None, *, can_repeat: bool) -> None:
        if source is not None and (source.is_endangered or not can_repeat):
            self._graph.actions.append(Preserve(worker, source))

    def expire(self, worker: Worker) -> None:
        """Preserve the results that only this worker has, including later ones, because it may stop soon."""
        worker.is_expiring = True
        for source in worker.live_sources():
            self._protect(worker, source, can_repeat=True)

    def spill(self, worker: Worker) -> list[Source]:
        """Preserve the results of a worker whose disk is filling up. Return those to pass to `remove_copy` then."""
        sources = worker.live_sources()
        self._graph.actions += (Preserve(worker, source) for source in sources)
        return sources

    def take_unused(self, worker: Worker) -> list[str]:
        """Return the names of the archives that a worker should delete."""
        used = {source.name for source in worker.live_sources() if source.unreleased}
        unused = [name for name in worker.sources if name not in used]
        for name in unused:
            remove_copy(worker, worker.sources.pop(name)())
        return unused

    # --- Stopping workers

    def stopping(self, worker: Worker, *, has_yielded: bool = False) -> None:
        """Preserve the results of a worker that takes no further call."""
        worker.is_stopping = True
        if has_yielded:
            self._note_loss(worker, "yielded to a waiting job or left a cordoned node.")
            self.give_back(worker)
        self.expire(worker)

    def lost(self, worker: Worker, reason: Exception) -> None:
        """Repeat or fail the call that a worker was running when its process or its node failed."""
        worker.is_stopping = True
        call = worker.call
        is_out_of_memory = isinstance(reason, OutOfMemory)
        leak = "ran out of memory. If this repeats, check the function for a memory leak, or request more memory."
        event = leak if is_out_of_memory else f"stopped unexpectedly. {reason}"
        if worker.is_cancelled:
            event = "was stopped, because its call was cancelled."
        elif call is None or call.is_finished or call.next >= call.end or (call.outcome and call.batch is None):
            pass
        elif is_out_of_memory and worker.has_state:  # Earlier calls may have held the memory.
            worker.call = None
            call.is_started = False
            self._start(Worker(self._pool, first_call=call))
        else:
            call.losses += 1
            if is_out_of_memory or call.losses >= ATTEMPTS_MAX:
                if call.losses > 1:
                    reason.add_note(f"The call was tried on {call.losses} workers.")
                self._accept(call, Outcome([], reason), worker)
            elif call.losses == 1:
                worker.has_state = True
                event += f" The {call.work.describe(call.next)} had started, and runs again."
        self._note_loss(worker, event)
        self.left(worker)

    def _note_loss(self, worker: Worker, event: str) -> None:
        if worker.has_state:
            state = f"The state of the warm worker {worker.job.id} is lost, and its calls run on another."
            self._losses.append(f"{state} It {event}")

    def left(self, worker: Worker) -> None:
        """Remove a worker that has stopped."""
        for source in worker.live_sources():
            remove_copy(worker, source)
        self.workers.pop(worker, None)
        self.give_back(worker)
        self._free_first_call(worker)
        self._grow()

    def _free_first_call(self, worker: Worker) -> None:
        call, worker.first_call = worker.first_call, None
        if call is not None:
            self._graph.requeue(call)


def _consumers(call: Call) -> Iterator[Call]:
    """Yield a call that needs this one, and then one that needs that."""
    for _ in range(GENERATIONS):
        consumer = next(iter(call.value.dependents), None)
        if consumer is None or len(consumer.needs) > SIBLINGS_MAX:
            return
        yield consumer
        call = consumer


def remove_copy(worker: Worker, source: Source | None) -> None:
    if source is not None and worker in source.workers:
        source.workers.remove(worker)
