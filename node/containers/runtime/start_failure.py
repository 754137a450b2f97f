"""Tells whether the kernel killed a container's set-up because the job's memory was short, or the whole node's."""

from __future__ import annotations

import errno
from signal import SIGKILL

from node.containers.runtime.errors import StartError
from node.containers.runtime.protocol import Exit

KILLED = f"was killed by signal {SIGKILL:d}"
"""The supervisor's words for a container's program that the kernel killed."""


def start_error_for(name: str, exit_: Exit) -> StartError:
    """Return the error for a container that ended before its command began. A short node is not the job's fault."""
    reason = exit_.error or "it exited before its command ran"
    if exit_.killed_for_others or (KILLED in reason and not exit_.oom_killed):
        error = StartError(name, "the node ran out of memory during its setup")
        error.__cause__ = OSError(errno.ENOMEM, reason)
        return error
    return StartError(name, reason)
