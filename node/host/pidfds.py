"""Open and signal pidfds, which keep referring to the same process even if its pid is reused.

Python has these calls only if it was built against a C library from 2019 or later. The builds of conda and uv target
older systems, so there the system calls are made directly. They require Linux 5.3 and have the same numbers on every
architecture.
"""

import ctypes
import os
import signal
from collections.abc import Callable

_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434


def _syscall(number: int, *arguments: int) -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.syscall.restype = ctypes.c_long
    result = int(libc.syscall(*map(ctypes.c_long, (number, *arguments))))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _open_pidfd(pid: int) -> int:
    return _syscall(_PIDFD_OPEN, pid, 0)  # the kernel sets close-on-exec


def _send_signal(pidfd: int, number: int) -> None:
    _syscall(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


open_pidfd: Callable[[int], int] = getattr(os, "pidfd_open", _open_pidfd)
"""Return a pidfd for a pid. Raises ProcessLookupError if the process does not exist."""
send_signal: Callable[[int, int], None] = getattr(signal, "pidfd_send_signal", _send_signal)
"""Send a signal to a pidfd. Raises ProcessLookupError if the process no longer exists."""
