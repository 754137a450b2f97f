"""Give each call of a batch its own limits and retries.

The calls run in a child process. If a call crashes it or exceeds the time limit, a new child continues the batch. The
supervisor loads nothing, so the kernel chooses the child if the task runs out of memory.

Each attempt of the task tries a call at most once, and starts calls only while they have their full time. If calls
remain, the task fails, and the scheduler retries it in a fresh directory on any node. The new attempt receives the
journal as a checkpoint, and skips the calls that are finished. So does a rerun, in which failed calls get all their
tries again.
"""

import mmap
import os
import pickle
import signal
import sys
import time
lazy from collections.abc import Iterator
lazy from contextlib import suppress

from .events import events
from .layout import DIRECTORY, JOURNAL, RESULT, UNFINISHED, path_of
from .results import dump_value
from .work_directory import work_directory

CRASH = "fofoca-crash"
"""The first argument of the ChildProcessError that stands for a crash. The second is the reason."""
OUT_OF_MEMORY = "out of memory"
BACKOFF_S_MAX = 60.0
START_WINDOW = 0.1
"""The part of the time limit for which an attempt starts calls, even if the task has only the time of one call."""
CURRENT, STARTED_AT, LAST_START_AT, IS_LOADED = _FIELDS = range(4)


class Supervisor:
    """The limits of each call, and the progress of the batch."""

    def __init__(
        self,
        size: int = 0,
        time_limit_s: float = 0,
        retries: float = 0,
        backoff_s: float = 0,
        task_limit_s: float = 0,
        shares_state: float = 0,
    ) -> None:
        # A rerun with another time limit cannot change these arguments, so its limit also applies to each call.
        self._task_limit_s = float(os.environ.get("FOFOCA_TIME_LIMIT_S", task_limit_s)) or float("inf")
        limit_s = time_limit_s if self._task_limit_s == (task_limit_s or float("inf")) else self._task_limit_s
        self._time_limit_s = limit_s if time_limit_s else float("inf")
        self.size = size
        self.retries = retries
        self.has_attempts = bool(retries or time_limit_s)
        self._backoff_s = backoff_s
        self._shares_state = shares_state
        """Whether the user may rely on the calls sharing their state, as with `chunksize` or an initializer."""
        self._began = time.monotonic()
        self.shared = memoryview(mmap.mmap(-1, 8 * len(_FIELDS))).cast("d")
        """The child's progress, in memory that both processes share."""
        self._latest: list[tuple[int, int, bool] | None] = [None] * size
        """For each call, the offset and the end position of its latest journal entry, and its success."""
        self._failures: dict[int, int] = {}
        self._read_bytes = self._attempt_offset = self._attempt = 0
        self._signals = {signal.SIGCHLD, signal.SIGTERM}  # The client imports this module, also on Windows.
        self._has_killed = False
        self._job_id: bytes | None = None
        """The job that has written the latest entries."""
        self._files: set[str] = set()
        """The files of the uploads, and those that finished calls have changed."""
        self._failed_files: dict[int, list[str]] = {}
        """The files that each unfinished call has changed in its tries."""

    # --- The child

    def loaded(self) -> None:
        self.shared[IS_LOADED] = True
        if not self.shared[LAST_START_AT]:
            spare_s = self._task_limit_s - self._time_limit_s if self._time_limit_s < float("inf") else float("inf")
            window_s = START_WINDOW * self._time_limit_s
            self.shared[LAST_START_AT] = max(self._began + spare_s - 1, time.monotonic() + window_s)
        if self.retries:
            work_directory.changed_paths()

    def begin_attempt(self, position: int) -> None:
        attempt = self._failures.get(position, 0) + 1
        if attempt != self._attempt:  # Setting a variable takes longer than many calls.
            self._attempt = attempt
            os.environ["FOFOCA_ATTEMPT"] = str(attempt)

    def append(self, position: int, end: int, record: bytes, has_succeeded: bool) -> None:
        """Add the record of a range of calls to the journal."""
        paths = work_directory.changed_paths() if self.retries else []
        self._journal.write(pickle.dumps((position, end, has_succeeded, paths, record), pickle.HIGHEST_PROTOCOL))
        self._journal.flush()  # The next call may crash the process.

    # --- The parent

    def parts(self) -> Iterator[range]:
        """Start a child for each range of calls that must run. Yield the range in the child, which must then exit."""
        self._journal = open(path_of(JOURNAL), "a+b")  # noqa: SIM115 (the children inherit it)
        self._read_journal()
        job_id = os.environ.get("FOFOCA_JOB_ID", "").encode()
        if self._job_id != job_id:
            self.append(0, 0, job_id, True)  # This entry has no calls, and lists the uploads.
            self._read_journal()
        elif self.retries:
            failed = set[str]().union(*self._failed_files.values())
            if not work_directory.remove_failed_paths(failed, kept=self._files):
                self.retries = 0  # A retry would add to the files of the failed try.
        if self._shares_state and self._latest[0] and None in self._latest:
            events.notices.append(
                f"A batch of the map continues in a new process and directory after {self._latest.index(None)} of its "
                "calls, because its task was stopped or could not get time for all of them. The state that those calls "
                "left is lost. If later calls need it, use a smaller time= or chunksize=."
            )
        self._attempt_offset = self._read_bytes
        position = 0
        signal.pthread_sigmask(signal.SIG_BLOCK, self._signals)
        while position < self.size and not 0 < self.shared[LAST_START_AT] < time.monotonic():
            if not self._must_run(position):
                entry = self._latest[position]
                position = entry[1] if entry and entry[2] else position + 1  # A group of calls succeeds together.
                continue
            later = range(position, self.size) if any(self._latest[position:]) else ()
            end = next((end for end in later if not self._must_run(end)), self.size)
            self.shared[CURRENT], self.shared[STARTED_AT], self.shared[IS_LOADED] = position, time.monotonic(), False
            pid = os.fork()
            if not pid:
                signal.pthread_sigmask(signal.SIG_UNBLOCK, self._signals)
                yield range(position, end)
            reason, is_stopped = self._wait(pid)
            self._read_journal()
            self._record_crash(range(position, end), reason, is_stopped)
            if is_stopped:
                return

    def _is_finished(self, position: int) -> bool:
        entry = self._latest[position]
        return entry is not None and (entry[2] or self._failures[position] > self.retries)

    def _must_run(self, position: int) -> bool:
        entry = self._latest[position]
        return entry is None or (entry[0] < self._attempt_offset and not self._is_finished(position))

    def _read_journal(self) -> None:
        self._journal.seek(self._read_bytes)
        while True:
            try:
                position, end, has_succeeded, paths, record = pickle.load(self._journal)  # noqa: S301
            except EOFError, pickle.UnpicklingError:  # A killed child may have left a partial entry.
                self._journal.truncate(self._read_bytes)
                return
            if not end:
                self._job_id = record
                self._latest = [entry if entry and entry[2] else None for entry in self._latest]
                self._failures.clear()
            self._latest[position:end] = [(self._read_bytes, end, has_succeeded)] * (end - position)
            for failed in () if has_succeeded else range(position, end):
                self._failures[failed] = self._failures.get(failed, 0) + 1
            if has_succeeded or self._is_finished(position):
                self._files.update(paths)
                for finished in range(position, end) if self._failed_files else ():
                    self._failed_files.pop(finished, None)
            else:
                self._failed_files.setdefault(position, []).extend(paths)
            self._read_bytes = self._journal.tell()

    def _record_crash(self, part: range, reason: str, is_stopped: bool) -> None:
        """Fail the call that a child was running, unless the calls before it may be the cause."""
        position = int(self.shared[CURRENT])
        if not self._must_run(position):
            return
        if is_stopped:  # The first call of an attempt has had all the time that a task can get.
            is_at_limit = time.monotonic() - self._began > (1 - START_WINDOW) * self._task_limit_s - 1
            if not is_at_limit or self._tried_before(position):
                return
            reason = f"it exceeded the time limit of {self._task_limit_s:g} s"
        elif reason == OUT_OF_MEMORY and position > part.start:  # They may have held the memory.
            events.notices.append(
                f"Call {position + 1} of a batch of the map ran out of memory, and runs again in a new process, "
                "because earlier calls may have held the memory."
            )
            return
        end = position + 1
        if not self.shared[IS_LOADED]:
            end, reason = part.stop, f"the function or its arguments cannot be loaded: {reason}"
        text = f"The call left no result ({reason}).\n"
        print(text, end="", file=sys.__stderr__)
        record: tuple[object, ...] = (
            dump_value([]),
            dump_value(ChildProcessError(CRASH, reason)),
            text,
            None,
            {},
            *events.take(),
        )
        self._journal.write(pickle.dumps((position, end, False, [], pickle.dumps(record))))
        self._journal.flush()
        self._read_journal()

    def _tried_before(self, position: int) -> bool:
        return any(entry is not None and entry[0] >= self._attempt_offset for entry in self._latest[:position])

    def _wait(self, pid: int) -> tuple[str, bool]:
        """Wait for a child to exit. Return the reason, and whether the task is being stopped."""
        oom_kills = _oom_kills()
        is_stopped = False
        while not (waited := os.waitpid(pid, os.WNOHANG))[0]:
            remaining_s = self.shared[STARTED_AT] + self._time_limit_s - time.monotonic()
            if remaining_s <= 0:
                _kill_tree(pid)
                os.waitpid(pid, 0)
                return f"it exceeded the time limit of {self._time_limit_s:g} s", is_stopped
            received = signal.sigtimedwait(self._signals, min(remaining_s, 3600))
            if received is not None and received.si_signo == signal.SIGTERM:
                is_stopped = True
                os.kill(pid, signal.SIGTERM)
        is_stopped |= signal.SIGTERM in signal.sigpending()
        code = os.waitstatus_to_exitcode(waited[1])
        has_killed = _oom_kills() != oom_kills
        self._has_killed |= has_killed
        if code == -signal.SIGKILL and has_killed:
            return OUT_OF_MEMORY, is_stopped
        return f"exit code {code}" if code >= 0 else f"signal {-code}", is_stopped

    def finish(self) -> int:
        """Write the result file with each call's latest record, and return the task's exit code."""
        os.makedirs(path_of(DIRECTORY), exist_ok=True)  # A call may have emptied the work directory.
        with open(path_of(RESULT), "wb") as file:
            position = 0
            while position < self.size and (entry := self._latest[position]) is not None:
                offset, end, has_succeeded = entry
                self._journal.seek(offset)
                record = pickle.load(self._journal)[-1]  # noqa: S301
                file.write(record)
                if not has_succeeded and offset < self._attempt_offset:  # Users read the log of the last attempt.
                    print(pickle.loads(record)[2], end="", file=sys.__stderr__)  # noqa: S301
                # The last record stands for all calls that have none.
                position = end if has_succeeded or self._latest[-1] == entry else position + 1
            if position == self.size:
                pickle.dump(None, file)  # Marks the file as complete.
        if position == self.size and all(map(self._has_succeeded, self._failures)):
            if not (self._has_killed or work_directory.returns_files) and os.path.exists(path_of(JOURNAL)):
                os.unlink(path_of(JOURNAL))  # Otherwise, the node may still fail the task, and retry it.
            return 0
        retried = [count for failed, count in self._failures.items() if not self._is_finished(failed)]
        if retried and self._backoff_s:
            signal.sigtimedwait([signal.SIGTERM], min(BACKOFF_S_MAX, self._backoff_s * 2 ** (max(retried) - 1)))
        return UNFINISHED if retried or None in self._latest else 1

    def _has_succeeded(self, position: int) -> bool:
        entry = self._latest[position]
        return entry is not None and entry[2]


def _kill_tree(pid: int) -> None:
    """Kill a process and its descendants. A process group of its own would hide them from the task's signals."""
    children: dict[int, list[int]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:  # The process may have exited.
            children.setdefault(int(file.read().rpartition(b")")[2].split()[1]), []).append(int(name))
    pending = [pid]
    while pending:
        pid = pending.pop()
        pending += children.get(pid, ())
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)


def _oom_kills() -> str:
    """Return the host's counter of OOM kills. A container may lack the files of its own cgroup."""
    try:
        with open("/proc/vmstat") as file:
            return next((line for line in file if line.startswith("oom_kill ")), "")
    except OSError:
        return ""
