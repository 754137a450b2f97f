"""The parent of a warm worker's process. It serves the worker's results, and keeps the task alive after a crash.

If the client falls silent, its session expires. The results then become the task's artifacts, which the node stores.

It loads nothing, so the kernel chooses the child if the task runs out of memory.
"""

import os
import resource
import signal
import socket
import threading
import time
from contextlib import suppress

from .layout import (
    HAS_EXPIRED,
    HAS_RESULTS,
    IS_DISMISSED,
    OBJECTS,
    RELEASED,
    RESPONSE,
    SAVED,
    THREADS_WAIT_S,
    VALUE_PREFIX,
    path_of,
)

SIGNALS = {
    signal.SIGCHLD, signal.SIGWINCH, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1,
    signal.SIGUSR2,
}  # fmt: skip
"""The signals that must be blocked before the fork. All but the first are passed on."""
LINGER_S = 60.0
LINGER_BYTES_PER_S = 2 << 20
"""The time that the client has to save the results after a crash, and the speed that is assumed in addition."""


def guard(pid: int, session: socket.socket, flags: memoryview) -> int:
    """Wait for the child, and return the task's exit code. The task exits when the client's session ends."""
    has_exited = threading.Event()

    def exit_without_client() -> None:
        session.recv(1)
        if not has_exited.wait(THREADS_WAIT_S + 1):  # An idle worker exits normally in the meantime.
            flags[HAS_EXPIRED] = not flags[IS_DISMISSED]
            os.kill(pid, signal.SIGKILL)

    threading.Thread(target=exit_without_client, daemon=True).start()
    is_stopped = False
    while not (waited := os.waitpid(pid, os.WNOHANG))[0]:
        number = signal.sigwait(SIGNALS)
        if number != signal.SIGCHLD:
            is_stopped |= number == signal.SIGTERM
            os.kill(pid, number)
    has_exited.set()
    session.shutdown(socket.SHUT_RDWR)  # Processes that a call has forked also have this socket.
    if flags[HAS_EXPIRED] and not is_stopped:
        _save()
    if flags[HAS_EXPIRED] or flags[IS_DISMISSED]:
        return 0
    if flags[HAS_RESULTS] and not is_stopped and not _linger():
        _save()
    code = os.waitstatus_to_exitcode(waited[1])
    if code < 0:  # The task's result names the signal only if this process dies by it too.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if code != -signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [-code])
        signal.raise_signal(-code)
    return code if code >= 0 else 128 - code


def _save() -> None:
    """Link the results and the latest response into the artifacts. A transfer may still be reading them."""
    with suppress(FileNotFoundError):  # A call has emptied the work directory, or none has had a large result.
        os.mkdir(path_of(SAVED))
        if os.path.getsize(path_of(RESPONSE)):
            os.link(path_of(RESPONSE), path_of(f"{SAVED}/{os.path.basename(RESPONSE)}"))
        for entry in os.scandir(path_of(OBJECTS)):
            if entry.name.startswith(VALUE_PREFIX):
                os.link(entry.path, path_of(f"{SAVED}/{entry.name}"))


def _linger() -> bool:
    """Wait for the client to move the results. Return False if it has not responded."""
    try:
        size_bytes = sum(entry.stat().st_size for entry in os.scandir(path_of(OBJECTS)))
    except OSError:  # A call has emptied the work directory.
        return True
    until = time.monotonic() + LINGER_S + size_bytes / LINGER_BYTES_PER_S
    while time.monotonic() < until and not os.path.exists(path_of(RELEASED)):
        if signal.sigtimedwait([signal.SIGTERM], 0.05):
            return True
    return os.path.exists(path_of(RELEASED))
