"""Tests for a name or an image as the first argument, and for the command's start in a user's project."""

import subprocess
import sys
from pathlib import Path

import click
import pytest

from fofoca_cli.commands.run import run
from fofoca_cli.commands.schedule_creation import create

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("line", "image", "command"),
    [
        ("ubuntu:24.04 bash -l", "ubuntu:24.04", "bash -l"),
        ("-it ubuntu:24.04 -- bash", "ubuntu:24.04", "bash"),
        ("registry.example:5000/app:1@sha256:ab", "registry.example:5000/app:1@sha256:ab", ""),
        ("-- db:migrate", None, "db:migrate"),
        ("--image app db:migrate", "app", "db:migrate"),
        ("echo a:b", None, "echo a:b"),
        ("at-12:00.sh", None, "at-12:00.sh"),
    ],
)
def test_first_argument_is_an_image_only_if_it_has_a_tag(line, image, command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("at-12:00.sh").touch()
    given = run.make_context("run", line.split()).params
    assert (given["image"], " ".join(given["command"])) == (image, command)


@pytest.mark.parametrize("line", ["nightly --every 1h -- date", "--name nightly --every 1h date"])
def test_schedule_takes_its_name_first_or_as_an_option(line):
    given = create.make_context("create", line.split()).params
    assert (given["name"], given["every"], given["command"]) == ("nightly", "1h", ("date",))


def test_schedule_with_two_names_is_refused():
    with pytest.raises(click.UsageError, match="two names, nightly and daily"):
        create.make_context("create", ["nightly", "--name", "daily"])


@pytest.mark.slow
@pytest.mark.parametrize("python_path", [".", ":", "{project}/"])
def test_users_modules_do_not_shadow_those_of_the_command(python_path, tmp_path):
    for name in ("node", "fofoca_cli", "scheduler", "cluster", "sim", "fofoca", "click", "json"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('the wrong module')\n")
    command = [sys.executable, ROOT / "_fofoca_main.py", "fofoca_cli", "run", "--help"]
    environment = {"PYTHONPATH": python_path.format(project=tmp_path)}
    assert b"Run a job" in subprocess.check_output(command, cwd=tmp_path, env=environment)
