"""Describe the components of a heterogeneous job (Slurm's `hetjob`) in the job's environment.

Each component takes the next nodes from the job's node list.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from node.base.notation.host_lists import hosts_in_order
lazy from scheduler.model.spec.script_component import ScriptComponent

VARIABLE = "FOFOCA_COMPONENTS"
GPUS_VARIABLE = "FOFOCA_COMPONENT_GPUS"
"""The GPU count per node of each component. It is separate from VARIABLE, whose format earlier releases parse."""
STEP_PREFIXES = ("SLURM_", "FOFOCA_NODES", "FOFOCA_COMPONENT")
"""The prefixes of the variables that srun needs to start steps on components from outside their job."""
COMPONENT_VARIABLES = ("JOB_NODELIST", "JOB_NUM_NODES", "NTASKS", "CPUS_PER_TASK")
"""The variables that exist for each component. Without a component number, they describe the first component."""


class JobComponent(NamedTuple):
    """The size of one component of a heterogeneous job."""

    nodes: int
    tasks: int
    cpus_per_task: int

    @property
    def cpus_per_node(self) -> int:
        tasks_per_node = -(-self.tasks // self.nodes)  # rounded up
        return self.cpus_per_task * tasks_per_node


def format_components(components: Iterable[JobComponent]) -> str:
    """Format components as `NODESxTASKSxCPUS,...`."""
    return ",".join("x".join(map(str, component)) for component in components)


def parse_components(text: str) -> list[JobComponent]:
    return [JobComponent(*map(int, part.split("x"))) for part in text.split(",")]


def variables(text: str, nodes: Sequence[str], job: str) -> dict[str, str]:
    """Return the environment variables that describe a job's components. `text` comes from `format_components`."""
    components = parse_components(text)
    env = {"SLURM_HET_SIZE": str(len(components))}
    first = 0
    for index, component in enumerate(components):
        names = hosts_in_order(nodes[first : first + component.nodes])
        first += component.nodes
        values = dict(
            zip(COMPONENT_VARIABLES, (names, component.nodes, component.tasks, component.cpus_per_task), strict=True)
        )
        values |= {"JOB_ID": job, "NODELIST": names, "NNODES": component.nodes, "NPROCS": component.tasks}
        env |= {f"SLURM_{name}_HET_GROUP_{index}": str(value) for name, value in values.items()}
    env |= component_variables(env, 0)
    return {**env, "SLURM_NNODES": str(components[0].nodes), "SLURM_NPROCS": str(components[0].tasks)}


def record_variables(components: Sequence[ScriptComponent], partition: str) -> dict[str, str]:
    """Return the further variables of components that the Slurm commands list separately."""
    env: dict[str, str] = {}
    for index, component in enumerate(components):
        values = {
            "JOB_ID": component.id,
            "JOB_PARTITION": partition,
            "MEM_PER_CPU": component.memory_per_cpu_bytes >> 20,
        }
        env |= {f"SLURM_{name}_HET_GROUP_{index}": str(value) for name, value in values.items() if value}
    return env


def component_variables(env: Mapping[str, str], index: int) -> dict[str, str]:
    """Return the variables that direct a job step to the nodes of one component.

    Raises KeyError if the component does not exist.
    """
    return {f"SLURM_{name}": env[f"SLURM_{name}_HET_GROUP_{index}"] for name in COMPONENT_VARIABLES}


def step_environment(env: Mapping[str, str], index: int) -> dict[str, str]:
    """Return a script's environment for a step on one component. Raises KeyError if the component does not exist."""
    step_env = {**env, **component_variables(env, index)}
    if index and GPUS_VARIABLE in env:
        step_env = {
            name: value for name, value in step_env.items() if not name.startswith(("SLURM_GPU", "SLURM_TRES_"))
        }
        gpus = env[GPUS_VARIABLE].split(",")[index]
        if int(gpus):
            step_env["SLURM_GPUS_ON_NODE"] = gpus
    return step_env
