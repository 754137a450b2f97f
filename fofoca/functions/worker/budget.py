"""Limit the time of a job that several calls share. See `machine/job_queue.py`."""

import os
import pickle
lazy import threading

from .events import events

BUDGET_S = 1.0
"""The time after which a job starts no further call of `submit`."""
REPORT = b"fofoca: A call is slow, so the client moves the remaining calls to other jobs.\n"
"""The line in the log that makes the client read the live entries."""
REPORT_BYTES_MAX = 256 << 10


class Budget:
    """Limits the time in which calls start, and then reports the started calls and the first records."""

    def __init__(self) -> None:
        self._started = 0
        self._is_spent = False
        self._records: list[bytes] = []
        self._size = 0
        self._lock = threading.Lock()
        self._stderr = os.dup(2)  # A call may redirect it.
        self.timer = threading.Timer(BUDGET_S, self._expire)
        self.timer.daemon = True

    def start_call(self) -> bool:
        with self._lock:
            if self._is_spent:
                return False
            self._started += 1
            return True

    def add(self, record: bytes) -> None:
        is_in_file = isinstance(pickle.loads(record)[0], str)  # noqa: S301
        # A report cannot carry a file, so such a record counts as too large. That also omits all later records.
        self._size += REPORT_BYTES_MAX + 1 if is_in_file else len(record)
        if self._size <= REPORT_BYTES_MAX:
            self._records.append(record)

    def _expire(self) -> None:
        with self._lock:
            self._is_spent = True
        events.send_record(self._started, b"".join(self._records))
        os.write(self._stderr, REPORT)
