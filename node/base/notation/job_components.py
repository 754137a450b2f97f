"""Jobs with several kinds of nodes (Slurm's `hetjob`): each component has the next ones of the job's nodes.

Owns how components are written in a job's environment, and the variables that describe them to the job. All nodes of
such a job have the size that its largest component needs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from node.base.notation.host_lists import hosts_in_order

VARIABLE = "FOFOCA_COMPONENTS"
OF_ONE = ("JOB_NODELIST", "JOB_NUM_NODES", "NTASKS", "CPUS_PER_TASK")
"""Variables that each component has. Without a component's number they describe the first one."""


class Component(NamedTuple):
    """One component: how many nodes it has, and how many tasks run on them."""

    nodes: int
    tasks: int
    cpus_per_task: int


def write_components(components: Iterable[Component]) -> str:
    """Return `NODESxTASKSxCPUS,...`."""
    return ",".join("x".join(map(str, each)) for each in components)


def variables(text: str, nodes: Sequence[str], job: str) -> dict[str, str]:
    """Return the environment variables that describe its components to a job."""
    components = [Component(*map(int, each.split("x"))) for each in text.split(",")]
    env, first = {"SLURM_HET_SIZE": str(len(components))}, 0
    for place, each in enumerate(components):
        names = hosts_in_order(nodes[first : first + each.nodes])
        first += each.nodes
        told = dict(zip(OF_ONE, (names, each.nodes, each.tasks, each.cpus_per_task), strict=True))
        env |= {f"SLURM_{name}_HET_GROUP_{place}": str(value) for name, value in {**told, "JOB_ID": job}.items()}
    env |= of_component(env, 0)
    return {**env, "SLURM_NNODES": str(components[0].nodes), "SLURM_NPROCS": str(components[0].tasks)}


def of_component(told: Mapping[str, str], place: int) -> dict[str, str]:
    """Return the variables by which a step finds the nodes of one component. KeyError if there is no such component."""
    return {f"SLURM_{name}": told[f"SLURM_{name}_HET_GROUP_{place}"] for name in OF_ONE}
