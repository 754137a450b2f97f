"""Run one command in a fork of the server, with the state of its launcher."""

import _signal  # type: ignore[import-not-found]  # `signal` converts each number of a mask to an enum, which is slow.
import atexit
import fcntl
import io
import os
import select
import signal
import struct
import sys
from _socket import CMSG_SPACE, MSG_CTRUNC, MSG_NOSIGNAL, MSG_WAITALL, socket
from contextlib import ExitStack, suppress
from importlib import import_module
from typing import NamedTuple, NoReturn

from fofoca_cli.support import repeated_commands
from fofoca_cli.support.server.loaded_code import LoadedCode

NUMBER = struct.Struct("i")
DESCRIPTORS_MAX = 128
RUN_DIRECTLY = 256
FLUSH_FAILED = 120
"""Python's own exit code if it cannot flush the standard streams."""
REPORT_BYTES_MAX = 1 << 16
FINISHED = b"\0"
READY = b"\1"
"""A worker's messages to the server. The code that it had to load follows FINISHED."""
COMMANDS_MAX = 200
"""Limits a worker's garbage, and its CPU time under `ulimit -t`."""
_ALL_SIGNALS = _signal.valid_signals()


class Request(NamedTuple):
    module: str
    """The module from which the script imports `main`. The worker calls its `run_command`."""
    umask: int
    descriptor_numbers: list[int]
    ignored_signals: list[int]
    blocked_signals: list[int]
    arguments: list[str]
    variables: list[bytes]


def send_number(connection: socket, number: int) -> None:
    with suppress(OSError):  # The launcher has exited.
        connection.send(NUMBER.pack(number), MSG_NOSIGNAL)


def run_worker(server: socket, code: LoadedCode) -> None:
    """Run the command of each launcher whose connection the server passes, until one may have left some state."""
    for count in range(1, COMMANDS_MAX + 1):
        _, descriptors = _receive(server)
        if not descriptors:
            return
        with ExitStack() as restore:
            server, launcher, exit_code = _serve(server, socket(fileno=descriptors[0]), restore)
            _signal.pthread_sigmask(signal.SIG_BLOCK, _ALL_SIGNALS)
        _close_other_descriptors(server, launcher)  # The caller's locks and mounts must be free when it continues.
        os.chdir("/")
        additions = code.report_additions()
        with suppress(OSError):  # The server has exited.
            server.send(FINISHED + additions, MSG_NOSIGNAL)
        send_number(launcher, exit_code & 0xFF)
        if not repeated_commands.is_stateless or exit_code or additions or count == COMMANDS_MAX:
            os._exit(0)
        repeated_commands.is_stateless = False
        launcher.recv(1)  # Until the launcher exits, it can forward signals, which must not reach the next command.
        launcher.close()
        if _signal.sigpending():
            return
        server.send(READY, MSG_NOSIGNAL)


def _serve(server: socket, launcher: socket, restore: ExitStack) -> tuple[socket, socket, int]:
    """Run a launcher's command. Return both connections, whose descriptors have changed, and the exit code."""
    _signal.pthread_sigmask(signal.SIG_BLOCK, _ALL_SIGNALS)
    send_number(launcher, os.getpid())
    try:
        request, descriptors = _receive_request(launcher)
        first_private = max(request.descriptor_numbers) + 1
        launcher = _move_socket(launcher, first_private)
        server = _move_socket(server, first_private)
        directory, lifeline, *inherited = (_move(descriptor, first_private) for descriptor in descriptors)
        _exit_with_launcher(lifeline)
        restore.callback(lambda: fcntl.fcntl(lifeline, fcntl.F_SETFL, 0))  # The launcher has a copy of it.
        _remember_state(request, restore)
        _adopt_state(request, directory, inherited)
    except OSError, ValueError:
        _decline(launcher)
    if any("/dev/tty" in argument for argument in request.arguments):  # A worker has no controlling terminal.
        _decline(launcher)
    repeated_commands.decline = lambda: _decline(launcher)
    return server, launcher, _run(request)


def _remember_state(request: Request, restore: ExitStack) -> None:
    """Have `restore` reset what the next request does not replace."""
    for number in request.ignored_signals:
        restore.callback(_signal.signal, number, _signal.getsignal(number))
    for name in ("stdin", "stdout", "stderr"):
        restore.callback(setattr, sys, name, getattr(sys, name))
    restore.callback(setattr, sys, "meta_path", sys.meta_path[:])
    if locale := os.environ.get("LC_CTYPE"):
        restore.callback(lambda: os.environ.update(LC_CTYPE=locale))


