"""Tells whether the kernel killed a container's set-up because the job's memory was short, or the whole node's."""

from __future__ import annotations

import errno
from signal import SIGKILL

from node.containers.runtime.errors import StartError
from node.containers.runtime.protocol import Exit

KILLED = f"was killed by signal {SIGKILL:d}"
"""The supervisor's words for a container's program that the kernel killed."""


def not_started(name: str, ending: Exit) -> StartError:
    """Return the error for a container that ended before its command began. A short node is not the job's fault."""
    why = ending.error or "it exited before its command ran"
    if ending.killed_for_others or (KILLED in why and not ending.oom_killed):
        error = StartError(name, "the node ran out of memory during its setup")
        error.__cause__ = OSError(errno.ENOMEM, why)
        return error
    return StartError(name, why)
