"""Read workflow files, and build the body of their submission.

A workflow file is TOML with one `[jobs.NAME]` table per step and an optional `[defaults]` table. The keys are
`command` or `script`, `needs`, `pip` and the options of `fofoca submit`.
"""

import os
import shlex
import tomllib
from collections.abc import Mapping
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any, NamedTuple

from fofoca.documents import WorkflowBody
from fofoca.errors import ClientError

NAMED_MAX = 20
PLURALS = {"artifacts": "artifact", "uploads": "upload"}
"""Alternative keys for the options that usually have several values."""


class WorkflowError(ClientError):
    """A workflow file is unreadable or invalid."""


class Step(NamedTuple):
    """One job of a workflow."""

    command: tuple[str, ...]
    """The command and its arguments. A string in the file becomes `sh -c STRING`."""
    needs: tuple[str, ...]
    """The names of the steps that must succeed first."""
    options: dict[str, Any]
    """The values of the job's options, by their command-line names without the leading dashes."""
    pip: tuple[str, ...] = ()
    """The Python packages and requirements files that the command needs."""
    script: tuple[str, ...] = ()
    """The path and the arguments of the batch script that runs instead of a command."""


def read_workflow(path: str | os.PathLike[str]) -> dict[str, Step]:
    """Read a workflow file in UTF-8 and return its steps by name. Raises WorkflowError."""
    try:
        return parse_workflow(tomllib.loads(Path(path).read_text(encoding="utf-8-sig")))
    except OSError as error:
        raise WorkflowError(f"Cannot read {path}: {error.strerror}.") from None
    except (UnicodeDecodeError, tomllib.TOMLDecodeError, RecursionError, WorkflowError) as error:
        raise WorkflowError(f"{path}: {error}") from None


def parse_workflow(document: Mapping[str, Any]) -> dict[str, Step]:
    """Return the steps of a decoded workflow file. Raises WorkflowError for a wrong structure or a cycle."""
    for key in document.keys() - {"jobs", "defaults"}:
        raise WorkflowError(f"Unknown key {key!r}. A workflow has [jobs.NAME] tables and an optional [defaults] table.")
    tables = document.get("jobs")
    if not isinstance(tables, dict) or not tables:
        raise WorkflowError("The workflow has no jobs. Add a [jobs.NAME] table for each step.")
    defaults = _options("defaults", document.get("defaults", {}))
    steps = {name: _step(f"jobs.{name}", defaults, _options(f"jobs.{name}", table)) for name, table in tables.items()}
    for name, step in steps.items():
        for dependency in step.needs:
            if dependency in steps:
                continue
            names = ", ".join(list(steps)[:NAMED_MAX])
            if len(steps) > NAMED_MAX:
                names += " and others"
            raise WorkflowError(f"jobs.{name}.needs: There is no step {dependency!r}. The steps are {names}.")
    try:
        TopologicalSorter({name: step.needs for name, step in steps.items()}).prepare()
    except CycleError as error:
        _, cycle = error.args
        raise WorkflowError(f"The steps form a cycle: {' needs '.join(reversed(cycle))}.") from None
    return steps


def _options(location: str, table: object) -> dict[str, Any]:
    if not isinstance(table, dict):
        raise WorkflowError(f"{location} must be a table, as in [{location}].")
    options: dict[str, Any] = {}
    for key, value in table.items():
        name = PLURALS.get(key, key.replace("_", "-"))
        if name in options:
            raise WorkflowError(f"{location}: {name} is set twice with different spellings. Remove one of them.")
        options[name] = value
    return options


def _step(location: str, defaults: dict[str, Any], own: dict[str, Any]) -> Step:
    programs = {"command", "script"}
    options = {key: value for key, value in defaults.items() if key not in programs or programs.isdisjoint(own)} | own
    if programs <= options.keys():
        raise WorkflowError(f"{location}: A step cannot have both `command` and `script`. Remove one of them.")
    script = _script(f"{location}.script", options.pop("script")) if "script" in options else ()
    if "name" in options:
        raise WorkflowError(f"{location}.name: A job is named after its step. Remove this key.")
    command = options.pop("command", [])
    needs = options.pop("needs", [])
    if isinstance(command, str):
        words: tuple[str, ...] = ("sh", "-c", command)
    else:
        words = _strings(f"{location}.command", command)
    dependencies = (needs,) if isinstance(needs, str) else _strings(f"{location}.needs", needs)
    pip = options.pop("pip", [])
    packages = (pip,) if isinstance(pip, str) else _strings(f"{location}.pip", pip)
    if packages and not words:
        raise WorkflowError(f"{location}.pip: The packages need a command. Give the step a `command`, and no `script`.")
    return Step(words, dependencies, options, packages, script)


def _script(location: str, value: object) -> tuple[str, ...]:
    try:
        words = tuple(shlex.split(value)) if isinstance(value, str) else _strings(location, value)
    except ValueError:
        words = ()
    if not words or not words[0] or any("\0" in word for word in words):
        raise WorkflowError(f'{location}: {value!r} is not valid. Use a path with arguments, as in "job.sh 10".')
    return words


def _strings(location: str, value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(isinstance(element, str) for element in value):
        raise WorkflowError(f"{location}: {value!r} is not valid. Use a string or a list of strings.")
    return tuple(value)


def workflow_body(steps: Mapping[str, Step], jobs: Mapping[str, Mapping[str, Any]]) -> WorkflowBody:
    """Return the body of POST /v1/workflows, given each step's job body by name."""
    return {"jobs": {name: {"needs": list(step.needs), "job": jobs[name]} for name, step in steps.items()}}


def table_files(options: Mapping[str, Any]) -> list[str]:
    """Return the paths of the tables among the options of a step or of a command."""
    values = (options.get(name) for name in ("each-row", "each-line", "each_row", "each_line"))
    return [value for value in values if isinstance(value, str)]
