"""Run unmodified third-party Slurm clients as a regular user, each with a small workflow from clients/.

The workflows run concurrently, because they spend most of their time waiting.
"""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import TIMEOUT_FACTOR, stop
from tests.end_to_end.slurm.accounts import User
from tests.end_to_end.slurm.client_programs import ensure_installed

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]
WORKFLOWS = {path.stem.removeprefix("run_"): path for path in sorted(Path(__file__).parent.glob("clients/run_*"))}
RUN_AS_SECOND_USER = ("simple_slurm", "psij")
"""Workflows that run as the second user.

simple_slurm cannot parse a queue with pending arrays. PSI/J cannot parse a queue with a job that ran out of memory, and
would wait five minutes for that job to leave the listing.
"""
TIMEOUT_S = 300


def user_of(users: tuple[User, User], name: str) -> User:
    return users[name in RUN_AS_SECOND_USER]


def start(users: tuple[User, User], name: str) -> subprocess.Popen[str]:
    """Start a workflow in a directory of its own."""
    user = user_of(users, name)
    path = WORKFLOWS[name]
    directory = user.home / name
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    shutil.copy(path, directory)
    subprocess.run(["chown", "-R", user.name, directory], check=True)
    interpreter = "python" if path.suffix == ".py" else "sh -ex"
    line = f'PATH="{ensure_installed()}:$PATH"; cd {name} && exec {interpreter} {path.name} 2>&1'
    return user.start(line, user.home / f"{name}.log")


@pytest.fixture(scope="module")
def running(users: tuple[User, User]) -> Iterator[dict[str, subprocess.Popen[str]]]:
    """Start all workflows. Each test removes its process from the result, so that a rerun starts a new one."""
    started = {name: start(users, name) for name in WORKFLOWS}
    try:
        yield started
    finally:
        for process in started.values():
            stop(process)
        for user in users:
            user.shell("scancel --me")


@pytest.mark.parametrize("name", WORKFLOWS)
def test_third_party_slurm_client_runs_its_workflow(
    users: tuple[User, User], running: dict[str, subprocess.Popen[str]], name: str
) -> None:
    process = running.pop(name, None) or start(users, name)
    try:
        code = process.wait(timeout=TIMEOUT_S * TIMEOUT_FACTOR)
    finally:
        stop(process)
    assert code == 0, (user_of(users, name).home / f"{name}.log").read_text()[-5000:]
