"""Scripts that a release wrote to disk import Fofoca by module name, and keep working after an upgrade."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from node.agent import user_programs
from node.host import public_programs
from tests.upgrade import released

ENVIRONMENT = {**os.environ, **released.environment(released.REPOSITORY)}
CONSOLE_SCRIPT = "import sys; from fofoca_cli import main; sys.exit(main())"
"""The `fofoca` script that pip generated from the released entry point, `fofoca_cli:main`."""
INSTALL = """
import sys
from importlib import import_module
from fofoca_cli import main
# Have the wrapper import the installation in place, as it does wherever all accounts can read that.
programs = import_module("fofoca_cli.commands.slurm").public_programs
programs.is_public = lambda path: True
programs._hidden_in_jobs = lambda path: False
main()
"""
WRITE_WITH_COPY = """
import sys
from pathlib import Path
from node.base.host import public_programs
public_programs._hidden_in_jobs = lambda path: True
public_programs.write(*map(Path, sys.argv[1:]))
"""


def run(*command: object, environment: dict[str, str] = ENVIRONMENT) -> subprocess.CompletedProcess[str]:
    words = [str(word) for word in command]
    return subprocess.run(words, env=environment, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.parametrize(
    "start", [("-c", CONSOLE_SCRIPT), ("-m", "fofoca_cli")], ids=["fofoca_cli:main", "-m fofoca_cli"]
)
def test_released_ways_to_start_the_command_line_work(start: tuple[str, str]) -> None:
    done = run(sys.executable, *start, "submit", "--help")
    assert done.returncode == 0, done.stderr
    assert "--memory" in done.stdout


@pytest.mark.parametrize("released_code", released.COMMITS[1:], indirect=True, ids=lambda commit: commit[:7])
def test_slurm_wrappers_of_a_release_run_the_current_code(released_code: Path, tmp_path: Path) -> None:
    """The first release has no `fofoca slurm install`."""
    old = {**os.environ, **released.environment(released_code)}
    installed = run(sys.executable, "-c", INSTALL, "slurm", "install", tmp_path, environment=old)
    assert installed.returncode == 0, installed.stderr
    wrapper = tmp_path / "fofoca-slurm"
    text = wrapper.read_text()
    assert str(released_code) in text
    wrapper.write_text(text.replace(str(released_code), str(released.REPOSITORY)))  # as an upgrade in place would

    assert run(tmp_path / "sinfo", "--version").stdout.startswith("slurm ")
    for command in ("sbatch", "squeue"):
        done = run(tmp_path / command, "--help")
        assert done.returncode == 0, done.stderr
        assert done.stdout.startswith(f"Usage: {command} ")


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
