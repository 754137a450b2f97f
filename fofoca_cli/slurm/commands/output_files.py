"""Prepare a step's output files.

srun truncates them once, because tasks on several nodes would otherwise truncate each other's output. As in Slurm, only
srun's node writes a file that all tasks share. The other nodes send their output to srun.
"""

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

from fofoca_cli.slurm.options.option_parser import ParsedOptions
from fofoca_cli.slurm.options.steps import StepRequest
from node.base.errors import NodeError
from node.base.notation.output_paths import lost_output
from node.base.notation.task_ranges import KEPT_OUTPUT_SUFFIX
from scheduler.model.file_patterns import differs_between_nodes, expand_file_pattern, is_shared_file

WRITER_ATTRIBUTE = "user.fofoca.rerun"
KEPT_FILES_MAX = 10
NO_FILES = ("", "all", "none")


def _file_patterns(parsed: ParsedOptions) -> dict[str, str]:
    """Return the values of --output and --error that are file names, by option."""
    values = {option: parsed.get(option) for option in ("output", "error")}
    return {option: value for option, value in values.items() if value not in NO_FILES and not value.isdecimal()}


def shared_patterns(parsed: ParsedOptions) -> dict[str, str]:
    """Return the files that all tasks share, by option. "error" is omitted if stderr goes to the file of stdout."""
    shared = {option: pattern for option, pattern in _file_patterns(parsed).items() if is_shared_file(pattern)}
    if shared.get("error") == shared.get("output"):
        shared.pop("error", None)
    return shared


def check_task_files(parsed: ParsedOptions) -> None:
    """Raise NodeError if the tasks would write files that a caller outside their job could never read."""
    files = {option: pattern for option, pattern in _file_patterns(parsed).items() if not is_shared_file(pattern)}
    if lost := lost_output(os.path.join(os.getcwd(), parsed.get("chdir")), files):
        option, explanation = lost
        raise NodeError(f"Cannot use --{option}={files[option]}. {explanation}")


def _joins_errors(parsed: ParsedOptions) -> bool:
    return "output" in shared_patterns(parsed) and parsed.get("error") in ("", parsed.get("output"))


def shared_file_directives(parsed: ParsedOptions, *, is_relayed: bool) -> Iterator[str]:
    """Yield the directives of srun_remote.c for the shared files. They override earlier directives.

    With `is_relayed`, the launcher writes to its own stdout and stderr instead of these files.
    """
    shared = shared_patterns(parsed)
    if shared:
        yield "F"
    if is_relayed and "output" in shared:
        yield "oall"
    if is_relayed and "error" in shared:
        yield "eall"
    if is_relayed and _joins_errors(parsed):
        yield from ("eall", "j")


def open_shared_files(parsed: ParsedOptions, step: int, variables: Mapping[str, str]) -> tuple[int, int]:
    """Return the descriptors for the stdout and stderr of other nodes. Raises NodeError if a file cannot be opened.

    The descriptors stay open until the process exits, because a relay's thread can outlive its step.
    """
    descriptors = {"output": 1, "error": 2}
    suffix = variables.get(KEPT_OUTPUT_SUFFIX, "")
    for option, pattern in shared_patterns(parsed).items():
        path = os.path.join(os.getcwd(), expand_file_pattern(pattern, _step_values(step, variables)))
        with _reporting_errors(path):
            if not _appends(parsed, variables):
                _start_output_file(path, suffix)
            descriptors[option] = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
        with suppress(OSError):  # The file has no mark of a rerun (see kept_output.h).
            if os.getxattr(path, WRITER_ATTRIBUTE) != suffix.encode():
                os.removexattr(path, WRITER_ATTRIBUTE)
    return descriptors["output"], descriptors["output" if _joins_errors(parsed) else "error"]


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
    patterns = _file_patterns(parsed).values()
    if not patterns or _appends(parsed, variables):
        return
    values = _step_values(step, variables)
    task_directory = os.path.join(directory, parsed.get("chdir"))
    tasks = [(rank, node_index) for node_index, ranks in enumerate(request.ranks) for rank in ranks]
    files = set()
    for pattern in patterns:
        parent = task_directory if differs_between_nodes(pattern) else directory  # as in srun_files.c
        for rank, node_index in tasks:
            task_values = {**values, "t": str(rank), "n": str(node_index), "N": names[node_index]}
            files.add(os.path.join(parent, expand_file_pattern(pattern, task_values)))
    for path in files:
        with _reporting_errors(path):
            _start_output_file(path, variables.get(KEPT_OUTPUT_SUFFIX, ""))
    parsed.values["open-mode"] = "append"


def _appends(parsed: ParsedOptions, variables: Mapping[str, str]) -> bool:
    return (parsed.get("open-mode") or variables.get("SLURM_OPEN_MODE", "")).startswith("a")


def _step_values(step: int, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the values of the placeholders that are equal for all tasks."""
    job = variables.get("SLURM_JOB_ID", "0")
    return {
        "j": job,
        "J": f"{job}.{step}",
        "A": variables.get("SLURM_ARRAY_JOB_ID", job),
        "s": str(step),
        "a": variables.get("SLURM_ARRAY_TASK_ID", "4294967294"),  # Slurm's NO_VAL
        "u": variables.get("USER", ""),
        "x": variables.get("SLURM_JOB_NAME", ""),
    }


@contextmanager
def _reporting_errors(path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise NodeError(f"Could not open stdout file {path}: {error.strerror}") from None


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
