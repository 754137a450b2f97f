"""Read a step's MPI type, and start it through that library's launcher if the PMI servers cannot serve it.

The launcher runs as a single task and starts its daemons through `srun` within the same step. The MPI ranks also
receive Slurm's task variables.
"""

import os
from collections.abc import Mapping, Sequence

from fofoca_cli.slurm.commands.output_files import shared_file_directives, shared_patterns
from fofoca_cli.slurm.options.option_parser import OptionError, ParsedOptions
from fofoca_cli.slurm.options.steps import PROGRAM, StepRequest, binding_directives

OPENMPI = ("mpirun", "--bind-to", "none", "-n")
HYDRA = ("mpiexec.hydra", "-genvnone", "-n")
"""-genvnone makes each daemon use its own node's environment instead of the first node's."""
LAUNCHERS = {"pmix": OPENMPI, "pmix_v3": OPENMPI, "pmix_v4": OPENMPI, "pmi2": HYDRA, "pmi1": HYDRA}
NO_MPI = "none"
PREFERENCE_VARIABLE = "SRUN_USE_MPIRUN"
LAUNCHER_SETTINGS = ("OMPI_MCA_rmaps_", "OMPI_MCA_orte_", "OMPI_MCA_mca_base_env_list", "PRTE_MCA_rmaps_")
"""The prefixes of the variables that only a launcher reads. srun.c has the same list."""
OVERSUBSCRIBE_VARIABLE = "OMPI_MCA_rmaps_base_oversubscribe"
"""This setting needs no launcher, because it only lifts a restriction of the launcher."""
LAUNCHER_VARIABLE = "FOFOCA_MPI_LAUNCHER"
"""The variable that stops srun.c from counting the daemons as a step."""
STARTS_DAEMONS_VARIABLE = "FOFOCA_STARTS_DAEMONS"
"""The variable that makes srun.c wait for the usage of the ranks on other nodes."""
TASK_OPTIONS = ("label", "output", "error", "input", "kill-on-bad-exit", "wait")
"""Options that apply to the tasks and not to their launcher."""


def mpi_type(parsed: ParsedOptions, job_variables: Mapping[str, str]) -> str:
    """Return a step's `--mpi` type, or "" if it has not chosen one. Raises OptionError for an unknown type."""
    kind = parsed.get("mpi") or os.environ.get("SLURM_MPI_TYPE") or job_variables.get("SLURM_MPI_TYPE", "")
    if kind == "openmpi":  # This type of old Slurm releases only reserved ports.
        return ""
    if kind not in (*LAUNCHERS, NO_MPI, ""):
        raise OptionError(
            f"error: Couldn't find the specified plugin name for mpi/{kind}; there are none, pmi2 and pmix"
        )
    return kind


def has_chosen_launcher(job_variables: Mapping[str, str]) -> bool:
    names = {name for variables in (os.environ, job_variables) for name, value in variables.items() if value}
    names.discard(OVERSUBSCRIBE_VARIABLE)
    return PREFERENCE_VARIABLE in names or any(name.startswith(LAUNCHER_SETTINGS) for name in names)


def wrap_in_launcher(
    kind: str, parsed: ParsedOptions, request: StepRequest, node_indices: Sequence[int], variables: Mapping[str, str]
) -> tuple[ParsedOptions, dict[str, str]]:
    """Return the launcher's options and variables. It runs on the step's first node and sees only the step's nodes.

    `node_indices` are the step's nodes as indices into the job's nodes, and `variables` are the step's variables.
    """
    nodes = variables["SLURM_STEP_NODELIST"]
    node_variables = {
        "SLURM_NODELIST": nodes,
        "SLURM_JOB_NODELIST": nodes,
        "SLURM_JOB_NUM_NODES": str(len(node_indices)),
    }
    rank_spec = [
        f"n{request.tasks}",
        f"L{max(request.tasks_per_node)}",
        *binding_directives(parsed, request),
        "m" + ",".join(map(str, node_indices)),
        *(f"V{name}={variables[name]}" for name in variables),
    ]
    if "output" in parsed:
        rank_spec.append("o" + parsed.get("output"))
    if "error" in parsed:
        rank_spec.append("e" + parsed.get("error"))
    if "label" in parsed:
        rank_spec.append("l")
    if "unbuffered" in parsed:
        rank_spec.append("U")
    if parsed.get("open-mode").startswith("a"):
        rank_spec.append("a")
    rank_spec += shared_file_directives(parsed, is_relayed=True)
    words = [*LAUNCHERS[kind], str(request.tasks), PROGRAM, "--rank", *rank_spec, "--", *parsed.words]
    values = {name: value for name, value in parsed.values.items() if name not in TASK_OPTIONS}
    values |= {"error": "all", **shared_patterns(parsed)}  # The launcher collects the ranks' output for these files.
    values["quiet"] = ""  # The launcher names the rank that failed. Its own exit is not a failure of task 0.
    return ParsedOptions(values, words), {
        **variables,
        **node_variables,
        "SLURM_MPI_TYPE": NO_MPI,
        LAUNCHER_VARIABLE: "1",
        STARTS_DAEMONS_VARIABLE: "1",
    }
