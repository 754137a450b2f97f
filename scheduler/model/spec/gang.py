"""Gangs: tasks that start together on several nodes or not at all."""

from __future__ import annotations

from scheduler.model.spec.part import Part, require

GANG_NODES_MAX = 999
TASKS_PER_NODE_MAX = 1000
GANG_TASKS_MAX = 4096


class Gang(Part, frozen=True):
    """A gang of `tasks_per_node` tasks on each of `nodes` different nodes. All tasks start together or not at all.

    The task with rank r has the index r, and runs on the gang's node number `r // tasks_per_node`.
    """

    nodes: int = 1
    tasks_per_node: int = 1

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
