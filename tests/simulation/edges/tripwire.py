"""Interrupt an agent in the middle of its work, at a chosen commit, sync or call."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.simulation.edges.process import acting_as, current_process

COMMIT = "commit"
"""A statement that writes to SQLite, or a transaction of etcd."""
SYNC = "sync"
"""An fsync of a file or directory."""
CALL = "call"
"""A write to a TCP connection, which is a request or a response."""
STEPS = (COMMIT, SYNC, CALL)
RESPONSE = "response"
"""The response of etcd to a write that it has committed."""


@dataclass
class Tripwire:
    step: str
    remaining: int
    """The number of such steps that still succeed."""
    interrupt: Callable[[], None]


def before(step: str) -> bool:
    """Count a step of the calling process, and return whether it is interrupted. Raises Killed if it is dead then."""
    process = current_process()
    tripwire = process and process.host.tripwire
    if tripwire is None or tripwire.step != step:
        return False
    tripwire.remaining -= 1
    if tripwire.remaining < 0:
        process.host.tripwire = None
        with acting_as(None):
            tripwire.interrupt()
        current_process()
    return tripwire.remaining < 0
