"""Group commit: commits that arrive during a write are written together, with one sync.

A single caller pays for one sync, and 32 concurrent callers share one (DeWitt et al. 1984, "Implementation techniques
for main memory database systems"). This module manages the queue, its order and its limits. The backend performs the
writes.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence

import trio

from node.ledger.protocol import LedgerClosed, LedgerError, LedgerOverloaded, check_changes
from scheduler.model.actions import Change

QUEUE_COMMITS_MAX = 65_536
QUEUE_BYTES_MAX = 256 * 2**20
BATCH_COMMITS_MAX = 2_048
BATCH_BYTES_MAX = 16 * 2**20


class _Commit:
    """One caller's changes, waiting to be written."""

    __slots__ = ("changes", "error", "settled", "size_bytes")

    def __init__(self, changes: Sequence[Change], size_bytes: int) -> None:
        self.changes = tuple(changes)
        self.size_bytes = size_bytes
        self.settled = trio.Event()
        self.error: LedgerError | None = None


class GroupCommit:
    """A commit queue in front of `write`, which must make a batch durable atomically or raise LedgerError.

    The first failed write closes the queue, because a later commit on top of a lost one would store a state that never
    existed.
    """

    def __init__(self, write: Callable[[Sequence[Change]], Awaitable[None]]) -> None:
        self._write = write
        self._queue: deque[_Commit] = deque()
        self._queue_bytes = 0
        self._writing = False
        self._idle = trio.Event()
        self._idle.set()
        self._closed_error: LedgerError | None = None

    @property
    def idle(self) -> bool:
        """Whether the queue is empty and still accepts commits."""
        return not self._writing and self._closed_error is None

    async def commit(self, changes: Sequence[Change]) -> None:
        """Queue the changes immediately, to preserve the order of calls, and return when they are durable."""
        commit = self._enqueue(changes)
        self._start_writing()
        await commit.settled.wait()
        if commit.error is not None:
            # Give each caller its own exception. A shared one would accumulate every caller's traceback.
            raise type(commit.error)(*commit.error.args) from commit.error

    async def close(self) -> None:
        """Reject further commits, and wait for the queued ones."""
        self._closed_error = self._closed_error or LedgerClosed("The ledger is closed.")
        await self._idle.wait()

    def fail(self, error: LedgerError) -> None:
        """Fail all queued commits, and reject all future ones."""
        self._closed_error = LedgerClosed(f"The ledger accepts no more commits after an earlier error: {error}")
        while self._queue:
            self._complete_first(error)

    def _enqueue(self, changes: Sequence[Change]) -> _Commit:
        if self._closed_error is not None:
            raise type(self._closed_error)(*self._closed_error.args)
        size_bytes = check_changes(changes)
        if len(self._queue) >= QUEUE_COMMITS_MAX or self._queue_bytes + size_bytes > QUEUE_BYTES_MAX:
            raise LedgerOverloaded(
                f"The ledger is overloaded: {len(self._queue)} commits with {self._queue_bytes} bytes are waiting for "
                f"the disk. The limits are {QUEUE_COMMITS_MAX} commits and {QUEUE_BYTES_MAX} bytes."
            )
        commit = _Commit(changes, size_bytes)
        self._queue.append(commit)
        self._queue_bytes += size_bytes
        return commit

    def _complete_first(self, error: LedgerError | None = None) -> None:
        commit = self._queue.popleft()
        self._queue_bytes -= commit.size_bytes
        commit.error = error
        commit.settled.set()

    def _start_writing(self) -> None:
        # Use a system task. A writer inside one caller's task would be cancelled with that caller, along with the other
        # callers' commits. The task exits when the queue is empty.
        if not self._writing:
            self._writing = True
            self._idle = trio.Event()
            trio.lowlevel.spawn_system_task(self._write_queued)

    async def _write_queued(self) -> None:
        with trio.CancelScope(shield=True):
            while self._queue:
                await self._write_batch()
        self._writing = False
        self._idle.set()

    async def _write_batch(self) -> None:
        count, changes = self._next_batch()
        try:
            await self._write(changes)
        except LedgerError as error:
            self.fail(error)
            return
        for _ in range(count):
            self._complete_first()

    def _next_batch(self) -> tuple[int, list[Change]]:
        changes: list[Change] = []
        size_bytes = count = 0
        for commit in self._queue:
            size_bytes += commit.size_bytes
            if count and (count == BATCH_COMMITS_MAX or size_bytes > BATCH_BYTES_MAX):
                break
            changes += commit.changes
            count += 1
        return count, changes
