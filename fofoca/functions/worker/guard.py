"""The parent of a warm worker's process. It serves the worker's results, and keeps the task alive after a crash.

It loads nothing, so the kernel chooses the child if the task runs out of memory.
"""

from __future__ import annotations

import os
import resource
import signal
import socket
import threading
import time

from .layout import OBJECTS, RELEASED, THREADS_WAIT_S, path_of

SIGNALS = {
    signal.SIGCHLD, signal.SIGWINCH, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1,
    signal.SIGUSR2,
}  # fmt: skip
"""The signals that must be blocked before the fork. All but the first are passed on."""
LINGER_S = 60.0
LINGER_BYTES_PER_S = 2 << 20
"""The time that the client has to save the results after a crash, and the speed that is assumed in addition."""


def guard(pid: int, session: socket.socket, has_results: memoryview) -> int:
    """Wait for the child, and return the task's exit code. The task exits when the client's session ends."""
    has_exited = threading.Event()

    def exit_without_client() -> None:
        session.recv(1)
        if not has_exited.wait(THREADS_WAIT_S + 1):  # An idle worker exits normally in the meantime.
            os.kill(pid, signal.SIGKILL)
            os._exit(0)

    threading.Thread(target=exit_without_client, daemon=True).start()
    is_stopped = False
    while not (waited := os.waitpid(pid, os.WNOHANG))[0]:
        number = signal.sigwait(SIGNALS)
        if number != signal.SIGCHLD:
            is_stopped |= number == signal.SIGTERM
            os.kill(pid, number)
    has_exited.set()
    session.shutdown(socket.SHUT_RDWR)  # Processes that a call has forked also have this socket.
    if has_results[0] and not is_stopped:
        _linger()
    code = os.waitstatus_to_exitcode(waited[1])
    if code < 0:  # The task's result names the signal only if this process dies by it too.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if code != -signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [-code])
        signal.raise_signal(-code)
    return code if code >= 0 else 128 - code


def _linger() -> None:
    try:
        size_bytes = sum(entry.stat().st_size for entry in os.scandir(path_of(OBJECTS)))
    except OSError:  # A call has emptied the work directory.
        return
    until = time.monotonic() + LINGER_S + size_bytes / LINGER_BYTES_PER_S
    while time.monotonic() < until and not os.path.exists(path_of(RELEASED)):
        if signal.sigtimedwait([signal.SIGTERM], 0.05):
            return
