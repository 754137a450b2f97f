"""The reference cases include every query that an optional client sent to the real Slurm, so every lab is tested with
them.
"""

import re

from tests.fofoca_cli.slurm.conformance import CLIENT_RESULTS, read_questions
from tests.references import read_reference

LISTINGS = ("squeue", "sinfo", "sacct", "scontrol show")


def words(line: str) -> set[str]:
    """Return the commands, options and columns in a line, regardless of shell quoting."""
    return set(re.findall(r"[A-Za-z][\w-]*", re.sub(r"\\03\d", " ", line))) - {"ID", "ana"}


def test_slurm_reference_covers_all_open_ondemand_queries() -> None:
    commands = [
        line.removeprefix("asked: ")
        for line in read_reference(CLIENT_RESULTS)["Open OnDemand"]
        if line.startswith("asked: ")
    ]
    listings = [line for line in commands if line.startswith(LISTINGS)]
    questions = [words(question) for question in read_questions()]
    assert len(listings) > 5
    assert [line for line in listings if not any(words(line) <= question for question in questions)] == []
