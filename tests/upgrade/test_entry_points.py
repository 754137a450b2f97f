"""The commands that an agent writes for its host's users survive a rollback."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from node.agent import user_programs
from node.host import public_programs
from tests.upgrade import released

ENVIRONMENT = {**os.environ, **released.environment(released.REPOSITORY)}
WRITE_WITH_COPY = """
import sys
from pathlib import Path
from node.host import public_programs
public_programs._hidden_in_jobs = lambda path: True
public_programs.write(*map(Path, sys.argv[1:]))
"""


def run(*command: object, environment: dict[str, str] = ENVIRONMENT) -> subprocess.CompletedProcess[str]:
    words = [str(word) for word in command]
    return subprocess.run(words, env=environment, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.parametrize("released_code", [released.PREVIOUS], indirect=True, ids=["previous"])
def test_previous_release_replaces_the_agents_commands_after_a_rollback(
    released_code: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands = tmp_path / "commands"
    library = tmp_path / public_programs.MODULES_DIRECTORY
    monkeypatch.setattr(public_programs, "is_usable_in_jobs", lambda path: path == library)
    (library / "older-copy").mkdir(parents=True)
    user_programs.install(commands, library)
    assert run(commands / "sinfo", "--version").stdout.startswith("slurm ")
    user_programs.install(commands, library)  # The agent restarts.
    (modules_in_use,) = library.glob("*/node")

    old = {**os.environ, **released.environment(released_code)}
    written = run(sys.executable, "-c", WRITE_WITH_COPY, commands, library, environment=old)

    assert written.returncode == 0, written.stderr
    assert run(commands / "sinfo", "--version").stdout.startswith("slurm ")
    assert modules_in_use.exists(), "running commands still import from this copy"
