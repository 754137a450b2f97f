"""Read the live entries of running tasks. See `worker/events.py`.

An exec session in the task streams them, which leaves the job's log to the user. A session costs the node a process, so
short tasks and silent calls get none. All entries also arrive with the result, so a failure here only delays them.
"""

import logging
import threading
import time
from dataclasses import dataclass
from typing import Protocol

from fofoca.client import run_blocking
from fofoca.documents import ExecBody
from fofoca.errors import ClientError
from fofoca.functions.machine.model import Outcome
from fofoca.functions.task_events import show_live
from fofoca.functions.transfers import SessionOutput
from fofoca.functions.worker import layout
from fofoca.operations import LogPosition, Operations
from fofoca.routes import API

SESSIONS_MAX = 32
"""Half of the sessions that a node allows for one user. Only the report of a slow call may exceed this."""
CHECKS_PER_TICK = 16
TICK_S = 0.25
DELAY_S = 1.0
"""The time between checks of a task that has no session, and before the first one."""
RETRY_S = 5.0
_TAIL: ExecBody = {"argv": ["sh", "-c", f'exec tail -c +1 -f "$FOFOCA_WORK_DIR/{layout.LIVE}"'], "idle_s": 60}

log = logging.getLogger("fofoca")


class Receiver(Protocol):
    """The recipient of one task's progress."""

    @property
    def is_batch(self) -> bool:
        """Whether the task sends a record for each of several calls."""

    @property
    def awaits_report(self) -> bool:
        """Whether other calls may be waiting behind a slow call of the task. See `worker/budget.py`."""

    def mark_started(self) -> None: ...

    def deliver_early(self, position: int, records: bytes, /) -> None: ...

    def deliver(self, outcomes: list[Outcome]) -> None:
        """Accept the outcome of the task's batch, or of each call that the task started."""

    def fail(self, error: BaseException | None) -> None:
        """Accept the reason why the task has no results, or None if it was cancelled."""


@dataclass(eq=False)
class _Task:
    job_id: int
    index: int
    receiver: Receiver
    check_at: float
    is_finished: bool = False
    output: SessionOutput | None = None
    unparsed: bytes = b""


class Follower:
    """Follows tasks in a daemon thread, which exists only while any of them runs."""

    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._lock = threading.Lock()
        self._tasks: dict[int, _Task] = {}
        """The tasks by the identity of their receivers."""
        self._is_running = False

    def add(self, job_id: int, index: int, receiver: Receiver) -> None:
        with self._lock:
            if not self._is_running:
                self._is_running = True
                threading.Thread(target=self._run, name="fofoca-live", daemon=True).start()
            self._tasks.setdefault(id(receiver), _Task(job_id, index, receiver, time.monotonic() + DELAY_S))

    def remove(self, receiver: Receiver) -> None:
        with self._lock:
            if task := self._tasks.get(id(receiver)):
                task.is_finished = True
                if task.output is None:  # The receiver refers to values that the program may drop at once.
                    del self._tasks[id(receiver)]

    def _run(self) -> None:
        time.sleep(TICK_S)
        while self._tick():
            time.sleep(TICK_S)

    def _tick(self) -> bool:
        """Check the tasks that are due. Return False if none is left."""
        with self._lock:
            self._tasks = {key: task for key, task in self._tasks.items() if task.output or not task.is_finished}
            tasks = sorted(self._tasks.values(), key=lambda task: task.check_at)
            if not tasks:
                self._is_running = False
                return False
        connected = [task for task in tasks if task.output]
        due = [task for task in tasks if not task.output and task.check_at <= time.monotonic()]
        urgent = [task for task in due if task.receiver.awaits_report][:CHECKS_PER_TICK]
        spare = max(0, min(CHECKS_PER_TICK, SESSIONS_MAX - len(connected)))
        for task in dict.fromkeys([*connected, *urgent, *due[:spare]]):
            try:
                self._check(task, is_surplus=len(connected) > SESSIONS_MAX and not task.receiver.awaits_report)
            except ClientError as error:
                log.debug("Cannot follow task %d of job %d: %s", task.index, task.job_id, error)
                task.output = None
                task.check_at = time.monotonic() + RETRY_S
        return True

    def _check(self, task: _Task, *, is_surplus: bool) -> None:
        cluster = self._operations.cluster
        if not (task.output or task.is_finished):
            task.check_at = time.monotonic() + (TICK_S if task.receiver.awaits_report else DELAY_S)
            read_log = self._operations.next_output(task.job_id, LogPosition(task.index, "both"), follow=False)
            if task.receiver.is_batch or run_blocking(cluster, read_log):
                opened = run_blocking(cluster, cluster.call(API.exec_job(task.job_id, {**_TAIL, "task": task.index})))
                task.output = SessionOutput(opened.json()["session"])
                task.unparsed = b""
        if task.output is None:
            return
        data = task.output.accept(cluster.agents().request("GET", task.output.request(wait_s=0).target))
        task.unparsed = show_live(task.unparsed + data, task.receiver.deliver_early)
        if task.is_finished or is_surplus or task.output.exit_code is not None:
            cluster.agents().remove_session(task.output.session)
            task.output = None
            task.check_at = time.monotonic() + RETRY_S
