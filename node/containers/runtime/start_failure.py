"""Determine whether a container's setup was killed by the job's memory limit or by the node running out of memory."""

from __future__ import annotations

import errno
from signal import SIGKILL

from node.containers.runtime.errors import StartError
from node.containers.runtime.protocol import Exit

KILLED = f"was killed by signal {SIGKILL:d}"
"""The text that the supervisor records when the kernel kills a container's program."""


def start_error_for(name: str, exit_: Exit) -> StartError:
    """Return the error for a container that exited before its command started.

    If the node ran out of memory, the error's cause is ENOMEM, so that the job is not blamed.
    """
    reason = exit_.error or "it exited before its command ran"
    if exit_.killed_for_others or (KILLED in reason and not exit_.oom_killed):
        error = StartError(name, "the node ran out of memory during its setup")
        error.__cause__ = OSError(errno.ENOMEM, reason)
        return error
    return StartError(name, reason)
