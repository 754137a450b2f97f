"""The rules for calls that change something: a deadline that the receiver checks, and the report of a lost response.

A deadline is a time on the receiver's monotonic clock, so wall clocks have no influence on it. Every response has a
reading of that clock. The reading is older than its arrival, so a deadline that is derived from it is never too late.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import msgspec
import trio

from node.base.errors import PeerOutcomeUnknown

READING_LIFETIME_S = 600.0
"""Clocks whose rates differ by 100 ppm drift apart by 60 ms in this time."""

_unconfirmed: ContextVar[list[PeerOutcomeUnknown]] = ContextVar("unconfirmed")


class ClockTime(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A time on one agent's monotonic clock. `clock` identifies that clock, which is new after every restart."""

    clock: bytes
    time_s: float


class RemoteClocks:
    """The latest reading of each other node's clock."""

    def __init__(self) -> None:
        self._readings: dict[str, tuple[ClockTime, float]] = {}

    def record(self, node: str, reading: ClockTime) -> None:
        self._readings[node] = reading, trio.current_time()

    def convert(self, node: str, local_s: float) -> ClockTime:
        """Return a local time on a node's clock. Without a recent reading, return a time that every node rejects."""
        if node in self._readings:
            reading, received_s = self._readings[node]
            if trio.current_time() - received_s < READING_LIFETIME_S:
                return ClockTime(reading.clock, reading.time_s + local_s - received_s)
        return ClockTime(b"", 0.0)


async def stop_if_late() -> None:
    """Raise Cancelled if the task's deadline has passed. Call this directly before a change takes effect.

    trio checks deadlines only while a task waits. A task that was ready when its agent was paused continues regardless.
    """
    if trio.current_effective_deadline() <= trio.current_time():
        await trio.lowlevel.checkpoint()


def no_response(node: str, reason: str) -> PeerOutcomeUnknown:
    """Return the error for a change that was sent without a response, and record it like `unconfirmed`."""
    advice = "The change may or may not have taken effect. Check its result before you repeat it."
    return unconfirmed(node, f"{reason.rstrip('.')}. {advice}")


def unconfirmed(node: str, message: str) -> PeerOutcomeUnknown:
    """Return the error for a change whose outcome is unknown, and record it for `track_unconfirmed`."""
    error = PeerOutcomeUnknown(node, message)
    _unconfirmed.get([]).append(error)
    return error


@contextmanager
def track_unconfirmed() -> Iterator[list[PeerOutcomeUnknown]]:
    """Yield a list that collects the unconfirmed changes of a block, even if the block handles their errors."""
    errors: list[PeerOutcomeUnknown] = []
    token = _unconfirmed.set(errors)
    try:
        yield errors
    finally:
        _unconfirmed.reset(token)
