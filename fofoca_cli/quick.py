"""Run the most frequent commands without click, which takes longer to import than they take to run.

The agent also starts this way, so that click does not stay in its memory.

Only the simplest forms are handled here. All other forms, including `--help` and invalid arguments, go to `program.py`.
"""

import os.path
from collections.abc import Sequence
lazy from pathlib import Path

from fofoca.local_system import require_linux
from fofoca_cli.support.exit_codes import DONE
lazy from fofoca_cli.error_handling import Command
lazy from fofoca_cli.job_list import print_jobs
lazy from fofoca_cli.run_agent import run_agent
lazy from fofoca_cli.support import connect
lazy from node.base.version import version


def find_quick_command(args: Sequence[str]) -> Command | None:
    """Return a function that runs `args` without click, or None if the full parser is needed."""
    match args:
        case ["version"] | ["--version"]:
            return _version
        case ["jobs"] | ["jobs", "--json"] | ["job", "ls"] | ["job", "ls", "--json"]:
            return _jobs
        case ["agent", "--config", path] | ["agent", "--config", path, "--first-start", _] if os.path.isfile(path):
            return _agent
    return None


def _version(_: list[str]) -> int:
    print(f"fofoca {version()}")
    return DONE


def _jobs(args: list[str]) -> int:
    print_jobs(connect.agents(), as_json="--json" in args)
    return DONE


def _agent(args: list[str]) -> int:
    require_linux("`fofoca agent`")
    _, _, config, *first_start_args = args
    first_start = Path(first_start_args[-1]) if first_start_args else None
    run_agent(Path(config), first_start)
    return DONE
