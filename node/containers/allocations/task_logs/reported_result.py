"""Validate the result that a batch task reports, in its result file or as the last line of its stdout.

The supervisor captures the text (supervise_result.h), so a task without a result costs the agent nothing.
"""

import json
from dataclasses import replace

from node.containers.runtime.spec import ContainerSpec
from scheduler.model.file_patterns import expand_file_pattern, is_shared_file
from scheduler.model.job import JobKind, JobSpec

VARIABLE = "FOFOCA_RESULT"
PATH = "/dev/shm/fofoca-result.json"  # noqa: S108 (private to the container)
"""The supervisor of a plain process replaces this path."""
BYTES_MAX = 4096
NAME_SHOWN_MAX = 40

_SOURCES = {"file": f"${VARIABLE}", "line": "The last line"}
_PROBLEMS = {
    **{f"long_{source}": f"{name} has more than {BYTES_MAX:,} bytes." for source, name in _SOURCES.items()},
    "unreadable": f"${VARIABLE} is not a readable, regular file.",
    "lost": "The node's disk was full.",
}
_SHARED_OUTPUT = f"The tasks share an output file. Add %a to its name, or write to ${VARIABLE}."


def with_result_variable(spec: ContainerSpec) -> ContainerSpec:
    """Name the result file. A value that the job has inherited from another job is replaced."""
    return replace(spec, env=tuple((dict(spec.env) | {VARIABLE: PATH}).items()))


def reported_result(captured: str, spec: JobSpec) -> str:
    """Convert `Exit.result` to `Result.reported`."""
    if not captured or spec.kind is not JobKind.BATCH:
        return ""
    source, _, digits = captured.partition(" ")
    if source not in _SOURCES:
        return _PROBLEMS.get(source, "")
    if source == "line" and _shares_output_file(spec):
        return _SHARED_OUTPUT
    try:
        text = bytes.fromhex(digits).decode("utf-8-sig").strip()
        values = json.loads(text)
        if "\\u" in text:  # Half of a surrogate pair could not be printed.
            json.dumps(values, ensure_ascii=False).encode()
    except json.JSONDecodeError as error:
        return f"{_SOURCES[source]} is not JSON: {error}."
    except ValueError, RecursionError:
        return f"{_SOURCES[source]} is not JSON in UTF-8."
    if not isinstance(values, dict):
        return f"{_SOURCES[source]} is not a JSON object."
    for name, value in values.items():
        if isinstance(value, dict | list):
            return f"{_SOURCES[source]} is not flat: {name[:NAME_SHOWN_MAX]!r} has a list or an object."
    return text


def _shares_output_file(spec: JobSpec) -> bool:
    """Return whether a task's log can end with another task's line, because it is copied from a file of both."""
    if spec.user is None or spec.script is None or spec.array is None or len(spec.array) == 1:
        return False
    pattern = spec.script.stdout or ("" if spec.script.has_text else spec.script.stderr)
    names = {expand_file_pattern(pattern, dict.fromkeys("ajJ", index)) for index in "12"}
    return len(names) == 1 and is_shared_file(expand_file_pattern(pattern, dict.fromkeys("tnN", "0")))
