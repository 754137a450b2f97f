"""What the manual tells the users of a cluster to type works, and prints what it says."""

from __future__ import annotations

from tests.end_to_end.slurm.accounts import User
from tests.end_to_end.transcript import follow


def test_a_user_types_what_the_page_says(ana: User) -> None:
    def run(line: str) -> str:
        ran = ana.shell(line)
        assert ran.code == 0, (line, ran.err)
        return ran.out

    assert follow("docs/using.md", run, ana.write) == 21
