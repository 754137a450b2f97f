"""srun --mpi: MPI programs find each other through the launcher that comes with their library.

It runs as one task and starts its daemons by `srun` in turn, within that step. Its tasks know their places in Slurm's
words, too.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping, Sequence

from node.slurm.option_parser import OptionError, ParsedOptions
from node.slurm.steps import PROGRAM, StepRequest

OPENMPI = ("mpirun", "--bind-to", "none", "-n")
HYDRA = ("mpiexec.hydra", "-genvnone", "-n")
"""What its daemons have from their node is right there; the first node's would be wrong."""
LAUNCHERS = {"pmix": OPENMPI, "pmix_v3": OPENMPI, "pmix_v4": OPENMPI, "pmi2": HYDRA, "pmi1": HYDRA}
LIBRARIES = (
    (re.compile(rb"\0libmpi(_\w+)?\.so\.40\0"), "pmix"),
    (re.compile(rb"\0libmpi(ch)?(cxx|fort)?\.so\.12\0"), "pmi2"),
)
"""By the names that a program's library goes by: Open MPI's, and those of MPICH and its relatives."""
ELF_SCAN_BYTES = 4 << 20
"""Where an ELF file has the names of its libraries."""
LAUNCHER_VARIABLE = "FOFOCA_MPI_LAUNCHER"
"""Tells node/containers/runtime/srun.c to count no step for the daemons."""
TASK_OPTIONS = ("label", "output", "error", "input", "kill-on-bad-exit", "wait")
"""Options that are the tasks', and not their launcher's."""


def launcher(kind: str) -> Sequence[str]:
    """Return the program that serves a kind of `--mpi`. OptionError."""
    if kind not in LAUNCHERS:
        raise OptionError(
            f"error: Couldn't find the specified plugin name for mpi/{kind}; there are none, pmi2 and pmix"
        )
    return LAUNCHERS[kind]


def detect_mpi(program: str) -> str:
    """Return what serves a program that has a library of MPI; "" for any other, and where its launcher is not there."""
    path = shutil.which(program)
    if path is None or not os.path.isfile(path):
        return ""
    with open(path, "rb") as file:
        text = file.read(ELF_SCAN_BYTES)
    if not text.startswith(b"\x7fELF"):
        return ""
    kind = next((kind for names, kind in LIBRARIES if names.search(text)), "")
    return kind if kind and shutil.which(launcher(kind)[0]) else ""


def wrap_in_launcher(
    kind: str, parsed: ParsedOptions, request: StepRequest, node_indices: Sequence[int], variables: Mapping[str, str]
) -> tuple[ParsedOptions, dict[str, str]]:
    """Return what runs on the first of the step's nodes, and its variables, which show it no other nodes of the job.

    `places`: the step's nodes among the job's; `variables`: the step's.
    """
    nodes = variables["SLURM_STEP_NODELIST"]
    node_variables = {
        "SLURM_NODELIST": nodes,
        "SLURM_JOB_NODELIST": nodes,
        "SLURM_JOB_NUM_NODES": str(len(node_indices)),
    }
    rank_spec = [
        f"n{request.tasks}",
        "m" + ",".join(map(str, node_indices)),
        *(f"V{name}={variables[name]}" for name in variables),
    ]
    rank_spec += [letter + parsed.get(name) for letter, name in (("o", "output"), ("e", "error")) if name in parsed]
    rank_spec += [*["l"] * ("label" in parsed), *["a"] * parsed.get("open-mode").startswith("a")]
    words = [*launcher(kind), str(request.tasks), PROGRAM, "--rank", *rank_spec, "--", *parsed.words]
    values = {name: value for name, value in parsed.values.items() if name not in TASK_OPTIONS}
    return ParsedOptions(values, words), {
        **variables,
        **node_variables,
        "SLURM_MPI_TYPE": "none",
        LAUNCHER_VARIABLE: "1",
    }
