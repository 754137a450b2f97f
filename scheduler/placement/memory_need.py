"""The memory headroom that an evicted task requires and prefers on its next node.

Both rules have the form of soft constraints, so that they reach the queue leader with the job's other rules.

`required_free` expresses the requirement as free capacity. The queue can therefore reserve a node for an evicted task
as it does for any large job, and later jobs cannot starve the task.
"""

from collections.abc import Iterable
from math import inf

from scheduler.model.job import Constraint, Operator
from scheduler.model.resources import Resources
from scheduler.placement.node import Node
from scheduler.placement.site_room import site_need

LABEL = "memory headroom"
PEAK_LABEL = "evicted peak"
MARGIN_PERCENT = 4
"""The share of an overcommitted node's memory that must stay free. The memory guard evicts tasks just below it."""


def prefer_headroom(size_bytes: int) -> Constraint:
    return Constraint(LABEL, Operator.WITHIN, (str(size_bytes),), soft=True)


def needed_bytes(rule: Constraint) -> int:
    """Return the memory headroom that a rule prefers, or 0 if it is another kind of rule."""
    if rule.label == LABEL and rule.operator is Operator.WITHIN:
        return int(rule.values[0])
    return 0


def surplus_bytes(constraints: Iterable[Constraint], requested_bytes: int) -> int:
    """Return the memory that a task is expected to need beyond its request."""
    expected_bytes = max((needed_bytes(rule) or site_need(rule) for rule in constraints), default=0)
    return max(0, expected_bytes - requested_bytes)


def await_peak(size_bytes: int) -> Constraint:
    return Constraint(PEAK_LABEL, Operator.WITHIN, (str(size_bytes),), soft=True)


def peak_in(constraints: Iterable[Constraint]) -> int:
    """Return the peak in bytes for which a task requires headroom, or 0 if it requires none."""
    for rule in constraints:
        if rule.label == PEAK_LABEL and rule.operator is Operator.WITHIN:
            return int(rule.values[0])
    return 0


def required_free(request: Resources, peak_bytes: int, node: Node) -> Resources:
    """Return the capacity that must be free on a node for a task that was evicted at `peak_bytes`.

    An eviction interrupts a task's growth, so the headroom must also cover the request. That may never be possible,
    and the peak alone therefore suffices once the node's other batch tasks have finished.
    """
    if not peak_bytes:
        return request
    headroom_bytes = max(request.memory_bytes, peak_bytes) + _margin_bytes(node, request.memory_bytes)
    free_bytes = headroom_bytes + node.unbacked_bytes
    if may_gain_headroom(request, peak_bytes, node):
        free_bytes = min(free_bytes, node.free.memory_bytes + _batch_bytes(node), node.largest.memory_bytes)
    return Resources(request.cpu_milli, max(request.memory_bytes, free_bytes), request.extra)


def headroom_slots(request: Resources, peak_bytes: int, node: Node) -> int:
    """Return the number of tasks that were evicted at `peak_bytes` for which a node has headroom."""
    left_bytes = node.free.memory_bytes - required_free(request, peak_bytes, node).memory_bytes
    if left_bytes < 0:
        return 0
    task_bytes = max(request.memory_bytes, peak_bytes)
    slots = node.headroom.memory_bytes // task_bytes
    usable_bytes = node.headroom.memory_bytes - _margin_bytes(node, slots * request.memory_bytes)
    return max(1, usable_bytes // task_bytes)


def may_gain_headroom(request: Resources, peak_bytes: int, node: Node) -> bool:
    """Return whether a node may have headroom for a peak once its batch tasks have finished."""
    if node.report is None:
        return False
    batch_bytes = _batch_bytes(node)
    headroom_bytes = node.headroom.memory_bytes
    if batch_bytes:
        # A batch task that exceeds its request frees more than that request.
        headroom_bytes = max(headroom_bytes, _uncommitted_bytes(node)) + batch_bytes
    headroom_bytes = min(headroom_bytes, node.report.allocatable.memory_bytes)
    return peak_bytes + _margin_bytes(node, request.memory_bytes - batch_bytes) <= headroom_bytes


def _batch_bytes(node: Node) -> int:
    """Return the memory that is committed to a node's tasks with an expected end."""
    amounts = [amount for end_s, amount in node.in_flight.values() if end_s < inf]
    if node.report is not None:
        amounts += [release.amount for release in node.report.ends]
    return sum(amount.memory_bytes for amount in amounts)


def _uncommitted_bytes(node: Node) -> int:
    if node.report is None:
        return 0
    return node.report.allocatable.memory_bytes - node.report.committed.memory_bytes - node.claimed.memory_bytes


def _margin_bytes(node: Node, added_bytes: int) -> int:
    """Return the memory that must stay free if a node commits a further `added_bytes`."""
    report = node.report
    if report is None or report.memory_ratio_permille <= 1000 or added_bytes <= _uncommitted_bytes(node):
        return 0
    return report.allocatable.memory_bytes * MARGIN_PERCENT // 100
