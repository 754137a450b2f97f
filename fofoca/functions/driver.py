"""Run the state machine of `machine/` for all threads and executors of this process.

A thread passes an event inside `with event():`, which holds the only lock. It then performs the resulting actions
without the lock, because they block or run the user's code.
"""

import os
import threading
from collections.abc import Callable
from typing import Any

from fofoca.functions.machine.graph import Graph
from fofoca.functions.machine.model import (
    Action,
    CancelJob,
    Delete,
    Deliver,
    Finish,
    Preserve,
    StartWorker,
    Wake,
    Warn,
    Work,
)
from fofoca.functions.task_events import TaskEvents
from fofoca.operations import warnings_from


class Signal:
    """Wakes the threads that wait for a change. A waiter reads `count` before it checks the state."""

    def __init__(self) -> None:
        self.count = 0
        self._changed = threading.Condition()

    def notify(self) -> None:
        with self._changed:
            self.count += 1
            self._changed.notify_all()

    def wait(self, count: int, timeout_s: float | None = None) -> bool:
        with self._changed:
            return self._changed.wait_for(lambda: self.count != count, timeout_s)


graph = Graph()
_lock = threading.RLock()
_depth = 0
"""A finalizer can pass an event during another one. Only the outer one performs the actions."""
_progress = Signal()


def _after_fork() -> None:
    global _lock, _depth, _progress
    _lock, _depth, _progress = threading.RLock(), 0, Signal()
    graph.__init__()  # type: ignore[misc]


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


class event:  # noqa: N801 (it is used like a function)
    """The context in which a thread may use the state machine. With `is_query`, only actions wake waiting threads."""

    def __init__(self, *, is_query: bool = False) -> None:
        self._is_query = is_query

    def __enter__(self) -> None:
        global _depth
        _lock.acquire()
        _depth += 1

    def __exit__(self, *_: object) -> None:
        global _depth
        actions: list[Action] = []
        try:
            _depth -= 1
            if not _depth:
                actions, graph.actions = graph.actions, actions
        finally:
            _lock.release()
        if actions or not self._is_query:
            _progress.notify()
        if actions:
            _perform_all(actions)


def wait_until[Result](check: Callable[[], Result | None], timeout_s: float | None = None) -> Result | None:
    """Wait until `check` returns a true value, and return that. `timeout_s` limits the time without any event."""
    while True:
        count = _progress.count
        with event(is_query=True):
            result = check()
        if result or not _progress.wait(count, timeout_s):
            return result


def _perform_all(actions: list[Action]) -> None:
    """Perform all actions, even if one raises. Callbacks come last, because they may wait for the other actions."""
    errors = []
    for action in actions:
        try:
            _perform(action)
        except BaseException as error:  # noqa: BLE001 (it is raised below)
            errors.append(error)
    for action in actions:
        if isinstance(action, Finish):
            action.future._run_callbacks()
    if errors:
        raise errors[0]


def _perform(action: Action) -> None:
    match action:
        case Wake(threads):
            threads.wake()
        case Finish(future, work, outcome):
            with warnings_from(work.origin):
                try:
                    outcome = _publish(work, future, outcome)
                finally:
                    future._unread = work.unread
                    future._finish(outcome)
        case Deliver(batch, work, number, piece):
            with warnings_from(work.origin):
                try:
                    piece = piece and piece._replace(outcome=_publish(work, batch.future, piece.outcome))
                finally:
                    batch.put(number, piece)
        case Warn(work, text):
            with warnings_from(work.origin):
                TaskEvents([text]).publish()
        case StartWorker(worker):
            worker.pool.start(worker)
        case Preserve(worker, source):
            worker.pool.preserve(worker, source)
        case CancelJob(job):
            job.cancel()
        case Delete(source):
            source.store.delete(source)


def _publish(work: Work, future: object, outcome: Any) -> Any:
    """Show the events of an outcome. Return it, with an error if its task had other packages than this process."""
    check_versions = work.check_versions
    if outcome is not None and work.unread is not None:
        work.unread.add(future, outcome.error)
    if outcome is not None and outcome.events is not None:
        outcome.events.publish()
        if check_versions is not None and outcome.error is None:
            return outcome._replace(error=check_versions(outcome.content.versions))
    return outcome
