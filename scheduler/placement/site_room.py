"""Choose nodes for sites by the memory that the sites are expected to need.

Sites request little, so that many fit on a quiet day. Their expected peaks decide where they start and where they
move. Other jobs are placed without regard to these peaks.

The preference has the form of a soft constraint, like those of `memory_need.py`.
"""

from collections.abc import Iterable

from scheduler.model.job import Constraint, Operator
from scheduler.model.report import NO_SITES, Report, SiteLoad
from scheduler.placement.node import Node

LABEL = "site memory"
LOAD_MAX = 0.75
"""The share of a node's memory that awake tasks should use at most. The rest buys the time to move a site."""
MOVE_LOAD_MAX = 0.65
"""The same for the target of a move. It is lower, so that the site does not move again."""
THAW_LOAD_MAX = 0.85
"""The same for a thaw. It is higher, because the alternative loses the site's sessions."""
IMBALANCE = 1.15
"""The factor by which a node's load must exceed another's before a site restarts there instead of thawing."""


def prefer_site_room(expected_bytes: int) -> Constraint:
    return Constraint(LABEL, Operator.WITHIN, (str(expected_bytes),), soft=True)


def site_need(rule: Constraint) -> int:
    """Return the expected memory of the site that has this rule, or 0 if it is another kind of rule."""
    if rule.label == LABEL and rule.operator is Operator.WITHIN:
        return int(rule.values[0])
    return 0


def expected_load(report: Report, added_bytes: int) -> float:
    """Return the share of a node's memory that is in use once its awake sites have grown, without its frozen sites."""
    taken_bytes = report.allocatable.memory_bytes - report.headroom.memory_bytes
    awake_bytes = max(0, taken_bytes - _sites(report).frozen_bytes)
    return _share(report, awake_bytes + _sites(report).growth_bytes + added_bytes)


def load_with(node: Node, added_bytes: int) -> float:
    """Return the expected load of a usable node, including the tasks that its report does not show yet."""
    assert node.report is not None
    return expected_load(node.report, node.claimed.memory_bytes + node.surplus_bytes + added_bytes)


def preferred_nodes(nodes: Iterable[Node], need_bytes: int) -> list[Node]:
    """Return the best of the usable `nodes` for a site. The placement policy chooses among them.

    These are the nodes that have the memory even if all their frozen sites wake. Failing that, sites are distributed in
    proportion to the nodes' sizes, which is the safest choice when their real growth is unknown.
    """
    loads = [(load_with(node, need_bytes), node) for node in nodes]
    if roomy := [(load, node) for load, node in loads if load <= LOAD_MAX]:
        with_addresses = [(load, node) for load, node in roomy if not _sites(node.report).lacks_addresses]
        loads = [(load + _dormant_load(node), node) for load, node in with_addresses or roomy]
    load_max = max(LOAD_MAX, min((load for load, _ in loads), default=0.0))
    return [node for load, node in loads if load <= load_max]


def should_wake_elsewhere(report: Report, others: Iterable[Node], need_bytes: int, growth_bytes: int) -> bool:
    """Return whether a frozen site's node is short of memory for it, and one of the `others` is clearly less so.

    A restart loses the site's sessions, so only measurements count. `growth_bytes` is the imminent growth of the node's
    awake sites.
    """
    load = expected_load(report, need_bytes + growth_bytes - _sites(report).growth_bytes)
    return load > THAW_LOAD_MAX and any(_present_load(node, need_bytes) * IMBALANCE < load for node in others)


def move_target(nodes: Iterable[Node], need_bytes: int, planned_bytes: dict[str, int]) -> str:
    """Return a node that has `need_bytes` unused beside its `planned_bytes`, or "".

    Expected growth only ranks the nodes, because the alternative to a move is a kill.
    """
    loads = []
    for node in nodes:
        added_bytes = need_bytes + planned_bytes.get(node.name, 0)
        if _present_load(node, added_bytes) <= MOVE_LOAD_MAX:
            loads.append((load_with(node, added_bytes), node.name))
    _, name = min(loads, default=(0.0, ""))
    return name


def _present_load(node: Node, added_bytes: int) -> float:
    return load_with(node, added_bytes - _sites(node.report).growth_bytes)


def _dormant_load(node: Node) -> float:
    assert node.report is not None
    return _share(node.report, _sites(node.report).dormant_bytes)


def _sites(report: Report | None) -> SiteLoad:
    return report.sites if report is not None and report.sites is not None else NO_SITES


def _share(report: Report, size_bytes: int) -> float:
    return size_bytes / max(1, report.allocatable.memory_bytes)
