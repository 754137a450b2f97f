"""Determine whether a container's setup failed because of the job, or because the node lacks memory or disk space."""

import errno

from node.containers.runtime.errors import StartError
from node.containers.runtime.protocol import Exit


def start_error_for(name: str, exit_: Exit) -> StartError:
    """Return the error for a container that exited before its command started.

    If the node is at fault, the error's cause is an OSError, so that the job is not blamed.
    """
    reason = exit_.error or "it exited before its command ran"
    if exit_.killed_for_others:
        error = StartError(name, "the node ran out of memory during its setup")
        error.__cause__ = OSError(errno.ENOMEM, reason)
        return error
    error = StartError(name, reason)
    if exit_.node_fault:
        error.__cause__ = OSError(errno.EIO, reason)
    return error
