"""The components of a heterogeneous batch script, which the Slurm commands list separately."""

from collections.abc import Sequence

from scheduler.model.spec.part import Part, require

COMPONENTS_MAX = 128


class ScriptComponent(Part, frozen=True):
    """A component as it was submitted. It has the next `nodes` members of the job's gang."""

    nodes: int
    tasks: int
    memory_per_cpu_bytes: int = 0
    """The memory per core, or 0 if the memory was requested in another way."""
    id: int = 0
    """The job ID that the home has reserved for the component. It is 0 if the component has the job's own ID."""


def check_components(components: Sequence[ScriptComponent], node_count: int) -> None:
    field = "script.components"
    require(len(components) <= COMPONENTS_MAX, field, len(components), f"Use at most {COMPONENTS_MAX} components.")
    for component in components:
        is_valid = 1 <= component.nodes <= component.tasks and component.memory_per_cpu_bytes >= 0
        require(is_valid, field, component.nodes, "A component needs a node, a task per node, and no negative memory.")
    total = sum(component.nodes for component in components)
    require(total == node_count, field, total, f"The components must have the job's {node_count} nodes in total.")


def first_members(components: Sequence[ScriptComponent]) -> dict[int, int]:
    """Return the index of the first gang member of each component that has its own ID, by that ID."""
    members = {}
    index = 0
    for component in components:
        if component.id:
            members[component.id] = index
        index += component.nodes
    return members
