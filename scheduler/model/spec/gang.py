"""Gangs: tasks that start together on several nodes or not at all."""

from __future__ import annotations

import re

from scheduler.model.spec.part import Part, require

GANG_NODES_MAX = 999
TASKS_PER_NODE_MAX = 1000
GANG_TASKS_MAX = 4096
SWITCH = "switch"
"""The node label that names a node's leaf switch."""
_WORD = r"[A-Za-z0-9][A-Za-z0-9._/-]{0,62}"
_DOMAINS = re.compile(rf"{_WORD}|{_WORD}(={_WORD})?(\|{_WORD}(={_WORD})?){{1,63}}")


class Gang(Part, frozen=True):
    """A gang of `tasks_per_node` tasks on each of `nodes` different nodes. All tasks start together or not at all.

    The task with rank r has the index r, and runs on the gang's node number `r // tasks_per_node`.
    """

    nodes: int = 1
    tasks_per_node: int = 1
    within: str = ""
    """A node label of which the gang's nodes may have at most `domains_max` different values."""
    domains_max: int = 1
    prefer_within: str = ""
    """A node label of which the gang's nodes should have as few different values as possible."""

    @property
    def size(self) -> int:
        return self.nodes * self.tasks_per_node


def check(gang: Gang) -> None:
    require(1 <= gang.nodes <= GANG_NODES_MAX, "gang.nodes", gang.nodes, f"Use 1 to {GANG_NODES_MAX} nodes.")
    require(
        1 <= gang.tasks_per_node <= TASKS_PER_NODE_MAX,
        "gang.tasks_per_node",
        gang.tasks_per_node,
        f"Use a number from 1 to {TASKS_PER_NODE_MAX}.",
    )
    require(gang.size <= GANG_TASKS_MAX, "gang", gang.size, f"A gang can have at most {GANG_TASKS_MAX} tasks in total.")
    for field in ("within", "prefer_within"):
        label = getattr(gang, field)
        expected = "Use the name of a node label, such as rack, or a list of features, such as r2|r3."
        require(not label or _DOMAINS.fullmatch(label), f"gang.{field}", label, expected)
    expected = "Use either within or prefer_within, not both."
    require(not (gang.within and gang.prefer_within), "gang.prefer_within", gang.prefer_within, expected)
    count = gang.domains_max
    require(1 <= count <= GANG_NODES_MAX, "gang.domains_max", count, f"Use a number from 1 to {GANG_NODES_MAX}.")
    require(count == 1 or gang.within, "gang.domains_max", count, "This option requires within.")
