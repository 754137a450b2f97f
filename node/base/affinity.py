"""Pin the agent and its daemons to `resources.daemon_cores`, and remember the cores on which everything else may run.

A child inherits the CPU affinity of the thread that starts it. Since Linux 6.2, it keeps that affinity even when it
joins a cpuset. Any process that leads to a task must therefore be started inside `unpinned`.
"""

import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from node.base import logs
from node.base.errors import NodeError

log = logs.get("agent")


@dataclass
class _Pinning:
    """The state of this process. Both sets are empty unless it is pinned."""

    daemon_cores: frozenset[int] = frozenset()
    original_cores: frozenset[int] = frozenset()


_pinning = _Pinning()


def usable_cores() -> frozenset[int]:
    """Return the cores that this node may use. Pinning does not change them."""
    return _pinning.original_cores or frozenset(os.sched_getaffinity(0))


def daemon_cores() -> frozenset[int]:
    """Return the cores of the daemons. The result is empty if they are not pinned."""
    return _pinning.daemon_cores


def pin_agent(cores: Collection[int]) -> None:
    """Pin this process to some cores. Raises NodeError if it may not use all of them."""
    usable = usable_cores()
    unusable = set(cores) - usable
    if unusable:
        raise NodeError(
            f"Cannot pin the agent to core {min(unusable)}: the host lacks it, or the agent may not use it. "
            f"Set resources.daemon_cores to some of {','.join(map(str, sorted(usable)))}."
        )
    _pinning.original_cores = usable
    _pinning.daemon_cores = frozenset(cores)
    pin_daemon(os.getpid())


def pin_daemon(pid: int) -> None:
    """Move all threads of a running process to the daemons' cores, if there are any. A failure is only logged."""
    if not _pinning.daemon_cores:
        return
    pinned: set[str] = set()
    try:
        while threads := set(os.listdir(f"/proc/{pid}/task")) - pinned:  # Threads can start meanwhile.
            for thread in threads:
                with suppress(ProcessLookupError):  # The thread has exited.
                    os.sched_setaffinity(int(thread), _pinning.daemon_cores)
            pinned |= threads
    except OSError as error:
        log.warning("cannot pin a process to resources.daemon_cores", pid=pid, why=str(error))


@contextmanager
def unpinned() -> Iterator[None]:
    """Let the children that this thread starts in the block use all cores. The block must not await."""
    if not _pinning.daemon_cores:
        yield
        return
    os.sched_setaffinity(0, _pinning.original_cores)
    try:
        yield
    finally:
        try:
            os.sched_setaffinity(0, _pinning.daemon_cores)
        except OSError as error:  # The cores have gone offline. The caller must still receive its child.
            log.warning("cannot return to resources.daemon_cores", why=str(error))
