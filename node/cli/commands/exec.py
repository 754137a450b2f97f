"""`fofoca exec`: run a command inside a running task."""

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

import click

from node.base.errors import InvalidValue
from node.cli import connect
from node.cli.arguments import find_task
from node.cli.exec_session import CHUNK_BYTES, ExecSession
from node.cli.names import TASK_OR_SERVICE

CHANGE_DIRECTORY = 'cd -- "$1" || exit 126; shift; exec "$@"'
"""A script that runs a command in another directory. Unlike a field in the request, it also works on released nodes."""
FORWARDED_SIGNALS = {signal.SIGINT: "INT", signal.SIGTERM: "TERM", signal.SIGHUP: "HUP", signal.SIGQUIT: "QUIT"}


@click.command(context_settings={"allow_interspersed_args": False})
@click.argument("task", type=TASK_OR_SERVICE, metavar="ID[.INDEX]|SERVICE")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--interactive", "-i", is_flag=True, help="Forward standard input to the command.")
@click.option("--tty", "-t", is_flag=True, help="Allocate a pseudo-TTY.")
@click.option(
    "--workdir", "--chdir", "-w", "workdir", metavar="DIR", help="Working directory. Requires `sh` in the image."
)
@connect.connection_options
def exec(task: str, command: tuple[str, ...], interactive: bool, tty: bool, workdir: str | None) -> None:
    """Run a command inside a running task, and return its exit code.

    The command has the same limits, user and view of the system as the task.

    \b
    fofoca exec 12001 -- ls /tmp
    fofoca exec -it 12001.3 -- sh
    fofoca exec -it web -- sh              in one instance of a service
    """
    command = command[1:] if command[0] == "--" else command
    if not command:
        raise click.UsageError("No command to run. Add the command after --.", click.get_current_context())
    if workdir == "":
        raise InvalidValue("workdir", "", "The value must not be empty. Check for an unset shell variable.")
    if workdir:
        command = ("sh", "-c", CHANGE_DIRECTORY, "sh", workdir, *command)
    agents = connect.agents()
    job, index = find_task(agents, task)
    size = shutil.get_terminal_size()
    request = {"argv": list(command), "tty": tty, "rows": size.lines, "columns": size.columns, "task": index}
    session = ExecSession(agents, job, request)
    raise click.exceptions.Exit(attach(session, interactive=interactive, tty=tty))


def attach(session: ExecSession, *, interactive: bool, tty: bool) -> int:
    """Attach this terminal to a session until its command exits, and return the exit code."""
    try:
        with _forward_signals(session, tty), _raw_terminal(tty and interactive and sys.stdin.isatty()):
            return _run(session, interactive)
    finally:
        session.close()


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
        code = code if exit_code is None else exit_code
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
    before = termios.tcgetattr(descriptor)
    terminals.setraw(descriptor)
    try:
        yield
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)


@contextlib.contextmanager
def _forward_signals(session: ExecSession, tty: bool) -> Iterator[None]:
    """Forward signals to the command. A second signal of the same kind interrupts this process."""
    seen: set[int] = set()

    def forward(number: int, _frame: FrameType | None) -> None:
        if number in seen:
            raise KeyboardInterrupt
        seen.add(number)
        session.control(signal=FORWARDED_SIGNALS[signal.Signals(number)])

    def resize(_number: int, _frame: FrameType | None) -> None:
        size = shutil.get_terminal_size()
        session.control(rows=size.lines, columns=size.columns)

    handlers = {number: signal.signal(number, forward) for number in FORWARDED_SIGNALS}
    if tty:
        handlers[signal.SIGWINCH] = signal.signal(signal.SIGWINCH, resize)
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
