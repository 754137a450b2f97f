"""Signals and waits for processes by pidfd, so that a reused pid never means another process.

Python has these calls where it was built against a C library of 2019 or later. conda's and uv's builds are for older
systems, and there the kernel is asked directly (Linux 5.3; the numbers are the same on every architecture).
"""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Callable

_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


def _syscall(number: int, *arguments: int) -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.syscall.restype = ctypes.c_long
    result = int(libc.syscall(*map(ctypes.c_long, (number, *arguments))))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _open_pidfd(pid: int) -> int:
    return _syscall(_PIDFD_OPEN, pid, 0)  # the kernel closes it on exec


def _send_signal(pidfd: int, number: int) -> None:
    _syscall(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


open_pidfd: Callable[[int], int] = getattr(os, "pidfd_open", _open_pidfd)
"""Raises ProcessLookupError."""
send_signal: Callable[[int, int], None] = getattr(signal, "pidfd_send_signal", _send_signal)
"""Raises ProcessLookupError."""
