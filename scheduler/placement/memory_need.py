"""The preference of an evicted task for nodes whose memory headroom covers its expected need.

It has the form of a soft constraint, so that it reaches the queue leader in order with the job's other preferences. No
node has its label, so a leader of release 0.6 considers it met everywhere.
"""

from __future__ import annotations

from collections.abc import Iterable

from scheduler.model.job import Constraint, Operator

LABEL = "memory headroom"


def prefer_headroom(size_bytes: int) -> Constraint:
    return Constraint(LABEL, Operator.WITHIN, (str(size_bytes),), soft=True)


def needed_bytes(rule: Constraint) -> int:
    """Return the memory headroom that a rule prefers, or 0 if it is another kind of rule."""
    if rule.label == LABEL and rule.operator is Operator.WITHIN:
        return int(rule.values[0])
    return 0


def surplus_bytes(constraints: Iterable[Constraint], requested_bytes: int) -> int:
    """Return the memory that a task is expected to need beyond its request."""
    expected_bytes = max(map(needed_bytes, constraints), default=0)
    return max(0, expected_bytes - requested_bytes)
