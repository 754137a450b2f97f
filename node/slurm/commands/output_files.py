"""Truncate a step's output files once, because tasks on several nodes would otherwise truncate each other's output."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress

from node.base.errors import NodeError
from node.base.notation.task_ranges import KEPT_OUTPUT_SUFFIX
from node.slurm.options.option_parser import ParsedOptions
from node.slurm.options.steps import StepRequest

WRITER_ATTRIBUTE = "user.fofoca.rerun"
KEPT_FILES_MAX = 10
NO_FILES = ("", "all", "none")
_PER_TASK = re.compile(r"%[0-9]*[tnN]")
"""Such a name is relative to the tasks' directory, and any other to srun's (see srun_files.c)."""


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
    from scheduler.model.file_patterns import expand_file_pattern  # imported lazily: rarely needed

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
        is_per_task = "\\" not in pattern and _PER_TASK.search(pattern.replace("%%", ""))
        parent = task_directory if is_per_task else directory
        for rank, node_index in tasks:
            task_values = {**values, "t": str(rank), "n": str(node_index), "N": names[node_index]}
            files.add(os.path.join(parent, expand_file_pattern(pattern, task_values)))
    for path in files:
        try:
            _start_output_file(path, variables.get(KEPT_OUTPUT_SUFFIX, ""))
        except OSError as error:
            raise NodeError(f"Could not open stdout file {path}: {error.strerror}") from None
    parsed.values["open-mode"] = "append"


def _start_output_file(path: str, suffix: str) -> None:
    """Create or truncate a file. A rerun renames the output of other runs instead (see kept_output.h)."""
    with open(path, "ab" if suffix else "wb") as file:
        if not suffix or not os.path.isfile(path):
            return
        status = os.fstat(file.fileno())
        writer = b""
        with suppress(OSError):  # The file has no mark, or its file system supports none.
            writer = os.getxattr(file.fileno(), WRITER_ATTRIBUTE)
        if writer == suffix.encode():
            file.truncate(0)
            return
    if (status.st_size or writer) and (reason := _keep(path, status.st_ino, suffix)):
        print(f"srun: cannot rename the earlier output {path} ({reason}), so this run appends to it", file=sys.stderr)
    with open(path, "ab") as file, suppress(OSError):  # Without the mark, the next step renames the file.
        if not file.tell():
            os.setxattr(file.fileno(), WRITER_ATTRIBUTE, suffix.encode(), os.XATTR_CREATE)


def _keep(path: str, inode: int, suffix: str) -> str | None:
    """Give the file `inode` the first free name. Return the reason for a failure, or None."""
    if os.path.islink(path):
        return "it is a symbolic link"
    for number in range(1, KEPT_FILES_MAX + 1):
        kept_path = f"{path}{suffix}.{number}" if number > 1 else path + suffix
        try:
            os.link(path, kept_path)
            os.unlink(path)
        except FileExistsError:
            if os.lstat(kept_path).st_ino != inode:
                continue
        except OSError as error:
            return error.strerror
        return None
    return "too many earlier files exist"
