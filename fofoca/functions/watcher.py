"""Follow the cluster's events, and deliver the outcome of each task when it finishes.

One long poll serves any number of jobs. An event only triggers a look at the job's record, and all records are also
read periodically, so an event that is lost with its node costs time but never a result.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

from fofoca import files
from fofoca.archives import read_first
from fofoca.client import run_blocking
from fofoca.documents import PartialResultDocument, ResultDocument
from fofoca.errors import (
    ClientError,
    JobFailed,
    NotFound,
    OutOfMemory,
    PythonMismatch,
    ResultLost,
)
from fofoca.functions.job_inputs import JobInputs
from fofoca.functions.live import Follower, Receiver
from fofoca.functions.machine.model import Outcome
from fofoca.functions.payload import MapShape, decode_results
from fofoca.functions.sources import SMALL_BYTES, Sources
from fofoca.functions.worker import layout
from fofoca.functions.worker.start import VERSION_MISMATCH
from fofoca.operations import EventPosition, Operations
from fofoca.results import FINAL_STATES, JobStatus, Task
from fofoca.steps import Operation
from fofoca.transport.agents import Agents

KINDS = "task.started,task.ended,task.restarted,job.cancelled"
READERS_MAX = 4
RESYNC_S = 10.0
RESYNC_JOBS_PER_S = 50
RETRY_S = 1.0

log = logging.getLogger("fofoca")


@dataclass
class _State:
    receivers: dict[int, list[dict[int, Receiver]]] = field(default_factory=dict)
    """For each job ID and each call of `watch`, the receivers of the unfinished tasks by index."""
    stale: dict[int, None] = field(default_factory=dict)
    """The jobs whose record must be read, in order."""
    reading: set[int] = field(default_factory=set)
    readers: int = 0
    is_following: bool = False


class Watcher:
    """Watches jobs in daemon threads, which exist only while there is something to watch.

    `receive_files` downloads the files of a task with this job ID and index, before its results are delivered.
    """

    def __init__(self, operations: Operations, receive_files: Callable[[int, int], None] | None = None) -> None:
        self._receive_files = receive_files
        self._follower = Follower(operations)
        self.inputs = JobInputs(operations)
        self._operations = operations
        self.sources = Sources(operations.cluster)
        self._lock = threading.Lock()
        self._state = _State()
        self._dropped: deque[str] = deque(maxlen=1024)

    def watch(self, job_id: int, receivers: Mapping[int, Receiver]) -> None:
        """Deliver the outcome of each task to the receiver with its index."""
        with self._lock:
            self._state.receivers.setdefault(job_id, []).append(dict(receivers))
            if not self._state.is_following:
                self._state.is_following = True
                _start(self._follow)
        self._mark_stale([job_id])

    def _follow(self) -> None:
        position = EventPosition({"kind": KINDS, "limit": 1})
        resync_at = 0.0
        while True:
            try:
                events = run_blocking(self._operations.cluster, self._operations.next_events(position, follow=True))
            except ClientError as error:  # Reading the records reports a persistent error to the futures.
                log.debug("Cannot follow events: %s", error)
                events = []
                resync_at = 0.0
                time.sleep(RETRY_S)
            position.query["limit"] = None
            with self._lock:
                watched = dict(self._state.receivers)
                self._state.is_following = bool(watched)
            if not watched:
                return
            for event in (event for event in events if event.kind == "task.started"):
                for receivers in watched.get(event.job or 0, ()):
                    self._mark_started(event.job or 0, int(event.tasks) if event.tasks.isdecimal() else 0, receivers)
            self._mark_stale([event.job for event in events if event.job and event.kind != "task.started"])
            if time.monotonic() >= resync_at:
                self._mark_stale(list(watched))
                resync_at = time.monotonic() + max(RESYNC_S, len(watched) / RESYNC_JOBS_PER_S)

    def _mark_started(self, job_id: int, index: int, receivers: dict[int, Receiver]) -> None:
        if receiver := receivers.get(index):
            self._follower.add(job_id, index, receiver)
            receiver.mark_started()
            if index not in receivers:  # Another thread has just delivered its result.
                self._follower.remove(receiver)

    def _mark_stale(self, job_ids: list[int]) -> None:
        with self._lock:
            state = self._state
            state.stale |= dict.fromkeys(job_id for job_id in job_ids if job_id in state.receivers)
            while state.readers < min(READERS_MAX, len(state.stale) + len(state.reading)):
                state.readers += 1
                _start(self._read_stale)

    def _read_stale(self) -> None:
        state = self._state
        while True:
            with self._lock:
                job_id = next((job_id for job_id in state.stale if job_id not in state.reading), None)
                if job_id is None:
                    state.readers -= 1
                    return
                del state.stale[job_id]
                state.reading.add(job_id)
                watches = list(state.receivers.get(job_id, ()))
            for receivers in watches:
                try:
                    self._read(job_id, receivers)
                except Exception as error:  # noqa: BLE001 (the futures must not wait forever)
                    while receivers:
                        _, receiver = receivers.popitem()
                        self._follower.remove(receiver)
                        receiver.fail(error)
            with self._lock:
                state.reading.remove(job_id)
                unfinished_watches = [watch for watch in state.receivers.pop(job_id, ()) if watch]
                if unfinished_watches:
                    state.receivers[job_id] = unfinished_watches
                else:
                    self.inputs.by_job.pop(job_id, None)

    def _read(self, job_id: int, receivers: dict[int, Receiver]) -> None:
        status, tasks = run_blocking(self._operations.cluster, self._operations.tasks(job_id))
        for task in (task for task in tasks if task.index in receivers):
            self._drop_checkpoints(status, task)
            if task.state in FINAL_STATES:
                outcome = run_blocking(self._operations.cluster, self._outcome(status, task))
                receiver = receivers.pop(task.index)
                self._follower.remove(receiver)
                if isinstance(outcome, list):
                    receiver.deliver(self._with_files(job_id, task.index, outcome))
                else:
                    receiver.fail(outcome)
            elif task.state == "running":
                self._mark_started(job_id, task.index, receivers)
        if status.state == "pending":
            run_blocking(self._operations.cluster, self.inputs.cancel_if_lost(status, self._state.receivers))

    def _with_files(self, job_id: int, index: int, outcomes: list[Outcome]) -> list[Outcome]:
        """Download a task's files if necessary. Return its outcomes, which are errors if that has failed."""
        try:
            if self._receive_files is not None:
                self._receive_files(job_id, index)
        except ClientError as error:
            error.add_note(f"The call has finished. Fetch its files with `fofoca job download {job_id}`.")
            return [outcome._replace(error=outcome.error or error) for outcome in outcomes]
        return outcomes

    def _drop_checkpoints(self, job: JobStatus, task: Task) -> None:
        """Allow the eviction of a batch's earlier checkpoints, because the latest one contains them."""
        results = [*(attempt["result"] for attempt in task.raw.get("previous", ())), task.raw.get("result")]
        stored = [result for result in results if result and result.get("artifacts")]
        for result in stored[:-1] if MapShape.of(job.raw["asked"].get("command", ())) else ():
            digest = result["artifacts"]
            if result["exit_code"] == layout.UNFINISHED and digest not in (stored[-1]["artifacts"], *self._dropped):
                self._dropped.append(digest)
                self.sources.new(digest=digest, size_bytes=SMALL_BYTES)

    def _outcome(self, job: JobStatus, task: Task) -> Operation[list[Outcome] | ClientError | None]:
        if task.state == "cancelled":
            return (yield from self.inputs.failure(job, task.index))
        crash = crash_of(job, task)
        if not task.artifacts:
            return crash
        download = partial(_records, digest=task.artifacts)
        try:
            records, large_bytes = yield from self._operations.cluster.transfer(download)
        except NotFound:
            return ResultLost(f"The result of job {job.id} has been released, evicted or lost. Submit the call again.")
        if records is None:
            return crash
        source = self.sources.new(digest=task.artifacts, size_bytes=len(records) + large_bytes)
        source.job_id = _input_id(job, task)
        artifacts = job.raw["asked"].get("artifacts", ())
        source.is_disposable = all(path.startswith(layout.RESULT) for path in artifacts)
        outcomes, is_complete = decode_results(records, lambda member: (source, member))
        outcomes = [outcome._replace(content=outcome.content._replace(source=source)) for outcome in outcomes]
        source.unreleased = max(1, len(outcomes))
        if outcomes and (notices := _describe_repetitions(job, task)):
            events = outcomes[-1].events
            outcomes[-1] = outcomes[-1]._replace(events=events._replace(notices=[*events.notices, *notices]))
        if is_complete and task.state == "failed" and task.exit_code == 0 and not _has_survived_kill(task):
            # The calls returned, but the node failed the task, for example because an artifact is missing.
            failure = JobFailed(job.id, task.state, f"The function returned, but {task.reason}.")
            return [outcome._replace(error=outcome.error or failure) for outcome in outcomes]
        return outcomes if is_complete else [*outcomes, Outcome([], crash)]


