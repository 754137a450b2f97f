"""Exit codes, and the exception that carries one. Scripts rely on these numbers, which docs/reference/cli.md lists."""

import os
import sys
from collections.abc import Sequence
from typing import NoReturn
lazy import signal

DONE = 0
TASK_FAILED = 1  # a task did not succeed, or the operation failed
BAD_INPUT = 2  # unknown ID, image or option, invalid value, no reachable agent, permission denied
IDENTITY_TAKEN = 3  # `agent`: a live node has this name or data directory, so do not restart
BUG = 70
INCOMPLETE = 74  # output is missing or cannot be written (EX_IOERR)
TEMPORARY_FAILURE = 75  # a node did not respond, so retry later (EX_TEMPFAIL)
OUTCOME_UNKNOWN = 76  # a change may or may not have taken effect, so check before repeating it
TIMED_OUT = 124  # as in timeout(1)
INTERRUPTED = 130
PIPE_CLOSED = 141


class Signalled(KeyboardInterrupt):
    """An interruption by another signal than SIGINT."""

    def __init__(self, number: int) -> None:
        super().__init__()
        self.number = number


def raise_signalled(number: int, _frame: object) -> NoReturn:
    """Handle a signal like Ctrl-C."""
    raise Signalled(number)


def die_by_signal(interruption: KeyboardInterrupt) -> NoReturn:
    """End this process as the unhandled signal would. A shell abandons its script or loop only after such an exit."""
    number = interruption.number if isinstance(interruption, Signalled) else signal.SIGINT
    signal.signal(number, signal.SIG_DFL)
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    signal.raise_signal(number)
    os._exit(128 + number)  # The kernel does not deliver the signal to the first process of a container.


class CommandError(Exception):
    """An error that exits the command with `code`.

    The message is printed on stderr as one line, followed by `details`.
    """

    def __init__(self, message: str, code: int = BAD_INPUT, details: Sequence[str] = (), *, field: str = "") -> None:
        super().__init__(message)
        self.field = field
        """The invalid field with which the message begins, if any."""
        self.code = code
        self.details = tuple(details)
