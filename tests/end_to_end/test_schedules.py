"""The manual's example of a schedule works in a lab."""

import subprocess
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import DEFAULT_LAB, FOFOCA, TIMEOUT_FACTOR, CommandLine, eventually
from tests.end_to_end.transcript import commands_of

pytestmark = [pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())), pytest.mark.slow]


def test_manuals_schedule_example_works(fofoca: CommandLine, tmp_path: Path) -> None:
    own_lab = CommandLine(f"{fofoca.lab}t")
    environment = own_lab.full_environment() | DEFAULT_LAB
    environment["PATH"] = f"{Path(FOFOCA).parent}:{environment['PATH']}"
    outputs = {}
    try:
        for command in commands_of("docs/guides/cron-jobs.md", "Create a schedule"):
            if command.startswith(("fofoca", "sleep")):
                ran = subprocess.run(
                    ["bash", "-c", command], env=environment, cwd=tmp_path, capture_output=True, text=True, check=False,
                    timeout=120 * TIMEOUT_FACTOR,
                )  # fmt: skip
                assert ran.returncode == 0, (command, ran.stderr)
                outputs[command] = ran.stdout
            if command.startswith("sleep"):  # A busy machine can need longer than the page waits.
                eventually("a run has succeeded", lambda: "succeeded" in own_lab.ok("schedule", "show", "tick").out)
    finally:
        subprocess.run([FOFOCA, "lab", "down"], env=environment, capture_output=True, check=False)
    assert "succeeded" in outputs["fofoca schedule show tick"]
