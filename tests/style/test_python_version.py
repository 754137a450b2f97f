"""The few files that meet an older Python handle it."""

import ast
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RUN_BY_IMAGES = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["per-file-target-version"]


@pytest.mark.parametrize("name", RUN_BY_IMAGES)
def test_file_that_an_images_python_runs_has_old_syntax(name: str) -> None:
    ast.parse((ROOT / name).read_text(), feature_version=(3, 9))


@pytest.mark.parametrize("target", ["demo", "test"])
def test_make_prints_one_line_and_installs_nothing_without_a_recent_python(tmp_path: Path, target: str) -> None:
    for name in ("Makefile", "pyproject.toml", "requirements", "tools"):
        (ROOT / name).copy_into(tmp_path, preserve_metadata=True)
    (tmp_path / "tools/prepare-host").unlink()
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "find").symlink_to(shutil.which("true"))
    (programs / "python3").symlink_to(shutil.which("false"))  # An old Python fails the check of its version.
    variables = {"PATH": str(programs), "HOME": str(tmp_path)}
    done = subprocess.run([shutil.which("make"), target], cwd=tmp_path, env=variables, capture_output=True, text=True)
    (line,) = (done.stdout + done.stderr).splitlines()
    assert done.returncode != 0
    assert "uv python install 3.15" in line
