"""Programs that speak Slurm, unmodified, each with a small workflow of its own (clients/), as an ordinary user.

They run at once, as users do: what a workflow mostly does is wait.
"""

from __future__ import annotations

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
"""Their user is another: the first reads no queue that has arrays waiting, the second none that has a job which ran out
of memory. It would wait until that is forgotten, after five minutes."""
TIMEOUT_S = 300


def user_of(users: tuple[User, User], name: str) -> User:
    return users[name in RUN_AS_SECOND_USER]


def start(users: tuple[User, User], name: str) -> subprocess.Popen[str]:
    """Start a workflow, in a folder of its own."""
    user, path = user_of(users, name), WORKFLOWS[name]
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
    """All workflows; who waits for one takes it out, so that a second try is one."""
    started = {name: start(users, name) for name in WORKFLOWS}
    try:
        yield started
    finally:
        for process in started.values():
            stop(process)
        for user in users:
            user.shell("scancel --me")


@pytest.mark.parametrize("name", WORKFLOWS)
def test_client_runs_its_workflow(
    users: tuple[User, User], running: dict[str, subprocess.Popen[str]], name: str
) -> None:
    process = running.pop(name, None) or start(users, name)
    try:
        code = process.wait(timeout=TIMEOUT_S * TIMEOUT_FACTOR)
    finally:
        stop(process)
    assert code == 0, (user_of(users, name).home / f"{name}.log").read_text()[-5000:]
