"""Fofoca runs a job outside the checkout after pip installs it from the repository, as pipx and uv do."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from node.base.version import version
from node.containers.runtime.factory import lxc_problems

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="not a git repository")
def test_job_runs_outside_checkout(tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "--python", tmp_path / "venv"]
    subprocess.run([*pip, "install", "--no-compile", f"git+file://{ROOT}"], check=True)
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("FOFOCA", "PYTHON"))}

    def fofoca(*words):
        command = [tmp_path / "venv/bin/fofoca", *words]
        done = subprocess.run(
            command, cwd=tmp_path, env={**clean, "FOFOCA_LAB": "elsewhere"}, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    assert fofoca("version") == f"fofoca {version()}\n"
    try:
        fofoca("lab", "up", "--nodes", "1")
        image = [] if lxc_problems() else ["--image", "busybox"]
        assert fofoca("run", *image, "--", "echo", "hello") == "hello\n"
    finally:
        fofoca("lab", "down")