def _was_lost(result: ResultDocument | None) -> bool:
    """Return whether an attempt was lost. A node that returns after a failure reports it without an exit code."""
    return not result or (result["exit_code"] is None and not result.get("not_started"))


def _describe_repetitions(job: JobStatus, task: Task) -> list[str]:
    """Return a warning for each attempt of a task that was lost with its node, and with it the finished calls."""
    calls = f"The calls of {job.name} in job {job.id}"
    if shape := MapShape.of(job.raw["asked"].get("command", ())):
        first = task.index * shape.chunksize
        calls += f" for the items {first} to {min(first + shape.chunksize, shape.calls) - 1}"
    lost = (attempt for attempt in task.raw.get("previous", ()) if _was_lost(attempt["result"]))
    return [f"{calls} may have run twice, because the node {attempt['node']} was lost." for attempt in lost]


def _has_survived_kill(task: Task) -> bool:
    """Return whether a task has failed only because one of its processes ran out of memory.

    The outcomes of its calls are valid, because the supervisor has repeated or reported the affected call.
    """
    result: PartialResultDocument = task.raw.get("result") or {}
    return bool(result.get("oom_killed")) and not (result.get("timed_out") or result.get("error"))


def _records(agents: Agents, digest: str) -> tuple[bytes | None, int]:
    """Download a task's result file, but not the large values after it. Also return the size of the first of those."""
    with closing(files.fetch(agents, digest)) as chunks:
        return read_first(chunks, digest, layout.RESULT, stop_at=f"{layout.RESULT}.")


