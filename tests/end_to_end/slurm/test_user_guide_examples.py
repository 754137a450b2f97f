"""The commands in the user guide work and print the documented output."""

from __future__ import annotations

from tests.end_to_end.slurm.accounts import User
from tests.end_to_end.transcript import run_transcript


def test_user_guide_commands_print_documented_output(ana: User) -> None:
    def run(line: str) -> str:
        ran = ana.shell(line)
        assert ran.code == 0, (line, ran.err)
        return ran.out

    assert run_transcript("docs/guides/batch-jobs.md", run, ana.write) == 21
