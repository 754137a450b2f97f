"""The guide to a training project works as documented."""

import re
import shutil
from pathlib import Path

import pytest

from tests.end_to_end.command_line import DEFAULT_LAB, CommandLine, eventually
from tests.end_to_end.test_quick_start import output_of
from tests.end_to_end.transcript import ROOT, run_transcript

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]


def test_sweep_is_corrected_resumed_and_ranked(fofoca: CommandLine, tmp_path: Path) -> None:
    shutil.copytree(ROOT / "examples/training", tmp_path, dirs_exist_ok=True)
    outputs: list[str] = []

    def corrected_task() -> dict:
        return fofoca.ok("job", "show", "fit", "--json").json["tasks"][-1]

    def run(line: str) -> str:
        if line.startswith("fofoca lab kill"):
            eventually("a checkpoint is stored", lambda: corrected_task().get("checkpoint"))
            line = line.replace("n2", corrected_task()["node"])
        outputs.append(output_of(line, tmp_path, fofoca.full_environment() | DEFAULT_LAB))
        return outputs[-1]

    try:
        run("fofoca lab up --nodes 3 --ha")
        assert run_transcript("docs/guides/training.md", run, lambda name, text: None) == 9
        assert re.search(r"starting at epoch [1-9]", outputs[-2])
        assert [line.split()[-1] for line in outputs[-1].splitlines()] == ["loss", "0.133", "1.1566", "6.0207"]
        run("fofoca job download fit")
        assert '"epoch": 20' in (tmp_path / "4/model.json").read_text()
    finally:
        fofoca("lab", "down")
