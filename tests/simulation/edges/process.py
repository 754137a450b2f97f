"""A simulated process: the trio tasks of one run of an agent, and the resources that the kernel holds for them."""

import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import Any

import outcome
import trio
from trio.lowlevel import spawn_system_task as spawn_in_trio

lazy from tests.simulation.host import Host

CURRENT: ContextVar[Process | None] = ContextVar("process", default=None)
"""The process of the running task. It is None in the scenario's own tasks."""


class Killed(BaseException):
    """A killed process tried to have an effect.

    trio cannot discard a task, so a killed process unwinds. Every edge raises this, so that no cleanup takes place.
    """


class Unreachable(Exception):
    """A request got no complete response."""


class _RunQueue(deque):
    """Replaces trio's queue of runnable tasks, and sets the tasks of frozen processes aside."""

    def append(self, task: trio.lowlevel.Task) -> None:
        process = task.context.get(CURRENT)
        if process is not None and process.is_frozen:
            process.delayed_tasks.append(task)
        else:
            super().append(task)


class Process:
    def __init__(self, host: Host) -> None:
        self.host = host
        self.is_alive = True
        self.is_frozen = False
        self.delayed_tasks: list[trio.lowlevel.Task] = []
        self.resources: dict[object, Callable[[], None]] = {}
        """The function that releases each open socket, lock, database and task tree."""
        self._roots: set[trio.lowlevel.Task] = set()
        self._signals: trio.MemorySendChannel[int] | None = None

    def freeze(self) -> None:
        """Stop running the tasks, as SIGSTOP does. Sockets stay open, and time passes."""
        runner = trio._core._run.GLOBAL_RUN_CONTEXT.runner
        runner.runq = _RunQueue(runner.runq)
        self.is_frozen = True

    def thaw(self) -> None:
        self.is_frozen = False
        trio._core._run.GLOBAL_RUN_CONTEXT.runner.runq.extend(self.delayed_tasks)
        self.delayed_tasks.clear()

    def kill(self) -> None:
        self.thaw()
        self.is_alive = False
        with acting_as(None):
            while self.resources:
                _, release = self.resources.popitem()
                release()
        self._remove_shields()

    def _remove_shields(self) -> None:
        """Cancel shielded cleanup too, until all tasks are gone. It could wait forever for another dead task."""
        tasks = list(self._roots)
        for task in tasks:
            tasks.extend(child for nursery in task.child_nurseries for child in nursery.child_tasks)
            status = task._cancel_status
            while status is not None:
                status._scope.shield = False
                status = status.parent
        if tasks:
            clock = self.host.cluster.clock
            clock.call_at(clock.now_s + 1, self._remove_shields)

    def send_signal(self, number: int) -> None:
        if self._signals is None:
            self.kill()
        else:
            self._signals.send_nowait(number)

    @contextmanager
    def receive_signals(self) -> Iterator[trio.MemoryReceiveChannel[int]]:
        self._signals, received = trio.open_memory_channel[int](math.inf)
        try:
            yield received
        finally:
            self._signals = None

    def spawn(self, function: Callable[..., Awaitable[object]], *arguments: Any) -> trio.lowlevel.Task:
        """Start a task tree. An exception that escapes from it terminates the process."""
        context = copy_context()
        context.run(CURRENT.set, self)
        return spawn_in_trio(self._run, function, arguments, context=context)

    async def call(self, function: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        """Run a function in this process, and return its result. Raises Unreachable if the process dies first."""
        results: list[outcome.Outcome[Any]] = []
        finished = trio.Event()

        async def run() -> None:
            result = await outcome.acapture(function, *arguments)
            if self.is_alive:
                results.append(result)
                self.resources.pop(finished)()

        if self.is_alive:
            self.resources[finished] = finished.set
            self.spawn(run)
            await finished.wait()
        if not results:
            raise Unreachable(f"the agent of {self.host.name} has exited")
        return results[0].unwrap()

    async def _run(self, function: Callable[..., Awaitable[object]], arguments: tuple[Any, ...]) -> None:
        if not self.is_alive:
            return
        self._roots.add(trio.lowlevel.current_task())
        scope = trio.CancelScope()
        self.resources[scope] = scope.cancel
        try:
            with scope:
                await function(*arguments)
        except BaseException as error:  # noqa: BLE001 (the errors of a killed process never happened)
            if self.is_alive:
                self.host.record_failure(error)
                self.kill()
        finally:
            self.resources.pop(scope, None)
            self._roots.remove(trio.lowlevel.current_task())


def current_process() -> Process | None:
    """Return the calling process, or None for the scenario. Raises Killed if the process is dead."""
    process = CURRENT.get()
    if process is not None and not process.is_alive:
        raise Killed
    return process


def current_host() -> Host:
    return current_process().host


@contextmanager
def acting_as(process: Process | None) -> Iterator[None]:
    token = CURRENT.set(process)
    try:
        yield
    finally:
        CURRENT.reset(token)
