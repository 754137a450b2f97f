"""The marks and requests of the processes that run steps. native/shared/step_marks.h describes them."""

import fcntl
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

MARK_TAG = 0x15
MARK_TAG_SHIFT = 58
MARK_PID_SHIFT = 36
MARK_STEP_SHIFT = 4
MARKED = 1
MARK_LAUNCHER = 2
REQUEST_SIGNAL = 44
REQUEST_STATUS = 100
REQUEST_WAIT_EXPIRED = 103
REQUEST_STOP = 104


@contextmanager
def marked_as_relay(table_path: str) -> Iterator[None]:
    """Keep the job's signals from this process. It would forward them to tasks that have already received them."""
    signal.signal(REQUEST_SIGNAL, lambda *_: None)
    offset = MARK_TAG << MARK_TAG_SHIFT | os.getpid() << MARK_PID_SHIFT | MARKED
    with open(table_path, "rb") as table:
        fcntl.lockf(table, fcntl.LOCK_SH, 1, offset)
        yield


def launcher_steps() -> dict[int, int]:
    """Return the step ID of each launcher that this process can see, by process ID."""
    steps = {}
    with open("/proc/locks", encoding="ascii") as locks:
        for line in locks:
            *_, pid, _, start, _ = line.split()
            offset = int(start)
            if offset >> MARK_TAG_SHIFT == MARK_TAG and offset & MARK_LAUNCHER:
                steps[int(pid)] = offset % (1 << MARK_PID_SHIFT) >> MARK_STEP_SHIFT
    return steps
