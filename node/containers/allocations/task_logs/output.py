"""Store the output of containers after they have been removed.

    DIRECTORY/ID/        The stream files, as the supervisor wrote them (node/containers/runtime/logs.py).
    DIRECTORY/ID/steps   The steps that `srun` started.
    DIRECTORY/batch/     The output of batch tasks that is within its owner's quota (batch_output.py).

All other output shares one limit for its count and total size, and the oldest is evicted first. The store also keeps
only the last few attempts of each task, so that a crash-looping service does not evict other outputs. A disk that is
low on space evicts more.

`adopt` runs in a thread, while `read` runs on the event loop. An output appears under its name
atomically, so a reader finds either all of it or nothing.
"""

import shutil
import threading
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from node.base.log_streams import STREAMS, Stream
from node.containers.allocations.task_logs.batch_output import BatchOutput
from node.containers.runtime import steps
from node.containers.runtime.errors import UnknownContainerError
from node.containers.runtime.logs import read_log
from node.containers.runtime.protocol import Exit, LogChunk
from node.containers.runtime.runtime import Runtime
from node.containers.runtime.steps import JobStep
from scheduler.model.formatting import format_size
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.task import ATTEMPT_HISTORY_MAX, AllocationId, Result

SPARED_BYTES = 16 << 20
SPARED_COUNT = 256
"""The newest output that survives a full disk. Deleting it would gain little, and clients may still be reading it."""
_UNFINISHED = ".new"
_BATCH = "batch"
_encode_steps = msgspec.msgpack.Encoder().encode
_decode_steps = msgspec.msgpack.Decoder(tuple[JobStep, ...]).decode


class Claim(NamedTuple):
    """The account to which a batch task's output is charged."""

    owner: str
    started_unix_s: float

    @classmethod
    def of(cls, owner: str, spec: JobSpec, exit_: Exit) -> Claim | None:
        """Return None for output that is not stored whole."""
        is_whole = spec.kind is JobKind.BATCH and any(exit_.written or ()) and not exit_.output_lost
        return cls(owner, exit_.started_unix_s or 0.0) if is_whole else None


