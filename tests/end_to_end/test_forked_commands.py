"""A forked `fofoca` command behaves like one in a new interpreter."""

import os
import subprocess

import pytest

from tests.end_to_end.command_line import FOFOCA
from tests.end_to_end.forked_commands import launcher


@pytest.mark.parametrize("words", ["version", "job --help", "jbos", "nodes", "service deploy --file broken.toml"])
def test_forked_command_has_the_same_result(words, tmp_path):
    (tmp_path / "broken.toml").write_text("[café")
    command = [FOFOCA, *words.split()]
    environment = {**os.environ, "FOFOCA_API": f"unix://{tmp_path}/absent", "COLUMNS": "60"}
    options = {"env": environment, "cwd": tmp_path, "input": b"", "capture_output": True}

    forked = launcher.run(command, **options)
    ordinary = subprocess.run(command, check=False, **options)

    assert forked.args != ordinary.args
    assert (forked.returncode, forked.stdout, forked.stderr) == (ordinary.returncode, ordinary.stdout, ordinary.stderr)


def test_command_with_other_modules_gets_a_new_interpreter(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("print('customized')")

    done = launcher.run([FOFOCA, "version"], {**os.environ, "PYTHONPATH": str(tmp_path)}, capture_output=True)

    assert done.stdout.startswith(b"customized\n")
