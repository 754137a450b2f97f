"""The quick start and its example work as documented, with and without containers."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.end_to_end.command_line import COMMAND_TIMEOUT_S, FOFOCA, TIMEOUT_FACTOR, CommandLine
from tests.end_to_end.transcript import copy_sweep_example, run_transcript

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("runtime", ["process", pytest.param("lxc", marks=[pytest.mark.root, pytest.mark.lxc])])
def test_quick_start_works_as_documented(fofoca: CommandLine, tmp_path: Path, runtime: str) -> None:
    environment = fofoca.full_environment()
    environment["PATH"] = f"{Path(FOFOCA).parent}:{environment['PATH']}"
    directory = copy_sweep_example(tmp_path)

    def run(line: str) -> str:
        if line.startswith("cd "):
            return ""
        if line == "fofoca lab up --shared-files":
            line += f" --runtime {runtime}"
        if line.startswith("fofoca lab kill"):
            assert run_transcript("examples/parameter-sweep/README.md", run, lambda name, text: None) == 2
        result = subprocess.run(
            ["bash", "-c", line], cwd=directory, env=environment, stdin=subprocess.DEVNULL, capture_output=True,
            text=True, check=False, timeout=COMMAND_TIMEOUT_S * TIMEOUT_FACTOR,
        )  # fmt: skip
        assert result.returncode == 0, (line, result.stderr)
        return result.stdout

    try:
        assert run_transcript("docs/quickstart.md", run, lambda name, text: None) == 13
    finally:
        fofoca("lab", "down")
