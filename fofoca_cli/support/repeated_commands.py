"""Detect that a user repeats short commands, and keep all other commands out of the command server.

Each user has a small table with a slot for each server key. A launcher that finds no server passes its slot to the
command as a ticket. Every command imports this module, so it imports nothing that they do not need anyway.
"""

import os
import stat
import sys
import time
from collections.abc import Callable
from contextlib import suppress

lazy from fofoca_cli.support.server.start import start_server

MODE_VARIABLE = "FOFOCA_COMMAND_SERVER"
TICKET_VARIABLE = "_FOFOCA_LAUNCHER_1"
"""The number is the version of the protocol. A launcher that another release installed thus never gets a server."""
SLOT_BYTES = 64
NO_SERVER = "-"
REPETITIONS = 4
"""The server starts after this many commands, each of which finished within GAP_S of the previous one."""
GAP_S = 3
RETRY_AFTER_COMMANDS = 100

_ticket = os.environ.pop(TICKET_VARIABLE, "")
decline: Callable[[], None] | None = None
"""In a worker of the command server, the function that returns the command to its launcher and exits."""
is_stateless = False
"""Set by a command that has changed no global state, so that its worker can run another one without a fork."""


def require_own_process() -> None:
    """Declare that this command is long or interactive.

    In the command server, the command then restarts in the caller's process. It must therefore not have printed,
    consumed or changed anything yet.
    """
    global _ticket
    _ticket = ""
    if decline is not None:
        decline()


def start_server_if_requested() -> None:
    """Start the server and exit, if that is why the launcher has run this script."""
    if _ticket.startswith("start "):
        count_command()
        os._exit(0)


def count_command() -> None:
    """Record that a short command has finished, and start the server if it was one of a series."""
    if sys.platform != "linux" or not _ticket:
        return
    # The command has finished, and a busy table, an exhausted limit or an upgrade must not change its result.
    with suppress(OSError, ValueError, ImportError, MemoryError):
        action, key, tried_server, offset, path = _ticket.split(" ", 4)
        is_forced = action == "start"
        table = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
        try:
            status = os.fstat(table)
            if (status.st_uid, status.st_mode, status.st_nlink) == (os.geteuid(), stat.S_IFREG | 0o600, 1):
                os.lseek(table, int(offset), os.SEEK_SET)
                os.lockf(table, os.F_LOCK if is_forced else os.F_TLOCK, SLOT_BYTES)
                _update_slot(table, int(offset), key, tried_server, is_forced=is_forced)
        finally:
            os.close(table)


def _update_slot(table: int, offset: int, key: str, tried_server: str, *, is_forced: bool) -> None:
    if sys.platform != "linux":
        return
    now_s = time.monotonic()
    server = NO_SERVER
    count = 1
    record = os.pread(table, SLOT_BYTES, offset)
    if record.startswith(key.encode()):
        _, server, previous_count, previous_s = record.decode().split()
        if server != tried_server:
            return  # A parallel command has started a server.
        if now_s - float(previous_s) <= GAP_S:
            count += int(previous_count)
    if is_forced or count >= REPETITIONS:
        server = start_server(is_forced=is_forced) or NO_SERVER
        count = -RETRY_AFTER_COMMANDS if server == NO_SERVER else 0
    os.pwrite(table, f"{key} {server} {count} {now_s:.1f}".ljust(SLOT_BYTES).encode(), offset)
