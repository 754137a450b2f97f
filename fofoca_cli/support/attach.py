"""Attach this process's terminal, standard streams and signals to a command that runs inside a task."""

import contextlib
import shutil
import signal
import sys
from collections.abc import Iterator
from types import FrameType

from fofoca.local_system import enlarge_pipe, known_signals, read_some, single_keys
from fofoca_cli.support.exec_session import CHUNK_BYTES, ExecSession

FORWARDED_SIGNALS = known_signals("INT", "TERM", "HUP", "QUIT")


def attach(session: ExecSession, *, interactive: bool, tty: bool, raises_interrupt: bool = False) -> int:
    """Attach this terminal to a session until its command exits, and return the exit code.

    With `raises_interrupt`, a command that has died of this process's Ctrl-C raises KeyboardInterrupt instead.
    """
    is_raw = tty and interactive and sys.stdin.isatty()
    keyboard = single_keys(sys.stdin.fileno(), with_ctrl_c=True) if is_raw else contextlib.nullcontext()
    try:
        with _forward_signals(session, tty) as forwarded, keyboard:
            code = _run(session, interactive)
    finally:
        session.close()
    if raises_interrupt and signal.SIGINT in forwarded and code == 128 + signal.SIGINT:
        raise KeyboardInterrupt
    return code


def _run(session: ExecSession, interactive: bool) -> int:
    if interactive:
        enlarge_pipe(0, CHUNK_BYTES)
        session.feed(lambda size: read_some(sys.stdin.fileno(), size))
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
def _forward_signals(session: ExecSession, tty: bool) -> Iterator[set[int]]:
    """Forward signals to the command, and collect them. A second signal of the same kind interrupts this process."""
    seen: set[int] = set()

    def forward(number: int, _frame: FrameType | None) -> None:
        if number in seen:
            raise KeyboardInterrupt
        seen.add(number)
        session.control(signal=FORWARDED_SIGNALS[number])

    def resize(_number: int, _frame: FrameType | None) -> None:
        size = shutil.get_terminal_size()
        session.control(rows=size.lines, columns=size.columns)

    previous_handlers = {number: signal.signal(number, forward) for number in FORWARDED_SIGNALS}
    if tty:
        previous_handlers |= {number: signal.signal(number, resize) for number in known_signals("WINCH")}
    try:
        yield seen
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
