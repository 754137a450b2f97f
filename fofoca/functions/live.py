"""Read the live entries of running tasks. See `worker/events.py`.

An exec session in the task streams them, which leaves the job's log to the user. A session costs the node a process, so
short tasks and silent calls get none. All entries also arrive with the result, so a failure here only delays them.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from fofoca.client import run_blocking
from fofoca.documents import ExecBody
from fofoca.errors import ClientError
from fofoca.functions.machine.model import Outcome
from fofoca.functions.map_results import Progress
from fofoca.functions.task_events import show_live
from fofoca.functions.watcher import Receiver
from fofoca.functions.worker import layout
from fofoca.operations import LogPosition, Operations
from fofoca.routes import API

SESSIONS_MAX = 32
"""Half of the sessions that a node allows for one user."""
CHECKS_PER_TICK = 16
TICK_S = 0.25
DELAY_S = 1.0
"""The time between checks of a task that has no session, and before the first one."""
RETRY_S = 5.0
_TAIL: ExecBody = {"argv": ["sh", "-c", f'exec tail -c +1 -f "$FOFOCA_WORK_DIR/{layout.LIVE}"'], "idle_s": 60}

log = logging.getLogger("fofoca")


@dataclass(eq=False)
class Followed:
    """A `Receiver` that passes everything on, and has its task followed while it runs."""

    follower: Follower
    job_id: int
    index: int
    receiver: Receiver
    receive_files: Callable[[], None] | None = None
    check_at: float = 0.0
    is_finished: bool = False
    session: str = ""
    read_bytes: int = 0
    unparsed: bytes = field(default=b"", repr=False)

    def mark_started(self) -> None:
        self.receiver.mark_started()
        self.follower.add(self)

    def deliver(self, outcomes: list[Outcome]) -> None:
        self.is_finished = True
        if self.receive_files is not None:
            try:
                self.receive_files()
            except ClientError as error:
                error.add_note(f"The call has finished. Fetch its files with `fofoca job download {self.job_id}`.")
                outcomes = [outcome._replace(error=outcome.error or error) for outcome in outcomes]
        self.receiver.deliver(outcomes)

    def fail(self, error: BaseException | None) -> None:
        self.is_finished = True
        self.receiver.fail(error)


class Follower:
    """Follows tasks in a daemon thread, which exists only while any of them runs."""

    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._lock = threading.Lock()
        self._tasks: list[Followed] = []

    def add(self, task: Followed) -> None:
        with self._lock:
            if not task.check_at:
                task.check_at = time.monotonic() + DELAY_S
                self._tasks.append(task)
                if len(self._tasks) == 1:
                    threading.Thread(target=self._run, name="fofoca-live", daemon=True).start()

    def _run(self) -> None:
        while True:
            time.sleep(TICK_S)
            with self._lock:
                self._tasks = [task for task in self._tasks if task.session or not task.is_finished]
                tasks = sorted(self._tasks, key=lambda task: task.check_at)
                if not tasks:
                    return
            connected = [task for task in tasks if task.session]
            due = [task for task in tasks if not task.session and task.check_at <= time.monotonic()]
            for task in connected + due[: min(CHECKS_PER_TICK, SESSIONS_MAX - len(connected))]:
                try:
                    self._check(task)
                except ClientError as error:
                    log.debug("Cannot follow task %d of job %d: %s", task.index, task.job_id, error)
                    task.session = ""
                    task.check_at = time.monotonic() + RETRY_S

    def _check(self, task: Followed) -> None:
        cluster = self._operations.cluster
        if not (task.session or task.is_finished):
            task.check_at = time.monotonic() + DELAY_S
            has_progress = isinstance(task.receiver, Progress) and task.receiver.call.end > 1
            read_log = self._operations.next_output(task.job_id, LogPosition(task.index, "both"), follow=False)
            if has_progress or run_blocking(cluster, read_log):
                opened = run_blocking(cluster, cluster.call(API.exec_job(task.job_id, {**_TAIL, "task": task.index})))
                task.session = opened.json()["session"]
                task.read_bytes = 0
                task.unparsed = b""
        if not task.session:
            return
        response = cluster.agents().get_session_output(task.session, stdout=task.read_bytes, stderr=0, wait_s=0)
        data = response.body[: int(response.headers["x-stdout-bytes"])]
        task.read_bytes += len(data)
        task.unparsed = show_live(task.unparsed + data, task.receiver)
        if task.is_finished or "x-exit-code" in response.headers:
            cluster.agents().remove_session(task.session)
            task.session = ""
            task.check_at = time.monotonic() + RETRY_S
