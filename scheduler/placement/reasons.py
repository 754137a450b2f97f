"""Describe why a task was placed on its node, and which nodes were next best.

Reasons are recorded for single tasks, and for gangs that the leader places. For array tasks, which are placed by the
hundred, only the deciding node and the headroom are recorded. A full reason would cost a search and ledger space for
each task.
"""

from collections.abc import Iterable, Sequence

from scheduler.model.job import Constraint
from scheduler.model.reasons import past_job
from scheduler.model.resources import format_amount
from scheduler.placement.node import Node
from scheduler.placement.score import Policy

RUNNERS_UP = 2


def chosen_by_policy(
    policy: Policy, others: Sequence[str], constraints: Sequence[Constraint], *, has_stages: bool
) -> str:
    """Describe why the policy chose a node, and name the runners-up."""
    if any(constraint.soft for constraint in constraints):
        earlier_criteria = "preferences and spread rules first, then "
    else:
        earlier_criteria = ""
    if has_stages:
        earlier_criteria += "by measured headroom and GPUs, then "
    return f": {earlier_criteria}{policy.describe()}, {_describe_runners_up(others)}"


def backfilled_past(first: int, others: Sequence[str]) -> str:
    """Describe a placement that was backfilled past the head of the queue, and name the runners-up."""
    return f": backfilled {past_job(first)} without delaying it, {_describe_runners_up(others)}"


def seen_headroom(nodes: Iterable[Node]) -> str:
    """Describe the headroom of the chosen node that has the least memory headroom, before the placement."""
    node = min(nodes, key=lambda node: node.headroom.memory_bytes)
    cpu = format_amount("cpu", node.headroom.cpu_milli)
    memory = format_amount("memory", node.headroom.memory_bytes)
    return f"; {node.name} had a headroom of {cpu} and {memory}"


def _describe_runners_up(others: Sequence[str]) -> str:
    if others:
        return f"preferred over {' and '.join(others[:RUNNERS_UP])}"
    return "no other eligible node had capacity"
