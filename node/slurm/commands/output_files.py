"""Truncate a step's output files once, because tasks on several nodes would otherwise truncate each other's output."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence

from node.base.errors import NodeError
from node.slurm.options.option_parser import ParsedOptions
from node.slurm.options.steps import StepRequest

NO_FILES = ("", "all", "none")
_PER_TASK = re.compile(r"%[0-9]*[tnN]")
"""Such a name is relative to the tasks' directory, and any other to srun's (see srun_tasks.c)."""


def truncate_output_files(
    parsed: ParsedOptions,
    request: StepRequest,
    step: int,
    names: Sequence[str],
    variables: Mapping[str, str],
    directory: str,
) -> None:
    """Truncate the step's output files and switch its tasks to append mode.

    `names` are the step's nodes, and `variables` are the job's variables. Raises NodeError if a file cannot be opened.
    """
    patterns = [parsed.get(name) for name in ("output", "error")]
    patterns = [each for each in patterns if each not in NO_FILES and not each.isdecimal()]
    mode = parsed.get("open-mode") or variables.get("SLURM_OPEN_MODE", "")
    if not patterns or mode.startswith("a"):
        return
    from scheduler.model.spec.script import expand_file_pattern  # imported lazily: rarely needed

    job = variables.get("SLURM_JOB_ID", "0")
    values = {
        "j": job, "J": f"{job}.{step}", "A": variables.get("SLURM_ARRAY_JOB_ID", job), "s": str(step),
        "a": variables.get("SLURM_ARRAY_TASK_ID", "4294967294"), "u": variables.get("USER", ""),
        "x": variables.get("SLURM_JOB_NAME", ""),
    }  # fmt: skip
    of_tasks = os.path.join(directory, parsed.get("chdir"))
    tasks = [(rank, node_index) for node_index, ranks in enumerate(request.ranks) for rank in ranks]
    files = {
        os.path.join(
            of_tasks if _PER_TASK.search(pattern.replace("%%", "")) else directory,
            expand_file_pattern(pattern, {**values, "t": str(rank), "n": str(node_index), "N": names[node_index]}),
        )
        for pattern in patterns
        for rank, node_index in tasks
    }
    for path in files:
        try:
            with open(path, "wb"):
                pass
        except OSError as error:
            raise NodeError(f"Could not open stdout file {path}: {error.strerror}") from None
    parsed.values["open-mode"] = "append"
