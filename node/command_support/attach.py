"""Attach this process's terminal, standard streams and signals to a command that runs inside a task."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
import sys
import termios
import tty as terminals
from collections.abc import Iterator
from types import FrameType

from node.command_support.exec_session import CHUNK_BYTES, ExecSession

FORWARDED_SIGNALS = {signal.SIGINT: "INT", signal.SIGTERM: "TERM", signal.SIGHUP: "HUP", signal.SIGQUIT: "QUIT"}


def attach(session: ExecSession, *, interactive: bool, tty: bool, raises_interrupt: bool = False) -> int:
    """Attach this terminal to a session until its command exits, and return the exit code.

    With `raises_interrupt`, a command that has died of this process's Ctrl-C raises KeyboardInterrupt instead.
    """
    try:
        with _forward_signals(session, tty) as forwarded, _raw_terminal(tty and interactive and sys.stdin.isatty()):
            code = _run(session, interactive)
    finally:
        session.close()
    if raises_interrupt and signal.SIGINT in forwarded and code == 128 + signal.SIGINT:
        raise KeyboardInterrupt
    return code


def _run(session: ExecSession, interactive: bool) -> int:
    if interactive:
        with contextlib.suppress(OSError):  # enlarge the pipe buffer if the kernel allows it
            fcntl.fcntl(0, fcntl.F_SETPIPE_SZ, CHUNK_BYTES)
        session.feed(lambda size: os.read(sys.stdin.fileno(), size))
    else:
        session.end_input()
    code = 0
    for out, err, exit_code in session.output():
        for data, stream in ((out, sys.stdout), (err, sys.stderr)):
            if data:
                stream.buffer.write(data)
                stream.buffer.flush()
        if exit_code is not None:
            code = exit_code
    return code


@contextlib.contextmanager
def _raw_terminal(enabled: bool) -> Iterator[None]:
    """Put the terminal in raw mode, so that every key, including Ctrl-C, reaches the command.

    The terminal is restored on every exit that the process can handle.
    """
    if not enabled:
        yield
        return
    descriptor = sys.stdin.fileno()
    saved_attributes = termios.tcgetattr(descriptor)
    terminals.setraw(descriptor, termios.TCSANOW)  # The default would discard what was typed ahead.
    try:
        yield
    finally:
        with contextlib.suppress(termios.error):  # The terminal may have been closed.
            termios.tcsetattr(descriptor, termios.TCSADRAIN, saved_attributes)


@contextlib.contextmanager
def _forward_signals(session: ExecSession, tty: bool) -> Iterator[set[int]]:
    """Forward signals to the command, and collect them. A second signal of the same kind interrupts this process."""
    seen: set[int] = set()

    def forward(number: int, _frame: FrameType | None) -> None:
        if number in seen:
            raise KeyboardInterrupt
        seen.add(number)
        session.control(signal=FORWARDED_SIGNALS[signal.Signals(number)])

    def resize(_number: int, _frame: FrameType | None) -> None:
        size = shutil.get_terminal_size()
        session.control(rows=size.lines, columns=size.columns)

    previous_handlers = {number: signal.signal(number, forward) for number in FORWARDED_SIGNALS}
    if tty:
        previous_handlers[signal.SIGWINCH] = signal.signal(signal.SIGWINCH, resize)
    try:
        yield seen
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