def _input_id(job: JobStatus, task: Task) -> int:
    """Return the job ID by which another job can receive the artifacts of only this task, or 0 if there is none."""
    if task.state != "succeeded":
        return 0
    if not job.raw["asked"].get("array"):
        return job.id
    element_id = task.raw.get("job_id", 0)
    return 0 if element_id == job.id else element_id


def crash_of(job: JobStatus, task: Task, *, with_output: bool = True) -> JobFailed:
    """Return the exception for a task that finished without the result of a call."""
    result: PartialResultDocument | None = task.raw.get("result")
    if result is None:
        result = {}
    output = result.get("last_lines", "").strip() if with_output else ""
    if task.exit_code == VERSION_MISMATCH:
        advice = "Pickled functions run only on the same version. Pass a matching image= or python= to the Executor."
        return PythonMismatch(job.id, task.state, f"{output} {advice}")
    reason = f"The call left no result ({task.reason or f'exit code {task.exit_code}'})."
    if result.get("oom_killed"):
        peak_mib = result.get("memory_peak_bytes", 0) >> 20
        request_mib = job.raw["asked"]["memory_bytes"] >> 20
        advice = f"It used {peak_mib} MiB and requested {request_mib} MiB. Pass a larger memory= to the Executor."
        if (result.get("error") or "").startswith("out of GPU memory"):
            advice = "Pass a larger gpu_memory= to the Executor."
        return OutOfMemory(job.id, task.state, f"{reason} {advice} {output}")
    return JobFailed(job.id, task.state, f"{reason} {output}")


def _start(function: Callable[[], None]) -> None:
    threading.Thread(target=function, name="fofoca-watcher", daemon=True).start()
