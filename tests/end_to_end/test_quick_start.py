"""The quick start, its example and the first guide work as documented, with and without containers."""

import subprocess
from pathlib import Path

import pytest

from tests.end_to_end.command_line import COMMAND_TIMEOUT_S, DEFAULT_LAB, FOFOCA, TIMEOUT_FACTOR, CommandLine
from tests.end_to_end.transcript import copy_sweep_example, run_transcript

pytestmark = pytest.mark.slow
RUNTIMES = pytest.mark.parametrize(
    "runtime", ["process", pytest.param("lxc", marks=[pytest.mark.root, pytest.mark.lxc])]
)


def output_of(line: str, directory: Path, environment: dict[str, str]) -> str:
    result = subprocess.run(
        ["bash", "-c", f"PATH={Path(FOFOCA).parent}:$PATH; {line}"], cwd=directory, env=environment,
        stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False,
        timeout=COMMAND_TIMEOUT_S * TIMEOUT_FACTOR,
    )  # fmt: skip
    assert result.returncode == 0, (line, result.stderr)
    return result.stdout


@RUNTIMES
def test_quick_start_works_as_documented(fofoca: CommandLine, tmp_path: Path, runtime: str) -> None:
    directory = copy_sweep_example(tmp_path)

    def run(line: str) -> str:
        if line.startswith("cd "):
            return ""
        if line == "fofoca lab up":
            line += f" --runtime {runtime}"
        if line.startswith("fofoca lab kill"):
            assert run_transcript("examples/parameter-sweep/README.md", run, lambda name, text: None) == 2
        return output_of(line, directory, fofoca.full_environment() | DEFAULT_LAB)

    try:
        assert run_transcript("docs/quickstart.md", run, lambda name, text: None) == 13
    finally:
        fofoca("lab", "down")


@RUNTIMES
def test_batch_job_guide_works_in_the_quick_starts_lab(fofoca: CommandLine, tmp_path: Path, runtime: str) -> None:
    directory = copy_sweep_example(tmp_path / "example")
    exports: list[str] = []

    def run(line: str) -> str:
        line = line.replace("~/", f"{tmp_path}/")
        if runtime == "process":
            line = line.replace("--image busybox ", "")
        if line.startswith("export "):
            exports.append(line)
            return ""
        return output_of("; ".join([*exports, line]), directory, fofoca.full_environment() | DEFAULT_LAB)

    try:
        run(f"fofoca lab up --runtime {runtime}")
        count = run_transcript("docs/guides/batch-jobs.md", run, lambda name, text: (directory / name).write_text(text))
        assert count == 28
    finally:
        fofoca("lab", "down")