class OutputStore:
    """The stored output of this node's exited containers.

    It is deliberately not durable, because losing it loses no job.
    """

    def __init__(self, directory: Path, count_max: int, bytes_max: int, quota_bytes: int = 1 << 30) -> None:
        self._directory = directory
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._adopting = threading.Lock()
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for unfinished in directory.glob(f"*{_UNFINISHED}"):
            _remove(unfinished)
        self.batch = BatchOutput(directory / _BATCH, quota_bytes, count_max)
        paths = (path for path in directory.iterdir() if path.name != _BATCH)
        entries = sorted((entry.stat().st_mtime, entry.name, _size(entry)) for entry in paths)
        self._sizes: OrderedDict[str, int] = OrderedDict((name, size) for _, name, size in entries)
        self._bytes = sum(self._sizes.values())

    @staticmethod
    def has_output(runtime: Runtime, name: str) -> bool:
        """Return whether an exited container has any output or steps. Most have none, which saves a thread call."""
        try:
            wrote = any(runtime.output.read_log(name, stream, 0, 0).size for stream in STREAMS)
            return wrote or runtime.output.steps_path(name) is not None
        except UnknownContainerError:
            return False

    def adopt(self, runtime: Runtime, name: str, claim: Claim | None = None) -> bool:
        """Store an exited container's output before the runtime removes it. Raises OSError on failure.

        Returns False if `claim` exceeds its owner's quota.
        """
        if self.has(name):
            return self._claim_stored(name, claim)
        unfinished = self._directory / f"{name}{_UNFINISHED}"
        unfinished.mkdir(mode=0o700)
        try:
            runtime.output.link_logs(name, unfinished)
            self._store_steps(runtime.output.steps_path(name), unfinished)
            return self._add(name, unfinished, claim)
        except UnknownContainerError:
            return True
        finally:
            _remove(unfinished)

    def move_in(self, name: str, source: Path, claim: Claim | None = None) -> bool:
        """Like `adopt`, but move the output directory of a range's task into the store, unless it is already gone."""
        if not source.exists():
            return self._claim_stored(name, claim)
        self.forget(name)
        if (source / steps.STEPS).exists():
            self._store_steps(source / steps.STEPS, source)
        return self._add(name, source, claim)

    def _claim_stored(self, name: str, claim: Claim | None) -> bool:
        """Charge output that an earlier agent has stored without a claim, as release 0.10 always did."""
        with self._adopting:
            if name not in self._sizes:
                return True
            if claim is None or not self.batch.add(name, self._directory / name, *claim):
                return False
            self._bytes -= self._sizes.pop(name)
            return True

    def _add(self, name: str, source: Path, claim: Claim | None) -> bool:
        if claim is not None and self.batch.add(name, source, *claim):
            return True
        size = _size(source)
        with self._adopting:
            shutil.move(source, self._directory / name)
            self._sizes[name] = size
            self._bytes += size
            self._prune()
        return False

    def with_loss(self, outcome: Result, spec: JobSpec) -> Result:
        """Return the result of a task whose output is not stored whole.

        A batch task fails, so that every client that waits for it learns of the loss. The client of an attached task
        has received the output, or reports the gaps itself.
        """
        if spec.kind is not JobKind.BATCH or spec.attached or not outcome.success or not any(outcome.written or ()):
            return outcome
        error = (
            f"the command succeeded, but its output exceeds your quota of {format_size(self.batch.quota_bytes)} on "
            "this node (files.output_bytes), or the disk is full. Redirect the output to a file"
        )
        return msgspec.structs.replace(outcome, error=error)

    @staticmethod
    def _store_steps(path: Path | None, target: Path) -> None:
        if path is not None:
            (target / steps.STEPS).write_bytes(_encode_steps(steps.read(path)))

    def steps(self, name: str) -> tuple[JobStep, ...]:
        try:
            return _decode_steps((self.directory_of(name) / steps.STEPS).read_bytes())
        except FileNotFoundError:
            return ()

    def forget(self, name: str) -> None:
        """Delete the output stored under a name, for example because a new container is about to use the name.

        A name can recur if the home node's ledger is older than the stored output.
        """
        self.batch.forget(name)
        if name in self._sizes:
            with self._adopting:
                self._bytes -= self._sizes.pop(name, 0)
            _remove(self._directory / name)

    def forget_old_attempt(self, started: AllocationId) -> None:
        """Delete the output of the attempt that has left a task's history, so that a crash loop evicts no other."""
        self.forget(str(AllocationId(started.job, started.index, started.attempt - ATTEMPT_HISTORY_MAX - 1)))

    @property
    def can_free_space(self) -> bool:
        return max(self._bytes, self.batch.largest_charge) > SPARED_BYTES or len(self._sizes) > SPARED_COUNT

    def free_space(self, is_low: Callable[[], bool]) -> int:
        """Delete the oldest outputs while `is_low` returns true, and return their number. This call blocks."""
        with self._adopting:
            expendable = self._expendable()
        deleted = 0
        while expendable and is_low():
            self.forget(expendable.pop())
            deleted += 1
        while self.batch.largest_charge > SPARED_BYTES and is_low():
            self.batch.delete_one_job()
            deleted += 1
        return deleted

    def _expendable(self) -> list[str]:
        """Return the outputs that a full disk may delete, newest first."""
        names = []
        spared_bytes = spared_count = 0
        for name, size in reversed(self._sizes.items()):
            if spared_bytes + size <= SPARED_BYTES and spared_count < SPARED_COUNT:
                spared_bytes += size
                spared_count += 1
            else:
                names.append(name)
        return names

    def has(self, name: str) -> bool:
        return name in self._sizes or self.batch.directory_of(name) is not None

    def directory_of(self, name: str) -> Path:
        return self.batch.directory_of(name) or self._directory / name

    def read(self, name: str, stream: Stream, offset: int, bytes_max: int) -> LogChunk:
        """Return a chunk of a stored stream. The chunk is empty if nothing was written or the output was evicted."""
        try:
            return read_log(self.directory_of(name), stream, offset, bytes_max)
        except FileNotFoundError:
            return LogChunk(offset=offset, data=b"", size=0)

    def _prune(self) -> None:
        # A client may still be reading the newest output, however large it is.
        while len(self._sizes) > 1 and (len(self._sizes) > self._count_max or self._bytes > self._bytes_max):
            name, size = self._sizes.popitem(last=False)
            self._bytes -= size
            _remove(self._directory / name)


def _size(entry: Path) -> int:
    files = entry.iterdir() if entry.is_dir() else (entry,)
    return sum(path.stat().st_size for path in files)


def _remove(entry: Path) -> None:
    if entry.is_dir():
        shutil.rmtree(entry, ignore_errors=True)
    else:
        entry.unlink(missing_ok=True)
