"""Records why a task was placed where it is, and which nodes were next best.

For single tasks, and for gangs that the leader places. For an array's tasks, which go to many nodes by the hundred,
only who placed them is recorded: more would cost a search and some bytes of the ledger for each.
"""

from __future__ import annotations

from collections.abc import Sequence

from scheduler.model.job import Constraint
from scheduler.placement.score import POLICY_REASONS

RUNNERS_UP = 2


def chosen_by_policy(policy: str, others: Sequence[str], constraints: Sequence[Constraint]) -> str:
    """Say what spoke for the chosen node, before which others."""
    first = "preferences and spread rules first, then " if any(each.soft for each in constraints) else ""
    return f": {first}{POLICY_REASONS[policy]} ({policy}), {_describe_runners_up(others)}"


def backfilled_past(first: int, others: Sequence[str]) -> str:
    """Say that a job behind the first in the queue was let past, before which other nodes."""
    return f": backfilled past job {first} without delaying it, {_describe_runners_up(others)}"


def _describe_runners_up(others: Sequence[str]) -> str:
    return f"preferred over {' and '.join(others[:RUNNERS_UP])}" if others else "no other node had capacity"
