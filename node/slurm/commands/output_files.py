"""Truncate a step's output files once, because tasks on several nodes would otherwise truncate each other's output."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence

from node.base.errors import NodeError
from node.base.notation.task_ranges import KEPT_OUTPUT_SUFFIX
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
    patterns = [pattern for pattern in patterns if pattern not in NO_FILES and not pattern.isdecimal()]
    mode = parsed.get("open-mode") or variables.get("SLURM_OPEN_MODE", "")
    if not patterns or mode.startswith("a"):
        return
    from scheduler.model.spec.script import expand_file_pattern  # imported lazily: rarely needed

    job = variables.get("SLURM_JOB_ID", "0")
    values = {
        "j": job,
        "J": f"{job}.{step}",
        "A": variables.get("SLURM_ARRAY_JOB_ID", job),
        "s": str(step),
        "a": variables.get("SLURM_ARRAY_TASK_ID", "4294967294"),  # Slurm's NO_VAL
        "u": variables.get("USER", ""),
        "x": variables.get("SLURM_JOB_NAME", ""),
    }
    task_directory = os.path.join(directory, parsed.get("chdir"))
    tasks = [(rank, node_index) for node_index, ranks in enumerate(request.ranks) for rank in ranks]
    files = set()
    for pattern in patterns:
        is_per_task = _PER_TASK.search(pattern.replace("%%", ""))
        parent = task_directory if is_per_task else directory
        for rank, node_index in tasks:
            task_values = {**values, "t": str(rank), "n": str(node_index), "N": names[node_index]}
            files.add(os.path.join(parent, expand_file_pattern(pattern, task_values)))
    for path in files:
        try:
            truncates = _keep_earlier_output(path, variables.get(KEPT_OUTPUT_SUFFIX, ""))
            with open(path, "wb" if truncates else "ab"):
                pass
        except OSError as error:
            raise NodeError(f"Could not open stdout file {path}: {error.strerror}") from None
    parsed.values["open-mode"] = "append"


def _keep_earlier_output(path: str, suffix: str) -> bool:
    """Rename the output of an earlier run, and return whether `path` may be truncated (see kept_output.h)."""
    if not suffix or not os.path.isfile(path):
        return True
    reason: str | None = "it is a symbolic link"
    if not os.path.islink(path):
        try:
            os.link(path, path + suffix)
            os.unlink(path)
        except FileExistsError:
            return not os.path.samefile(path, path + suffix)
        except OSError as error:
            reason = error.strerror
        else:
            return True
    print(f"srun: cannot rename the earlier output {path} ({reason}), so this run appends to it", file=sys.stderr)
    return False
