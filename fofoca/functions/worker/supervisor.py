"""Give each call of a batch its own limits and retries.

The calls run in a child process. If a call crashes it, exceeds the time limit or must be retried, a new child continues
the batch. The supervisor loads nothing, so the kernel chooses the child if the task runs out of memory.
"""

from __future__ import annotations

import mmap
import os
import signal
import time

CRASH = "fofoca-crash"
"""The first argument of the ChildProcessError that stands for a crash. The second is the reason."""
OUT_OF_MEMORY = "out of memory"
BACKOFF_S_MAX = 60.0
CURRENT, STARTED_AT, RECORDED, FILE_BYTES, IS_LOADED, IS_FINISHED, HAS_FAILED = _FIELDS = range(7)


def needs_new_process(*, is_out_of_memory: bool, has_predecessors: bool) -> bool:
    """Return whether a killed call must run again as the first call of a new process, without using up a retry.

    Earlier calls of its process may have held the memory. This rule covers batches, shared jobs and warm workers.
    """
    return is_out_of_memory and has_predecessors


class Supervisor:
    """The limits of each call, and the progress of the batch."""

    def __init__(
        self, time_limit_s: float = 0.0, retries: float = 0, backoff_s: float = 0.0, task_limit_s: float = 0.0
    ) -> None:
        # A rerun with another time limit cannot change these arguments, so only its own limit applies.
        is_unchanged = float(os.environ.get("FOFOCA_TIME_LIMIT_S", task_limit_s)) == task_limit_s
        self._time_limit_s = time_limit_s if time_limit_s and is_unchanged else float("inf")
        self._retries = retries
        self._backoff_s = backoff_s
        self.shared = memoryview(mmap.mmap(-1, 8 * len(_FIELDS))).cast("d")
        """The child's progress, in memory that both processes share."""
        self._failed_attempts: dict[int, int] = {}
        self._crashes: dict[int, BaseException] = {}
        """The exceptions of the calls whose last attempt has crashed, by position."""
        self.children = 0

    def may_retry(self, position: int) -> bool:
        return self._failed_attempts.get(position, 0) < self._retries

    def begin_attempt(self, position: int) -> BaseException | None:
        """Prepare the child for a call. Return its exception instead if its last attempt has crashed."""
        if self._retries:
            os.environ["FOFOCA_ATTEMPT"] = str(self._failed_attempts.get(position, 0) + 1)
        return self._crashes.get(position)

    def run(self) -> bool:
        """Start children until the batch has finished. Return True in each child, and finally False in the parent."""
        shared = self.shared
        signals = {signal.SIGCHLD, signal.SIGTERM}
        while not shared[IS_FINISHED]:
            first = shared[CURRENT] = shared[RECORDED]
            shared[STARTED_AT] = time.monotonic()
            shared[IS_LOADED] = False
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
            pid = os.fork()
            if not pid:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
                return True
            self.children += 1
            reason = self._wait(pid, signals)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            position = int(shared[CURRENT])
            is_between_calls = position < shared[RECORDED]
            is_repeated = needs_new_process(is_out_of_memory=reason == OUT_OF_MEMORY, has_predecessors=position > first)
            if shared[IS_FINISHED] or is_between_calls or is_repeated:
                continue
            if self.may_retry(position):
                attempts = self._failed_attempts[position] = self._failed_attempts.get(position, 0) + 1
                time.sleep(min(BACKOFF_S_MAX, self._backoff_s * 2 ** (attempts - 1)))
            elif shared[IS_LOADED] and position not in self._crashes:
                self._crashes[position] = ChildProcessError(CRASH, reason)
            else:  # No call can start. The client reports the task's failure for the remaining ones.
                raise SystemExit(f"The function or its arguments cannot be loaded ({reason}).")
        return False

    def _wait(self, pid: int, signals: set[signal.Signals]) -> str:
        """Wait for a child to exit, and return the reason. Raises SystemExit if the task is being stopped."""
        oom_kills = _oom_kills()
        is_stopped = False
        while True:
            exited, status = os.waitpid(pid, os.WNOHANG)
            if exited:
                break
            remaining_s = self.shared[STARTED_AT] + self._time_limit_s - time.monotonic()
            if remaining_s <= 0 and not is_stopped:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
                return f"it exceeded the time limit of {self._time_limit_s:g} s"
            received = signal.sigtimedwait(signals, min(max(remaining_s, 0.01), 3600))
            if received is not None and received.si_signo == signal.SIGTERM:
                is_stopped = True
                os.kill(pid, signal.SIGTERM)
        if is_stopped:
            raise SystemExit(128 + signal.SIGTERM)
        code = os.waitstatus_to_exitcode(status)
        if code == -signal.SIGKILL and _oom_kills() != oom_kills:
            return OUT_OF_MEMORY
        return f"exit code {code}" if code >= 0 else f"signal {-code}"


def _oom_kills() -> str:
    """Return the host's counter of OOM kills. A container may lack the files of its own cgroup."""
    try:
        with open("/proc/vmstat") as file:
            return next((line for line in file if line.startswith("oom_kill ")), "")
    except OSError:
        return ""
