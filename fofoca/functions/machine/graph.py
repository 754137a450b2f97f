"""Calls and their values: dependencies, outcomes, cancellation, release, and the repetition of lost values."""

from collections import deque
from collections.abc import Iterable, Sequence
from concurrent.futures import CancelledError
from dataclasses import replace
from weakref import ref

from fofoca.errors import DependencyFailed, ResultLost
from fofoca.functions.machine.model import (
    Action,
    Call,
    CancelJob,
    Content,
    Delete,
    Deliver,
    Finish,
    Outcome,
    Piece,
    Recipe,
    Source,
    Value,
    Warn,
)

DEPTH_MAX = 32
"""The length of a chain of recipes at which a value is stored in the cluster instead."""


class Graph:
    """The calls of all executors, which can depend on each other."""

    def __init__(self) -> None:
        self.actions: list[Action] = []
        self._finished: deque[Value] = deque()
        """The values whose dependents have not been updated. A chain can be longer than the recursion limit."""

    # --- Dependencies

    def add(self, call: Call) -> None:
        """Accept a call, and pass it to its queue if it has one."""
        call.value.call = call
        for need in call.needs:
            need.dependents[call] = None
        if call.queue is not None:
            self.requeue(call)

    def requeue(self, call: Call) -> None:
        """Make an unfinished call wait for a worker or a job."""
        if not call.is_finished and call.queue is not None:
            call.is_waiting = True
            call.is_started = False
            if self.check_inputs(call):
                call.queue.enqueue(call)

    def check_inputs(self, call: Call) -> bool:
        """Repeat a call's lost inputs, and update `awaited`. If an input has no value, fail it and return False."""
        for need in call.needs:
            error = _dependency_error(need) or self.demand(need)
            if error is not None:
                self.finish(call, Outcome([], error))
            if call.is_finished:  # A repetition can also fail at once.
                return False
        call.awaited = {need for need in call.needs if need.call is not None}
        return not call.is_finished

    def hurry(self, values: Iterable[Value]) -> None:
        """Submit the calls of these values, and those that they need, without waiting for calls to share a job with."""
        pending = list(values)
        while pending:
            call = pending.pop().call
            if call is not None and call.is_waiting and not call.is_urgent and call.queue is not None:
                call.is_urgent = True
                call.queue.enqueue(call)
                pending += call.needs

    def hold_uploads(self, call: Call, uploads: Iterable[Source]) -> None:
        """Protect a job's arguments from eviction until the call has succeeded, because a rerun needs them."""
        for upload in uploads:
            upload.unsuccessful_calls += 1
            if not call.is_finished:
                call.uploads.append(upload)

    # --- Outcomes

    def cancel(self, call: Call) -> bool:
        """Cancel a call and its job. Return False if it shares the job with unfinished calls."""
        if call.is_finished or call.is_waiting:
            pass
        elif call.queue is not None:
            if not call.queue.stop_call(call):
                return False
        elif call.position is not None:
            return False
        elif call.job is not None:
            self.actions.append(CancelJob(call.job))
        self.finish(call, None)
        return True

    def report(self, call: Call, outcomes: Sequence[Outcome]) -> None:
        """Finish a call or a batch with the result of its task. The last outcome stands for the calls without one.

        The results of jobs arrive in any order, so this is deferred until those of the relevant inputs have arrived.
        """
        last = outcomes[-1]
        failed_id = last.error.job_id if isinstance(last.error, DependencyFailed) else None
        causes = [need for need in call.needs if need.has_own_job and need.job_id == failed_id]
        has_used_inputs = any(outcome.error is None for outcome in outcomes)
        if (has_used_inputs and call.awaited) or any(need.call is not None for need in causes):
            call.deferred = outcomes
            return
        if last.error is not None and causes:
            last.error.__cause__ = last.error.__cause__ or next(filter(None, map(_cause_of, causes)), None)
        start = 0
        for outcome in outcomes[:-1]:
            self.deliver(call, outcome, start, start + outcome.calls)
            start += outcome.calls
        if call.batch is not None:
            self.deliver(call, last, start, call.end)
        self.finish(call, last if call.batch is None else Outcome([]))

    def deliver(self, call: Call, outcome: Outcome, start: int, end: int) -> Value | None:
        """Accept the outcome of a range of a batch's calls, unless all have one. Return its value if it is large."""
        if call.is_finished or (call.end and end <= call.next):
            return None
        large = None
        if outcome.content.member:
            large = Value(outcome.content)
            large.recipe = self._recipe(call, start, large)
        self._put(call, Piece(outcome, max(0, end - start), call.next - start, large))
        call.next = end
        call.has_failures |= outcome.error is not None
        return large

    def _put(self, call: Call, piece: Piece | None) -> None:
        self.actions.append(Deliver(call.batch, call.work, call.deliveries, piece))
        call.deliveries += 1

    def finish(self, call: Call, outcome: Outcome | None) -> None:
        """Give a call, or the remaining calls of a batch, their outcome. None means that they were cancelled."""
        if call.is_finished:
            return
        value = call.value
        value.is_cancelled = outcome is None
        if call.batch is not None:
            error = CancelledError() if outcome is None else outcome.error
            if error is not None:
                self.deliver(call, Outcome([], error), call.next, call.end)
            self._put(call, None)
            outcome = outcome and Outcome([])
        elif outcome is None:
            call.has_failures = True
        elif outcome.error is not None:
            value.error = outcome.error
            call.has_failures = True
        else:
            value.content = outcome.content
            if outcome.content.member:
                value.recipe = value.recipe or self._recipe(call, call.next, value)
        future, work = call.future, call.work
        self._retire(call)
        if future is not None:
            self.actions.append(Finish(future, work, outcome))
        self._finished.append(value)
        if len(self._finished) == 1:
            while self._finished:
                self._update_dependents(self._finished[0])
                self._finished.popleft()

    def _retire(self, call: Call) -> None:
        """Drop a finished call's references, which would retain its arguments."""
        call.is_finished = call.is_stored = True
        if call.queue is not None:
            call.queue.remove(call)
        for upload in () if call.has_failures else call.uploads:
            upload.unsuccessful_calls -= 1
        for need in call.needs:
            need.dependents.pop(call, None)
            if not call.has_failures and need.content.source is not None:
                need.content.source.undelivered.discard(need.content.member)
            self._free_if_unused(need)
        call.value.call = call.future = call.batch = call.outcome = call.queue = None
        call.work = call.work._replace(sections=(), blobs=(), code=None)
        call.needs = call.deferred = ()
        call.uploads = []
        call.awaited = set()
        call.is_waiting = False

    def _update_dependents(self, value: Value) -> None:
        for call in list(value.dependents):
            call.awaited.discard(value)
            if call.is_waiting and (value.has_failed or not call.awaited):
                self.requeue(call)
            elif call.is_waiting and call.queue is not None:
                call.queue.enqueue(call)
            elif call.deferred:
                self.report(call, call.deferred)
        self._free_if_unused(value)

    # --- Values

    def release(self, value: Value) -> None:
        value.is_released = True
        self._free_if_unused(value)

    def _free_if_unused(self, value: Value) -> None:
        if value.is_released and value.call is None and not (value.is_freed or value.dependents):
            _, source, member, _ = value.content
            value.is_freed = True
            value.content = Content()
            value.recipe = None
            if source is not None:
                source.undelivered.discard(member)
                source.unreleased -= 1
                if not source.unreleased:
                    self.actions.append(Delete(source))

    def mark_read(self, value: Value) -> None:
        """Record that the program has loaded a large value. A repetition might differ from it, so none is allowed."""
        value.recipe = None
        if value.content.source is not None:
            value.content.source.undelivered.discard(value.content.member)

    def _recipe(self, call: Call, position: int, value: Value) -> Recipe | None:
        """Return the recipe of a call's large value, or None if it may not or cannot be repeated."""
        if call.queue is None or not call.queue.repetitions_max:
            return None
        if any(need.has_failed for need in call.needs):
            return None
        # The copy of a small input is not affected by its release, and does not retain its job's artifacts.
        inputs = [
            need.recipe or Value(need.content if need.content.member else Content(need.content.data))
            for need in call.needs
        ]
        depth = 1 + max((item.depth for item in inputs if isinstance(item, Recipe)), default=0)
        return Recipe(call.work, position, call.queue, inputs, ref(value), depth) if depth < DEPTH_MAX else None

    def demand(self, value: Value, *, for_program: bool = False) -> BaseException | None:
        """Repeat the call of a value that has no copy left. Return an exception if that is impossible.

        A warm worker outlives its job's home node, but its files are then unreadable. The last repetition therefore
        sends the value at once if the program is waiting for it.
        """
        source = value.content.large_source
        if value.call is not None or source is None or not source.is_lost:
            return value.error
        if value.recipe is None or value.repetitions >= value.recipe.queue.repetitions_max:
            return ResultLost(
                "The cluster no longer has the call's result. It was released or evicted, it has expired, "
                "or its worker or its nodes have failed. Submit the call again."
            )
        is_last = value.repetitions + 1 == value.recipe.queue.repetitions_max
        recipe = replace(value.recipe, work=value.recipe.work._replace(is_inline=for_program and is_last))
        self._repeat(recipe, value, "its result was lost with its worker or its nodes")
        return value.error

    def _repeat(self, recipe: Recipe, value: Value, reason: str) -> None:
        name = recipe.work.describe(recipe.position)
        again = "again" if not value.repetitions else f"for repetition {value.repetitions + 1}"
        self.actions.append(Warn(recipe.work, f"The finished {name} runs {again}, because {reason}."))
        value.content = Content()
        value.has_own_job = False
        value.repetitions += 1
        needs = [self._value_of(item) if isinstance(item, Recipe) else item for item in recipe.inputs]
        self.add(Call(recipe.work, needs, recipe.queue, value=value, next=recipe.position, end=recipe.position + 1))

    def _value_of(self, recipe: Recipe) -> Value:
        value = recipe.value()
        if value is None or value.is_released:
            value = Value(recipe=recipe)
            recipe.value = ref(value)
            self._repeat(recipe, value, "a lost result needs its value, which is no longer stored")
        return value


def _cause_of(value: Value) -> BaseException | None:
    if isinstance(value.error, DependencyFailed):  # In a chain of calls, the first failure is the useful one.
        return value.error.__cause__ or value.error
    return value.error


def _dependency_error(need: Value) -> BaseException | None:
    """Return the exception for a call whose input has failed or was released."""
    if not need.has_failed:
        released = "An argument of the call is a future whose result has been released. Release it later."
        return ResultLost(released) if need.is_freed else None
    cause = _cause_of(need)
    detail = "" if cause is None else f" The cause is {type(cause).__name__}: {str(cause)[:200]}"
    state = "cancelled" if need.is_cancelled or isinstance(need.error, DependencyFailed) else "failed"
    error = DependencyFailed(need.job_id, state, f"Its future is an argument of the call.{detail}")
    if need.is_warm:  # The job is the worker, which has not failed.
        error.args = (f"The call did not run, because a future among its arguments did not succeed.{detail}",)
    error.__cause__ = cause
    return error
