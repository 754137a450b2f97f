"""Read and follow the output of this node's running and exited containers.

A reader can request lossless output. While such a reader keeps polling, unread output is never dropped, and a full pipe
slows the command down instead. The command waits longer for the client that submitted the job with `run` than for other
readers. Services do not wait for readers.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.base.log_streams import STREAMS, Stream
from node.containers.allocations.task_logs.output import OutputStore
from node.containers.runtime import log_times, steps
from node.containers.runtime.errors import UnknownContainerError
from node.containers.runtime.log_times import TimeMark
from node.containers.runtime.protocol import LogChunk, Usage
from node.containers.runtime.runtime import Runtime
from node.containers.runtime.steps import TaskSteps
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.task import AllocationId

log = logs.get("allocations")

POLL_S = 0.1
OWNER_WAIT_S = 60.0
OTHER_READER_WAIT_S = 10.0
"""How long a command waits for a reader that has stopped polling."""
READERS_MAX = 16


class _Reader(msgspec.Struct):
    """A lossless reader. It has acknowledged the output before `confirmed`, and was sent the output before `sent`.

    The command waits for it until `until_s`.
    """

    confirmed: int
    sent: int
    until_s: float


class _Readers:
    """The lossless readers of one stream.

    Readers are anonymous. A request that continues where a response ended is assumed to come from the same reader.
    """

    def __init__(self) -> None:
        self._readers: list[_Reader] = []

    def register(self, offset: int, now_s: float, wait_s: float) -> _Reader:
        """Register a read request at `offset`, and return its reader."""
        others = [
            reader
            for reader in self._readers
            if reader.until_s > now_s and offset not in (reader.confirmed, reader.sent)
        ]
        reader = _Reader(confirmed=offset, sent=offset, until_s=now_s + wait_s)
        self._readers = [*others, reader][-READERS_MAX:]
        return reader

    @property
    def min_confirmed(self) -> int:
        """The offset up to which all readers have received the output."""
        return min(reader.confirmed for reader in self._readers)

    @property
    def until_s(self) -> float:
        """The latest deadline of any reader."""
        return max(reader.until_s for reader in self._readers)


class LogReader:
    def __init__(
        self, runtime: Runtime, output: OutputStore, running: Callable[[AllocationId], JobSpec | None]
    ) -> None:
        """`running` returns the job spec of a container that has not exited, and otherwise None."""
        self._runtime = runtime
        self._output = output
        self._running = running
        self._readers: dict[tuple[AllocationId, Stream], _Readers] = {}

    async def read(
        self, id: AllocationId, stream: Stream, offset: int, limit: int, wait_s: float = 0.0, whole: bool = False
    ) -> tuple[LogChunk, bool]:
        """Return a chunk of output, and whether the container has exited and no more output follows.

        If there is no new output, wait for up to `wait_s` seconds. `whole` requests lossless output, so that the
        command waits for this reader.
        """
        deadline = trio.current_time() + wait_s
        reader = self._register(id, stream, offset) if whole else None
        while True:
            ended = self._running(id) is None
            chunk = self._read(str(id), stream, offset, limit)
            if chunk.data or ended or trio.current_time() >= deadline:
                if reader is not None:
                    reader.sent = chunk.offset + len(chunk.data)
                return chunk, ended and chunk.offset + len(chunk.data) >= chunk.size
            await trio.sleep(POLL_S)

    def start_offset(self, id: AllocationId, stream: Stream, since_ms: int, lines: int | None) -> int:
        """Return the offset of the output since `since_ms`, or of the last `lines` lines if that is later."""
        directory = self._log_directory(id)
        if not directory.is_dir():  # it never ran
            return 0
        since = log_times.offset_since(directory, stream, since_ms) if since_ms else 0
        if lines is None:
            return since
        return max(since, log_times.offset_of_last(directory, stream, lines))

    def time_marks(self, id: AllocationId, stream: Stream, start: int, end: int) -> list[TimeMark]:
        if start == end:
            return []
        return log_times.time_marks_between(self._log_directory(id), stream, start, end)

    def steps(self, ids: Sequence[AllocationId]) -> list[TaskSteps]:
        """Return the steps of running or exited containers. This call blocks."""
        usage_of = self._runtime.meter.usage_of
        return [self._steps(str(id), usage_of(str(id)) if self._running(id) else None) for id in ids]

    def _steps(self, name: str, usage: Usage | None) -> TaskSteps:
        if self._output.has(name):
            return TaskSteps(self._output.steps(name))
        path = self._runtime.output.steps_path(name)
        recorded = steps.read(path) if path is not None else ()
        if usage is None:
            return TaskSteps(recorded)
        return TaskSteps(recorded, usage.cpu_ns / 1e9, max(usage.memory_bytes, usage.peak_bytes))

    def await_owner(self, id: AllocationId) -> None:
        """Register the submitter as a lossless reader. Call this method before the command starts."""
        for stream in STREAMS:
            self._register(id, stream, offset=0)

    def forget(self, id: AllocationId) -> None:
        for stream in STREAMS:
            self._readers.pop((id, stream), None)

    def _register(self, id: AllocationId, stream: Stream, offset: int) -> _Reader | None:
        spec = self._running(id)
        if spec is None or (spec.kind is JobKind.SERVICE and not spec.attached):
            return None
        readers = self._readers.setdefault((id, stream), _Readers())
        now_s = trio.current_time()
        wait_s = OWNER_WAIT_S if spec.attached else OTHER_READER_WAIT_S
        reader = readers.register(offset, now_s, wait_s)
        try:
            self._runtime.output.await_reader(str(id), stream, readers.min_confirmed, readers.until_s - now_s)
        except UnknownContainerError:
            log.debug("output was read before the container was set up", container=str(id))
        except OSError as error:
            log.warning("cannot pause a task's output for a slow log reader", container=str(id), why=str(error))
        return reader

    def _log_directory(self, id: AllocationId) -> Path:
        name = str(id)
        if self._output.has(name):
            return self._output.directory_of(name)
        return self._runtime.output.log_path(name, "stdout").parent

    def _read(self, name: str, stream: Stream, offset: int, limit: int) -> LogChunk:
        if not self._output.has(name):  # prefer the complete stored copy to files being deleted
            with suppress(UnknownContainerError, FileNotFoundError):
                return self._runtime.output.read_log(name, stream, offset, limit)
        return self._output.read(name, stream, offset, limit)
