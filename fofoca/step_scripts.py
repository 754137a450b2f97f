"""Find the batch scripts of a workflow's steps, and let the `fofoca` command read their directives.

Only the command has the parser of sbatch's options, and this package cannot import it.
"""

import json
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any
lazy import importlib.util
lazy import shutil
lazy import subprocess

from fofoca.workflows import Step, WorkflowError

HEAD_BYTES_MAX = 4 << 20
_DIRECTIVE = re.compile(rb"#(SBATCH|PBS|BSUB)\s*-")
_PLAIN_WORDS = re.compile(r"[\w ./=,:+@%{}-]+")
"""Matches a shell command that is only a program with arguments."""


def script_of(step: Step, base: Path) -> tuple[str, ...]:
    """Return the path and the arguments of a step's batch script, or () if the step runs a command.

    As in `fofoca submit ./job.sh`, the directives of a local script also apply if it is the step's command.
    """
    words = step.command
    if len(words) == 3 and words[:2] == ("sh", "-c") and _PLAIN_WORDS.fullmatch(words[2]):
        words = tuple(words[2].split())
    if words and not step.options.get("args") and _has_directives(base / words[0]):
        return words
    return step.script


def _has_directives(path: Path) -> bool:
    try:
        if not path.is_file():
            return False
        with path.open("rb") as file:
            lines = file.read(HEAD_BYTES_MAX).split(b"\n") if file.read(2) == b"#!" else [b""]
    except OSError:  # Only the nodes may be able to read it.
        return False
    for line in lines[1:]:
        if _DIRECTIVE.match(line):
            return True
        if line.strip() and not line.lstrip().startswith(b"#"):
            break
    return False


def read_scripts(body: Mapping[str, Any], base: Path) -> dict[str, Any]:
    """Run `fofoca slurm read-scripts` in a directory, and return its response. Blocks. Raises WorkflowError."""
    if main := importlib.util.find_spec("_fofoca_main"):
        command = [sys.executable, str(main.origin), "fofoca_cli"]
    elif program := shutil.which("fofoca"):
        command = [program]
    else:
        raise WorkflowError(
            f"jobs.{next(iter(body['steps']))}: A batch script needs the `fofoca` command, which the client-only "
            "package lacks. Install the full package, or submit the workflow on a node."
        )
    finished = subprocess.run(
        [*command, "slurm", "read-scripts"], input=json.dumps(body).encode(), cwd=base, capture_output=True
    )
    if finished.returncode:
        raise WorkflowError(finished.stderr.decode(errors="replace").strip().removeprefix("fofoca: "))
    return dict(json.loads(finished.stdout))
