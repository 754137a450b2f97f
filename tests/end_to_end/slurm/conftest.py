"""One lab and two local accounts, shared by all tests of host users and removed afterwards."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandLine, eventually
from tests.end_to_end.slurm.accounts import User, temporary_account


@pytest.fixture(scope="package")
def users(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[User, User]]:
    names = [f"fofoca-{letter}{os.getpid() % 10_000}" for letter in "ab"]
    fofoca = CommandLine(f"ts{os.getpid() % 100_000}")
    commands = Path(f"/tmp/{fofoca.lab}-slurm")
    accounts = ExitStack()
    try:
        for name in names:
            accounts.enter_context(temporary_account(name))
        fofoca.ok("lab", "up", "--nodes", 3)
        fofoca.ok("slurm", "install", commands)
        for node in ("n1", "n2", "n3"):
            srun = Path(f"/run/fofoca-lab-{fofoca.lab}.users/{node}/bin/srun")
            eventually("users have programs", srun.exists)
        yield User(names[0], fofoca, str(commands)), User(names[1], fofoca, str(commands))
    finally:
        fofoca("lab", "down")
        subprocess.run(["rm", "-rf", commands], check=False)
        accounts.close()


@pytest.fixture
def ana(users: tuple[User, User]) -> User:
    return users[0]


@pytest.fixture
def ben(users: tuple[User, User]) -> User:
    return users[1]
