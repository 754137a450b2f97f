"""Compute clock offsets for tests of nodes with a wrong clock."""

from scheduler.executor.clock_check import ClockCheck
from scheduler.model.report import Report
from tests.scheduler.home.harness import CAPACITY


def computed_offset(mine: tuple[int, float], *others: tuple[int, float]) -> int:
    """Return the clock offset that a node computes for itself.

    Each argument is a node's number and the seconds by which its clock is ahead of the true time.
    """
    check = ClockCheck(mine[0], grace_s=10.0)
    for now in (90.0, 95.0, 111.0):
        check.measure(now, 1e9 + now + mine[1])
        for number, ahead_s in others:
            reported = Report(f"n{number}", number, 1, 1, CAPACITY, CAPACITY, unix_s=int(1e9 + now + ahead_s))
            check.on_report(now, reported)
    check.measure(112.0, 1e9 + 112.0 + mine[1])
    return check.offset_s
