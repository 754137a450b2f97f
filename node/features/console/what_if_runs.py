"""Run the simulator for `POST /v1/what-if` in a child process, one forecast at a time."""

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from node.base.errors import Busy, TooLarge
from node.base.processes import module_command, run_process

TIME_LIMIT_S = 50.0
"""Clients time out after a minute."""
REPORT_S = 15.0
"""The part of the time limit that is left for the child to start, to finish a step and to report a partial result."""
# In a memory shortage, the kernel must kill the forecast and not a task.
PROGRAM = ("choom", "-n", "1000", "--", "nice", "-n", "10", *module_command("fofoca_cli.what_if_child"))
USE_COMMAND = "Run `fofoca sim what-if` instead, which has no time limit."


class WhatIfRuns:
    def __init__(self) -> None:
        self._user: str | None = None

    @contextmanager
    def reserve(self, user: str) -> Iterator[float]:
        """Apply the time limit, and yield the time at which the simulation should stop. Raises Busy and TooLarge."""
        if self._user is not None:
            raise Busy(f"This node is computing a forecast for {self._user}. Try again in {TIME_LIMIT_S:.0f} s.")
        self._user = user
        try:
            with trio.move_on_after(TIME_LIMIT_S) as scope:
                yield scope.deadline - REPORT_S
        finally:
            self._user = None
        if scope.cancelled_caught:
            raise TooLarge(f"The forecast did not finish within {TIME_LIMIT_S:.0f} s. {USE_COMMAND}")


async def simulate(request: bytes) -> bytes:
    """Return the child's output. Raises OSError."""
    child = await run_process(PROGRAM, stdin=request)
    if child.returncode:
        last_line = child.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise OSError(f"its process exited with code {child.returncode} ({last_line or 'no message'})")
    return child.stdout