def _close_other_descriptors(*kept: socket) -> None:
    low, high = sorted(connection.fileno() for connection in kept)
    os.closerange(0, low)
    os.closerange(low + 1, high)
    os.closerange(high + 1, high + 1 + 2 * DESCRIPTORS_MAX)


def _decline(launcher: socket) -> NoReturn:
    send_number(launcher, RUN_DIRECTLY)
    os._exit(0)


def _receive(connection: socket) -> tuple[bytes, list[int]]:
    data, messages, flags, _ = connection.recvmsg(NUMBER.size, CMSG_SPACE(DESCRIPTORS_MAX * NUMBER.size))
    if not messages or flags & MSG_CTRUNC:
        return b"", []
    _, _, descriptors = messages[0]
    return data, memoryview(descriptors).cast("i").tolist()


def _receive_request(launcher: socket) -> tuple[Request, list[int]]:
    """Raises OSError or ValueError if the request is incomplete."""
    header, descriptors = _receive(launcher)
    size = int.from_bytes(header, sys.byteorder)
    content = launcher.recv(size, MSG_WAITALL)
    if len(content) != size:
        raise ValueError("The request is incomplete.")
    entry, umask, numbers, ignored, blocked, count, *words = content.split(b"\0")
    request = Request(
        module=entry.split()[1].decode(),
        umask=int(umask),
        descriptor_numbers=list(map(int, numbers.split())),
        ignored_signals=list(map(int, ignored.split())),
        blocked_signals=list(map(int, blocked.split())),
        arguments=list(map(os.fsdecode, words[: int(count)])),
        variables=words[int(count) :],
    )
    return request, descriptors


def _move(descriptor: int, minimum: int) -> int:
    moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, minimum)
    os.close(descriptor)
    return moved


def _move_socket(connection: socket, minimum: int) -> socket:
    moved = fcntl.fcntl(connection, fcntl.F_DUPFD_CLOEXEC, minimum)
    connection.close()
    return socket(fileno=moved)


def _exit_with_launcher(lifeline: int) -> None:
    """Have the kernel kill this process when the launcher's end of a pipe closes, even if the server is gone."""
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    poller = select.poll()
    poller.register(lifeline, select.POLLIN)
    if poller.poll(0):
        os._exit(0)


def _adopt_state(request: Request, directory: int, inherited: list[int]) -> None:
    os.fchdir(directory)
    os.close(directory)
    os.umask(request.umask)
    for descriptor, number in zip(inherited, request.descriptor_numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    for number in request.ignored_signals:
        _signal.signal(number, _signal.SIG_IGN)
    sys.argv = request.arguments
    _set_environment(request.variables)
    _reopen_streams()


def _set_environment(entries: list[bytes]) -> None:
    """Replace the environment. Few variables differ, and `os.environ` would take a millisecond to set them all."""
    current: dict[bytes, bytes] = os.environ._data  # type: ignore[attr-defined]
    variables: dict[bytes, bytes] = {}
    for entry in entries:
        name, separator, value = entry.partition(b"=")
        if separator:
            variables.setdefault(name, value)
    if b"LC_CTYPE" in current:  # The server has the caller's locale, which Python may have coerced (PEP 538).
        variables[b"LC_CTYPE"] = current[b"LC_CTYPE"]
    for name in current.keys() - variables.keys():
        os.unsetenv(name)
    for name, value in variables.items() - current.items():
        os.putenv(name, value)
    current.clear()
    current.update(variables)


def _reopen_streams() -> None:
    """Create the standard streams as Python does, because they cache whether the file is seekable or a terminal."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        previous = getattr(sys, name)
        file = io.FileIO(number, "w" if number else "r", closefd=False)
        file.name = f"<{name}>"
        buffer = io.BufferedWriter(file) if number else io.BufferedReader(file)
        stream = io.TextIOWrapper(
            buffer,
            encoding=previous.encoding,
            errors=previous.errors,
            newline="\n",
            line_buffering=name == "stderr" or file.isatty(),
        )
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _run(request: Request) -> int:
    """Run the command, and finish as the interpreter would, except that no memory is freed."""
    exit_code: object
    try:
        _signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked_signals)
        exit_code = import_module(request.module).run_command()
    except SystemExit as system_exit:
        exit_code = system_exit.code or 0
    except Exception:  # noqa: BLE001 (the interpreter would print it too)
        sys.excepthook(*sys.exc_info())
        exit_code = 1
    if not isinstance(exit_code, int):
        print(exit_code, file=sys.stderr)
        exit_code = 1
    atexit._run_exitfuncs()
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    except OSError:
        return FLUSH_FAILED
    return exit_code
