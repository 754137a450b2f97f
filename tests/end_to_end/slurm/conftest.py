"""One lab and two local accounts, shared by all tests of host users and removed afterwards."""

from __future__ import annotations

import os
import pwd
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandLine, eventually
from tests.end_to_end.slurm.accounts import User


@pytest.fixture(scope="package")
def users(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[User, User]]:
    names = [f"fofoca-{letter}{os.getpid() % 10_000}" for letter in "ab"]
    fofoca = CommandLine(f"ts{os.getpid() % 100_000}")
    commands = Path(f"/tmp/{fofoca.lab}-slurm")
    try:
        for name in names:
            # Tests replace the uid in a command's output, so it must differ from job IDs and amounts such as 1000.
            subprocess.run(["useradd", "--key=UID_MIN=4100", "--create-home", "--shell=/bin/sh", name], check=True)
            Path(pwd.getpwnam(name).pw_dir).chmod(0o700)
        fofoca.ok("lab", "up", "--nodes", 3)
        fofoca.ok("slurm", "install", commands)
        for node in ("n1", "n2", "n3"):
            srun = Path(f"/run/fofoca-lab-{fofoca.lab}.users/{node}/bin/srun")
            eventually("users have programs", srun.exists)
        yield User(names[0], fofoca, str(commands)), User(names[1], fofoca, str(commands))
    finally:
        fofoca("lab", "down")
        subprocess.run(["rm", "-rf", commands], check=False)
        for name in names:
            find_owned = ["find", "/tmp", "-mindepth", "1", "-maxdepth", "1", "-user", name]
            subprocess.run([*find_owned, "-exec", "rm", "-rf", "{}", "+"], capture_output=True, check=False)
            subprocess.run(["userdel", "--remove", name], capture_output=True, check=False)


@pytest.fixture
def ana(users: tuple[User, User]) -> User:
    return users[0]


@pytest.fixture
def ben(users: tuple[User, User]) -> User:
    return users[1]
