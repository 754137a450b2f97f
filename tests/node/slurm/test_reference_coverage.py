"""What a client that is not installed asked of the real Slurm, every lab is asked as well."""

from __future__ import annotations

import re

from tests.node.slurm.conformance import OF_CLIENTS, read_questions
from tests.references import kept

LISTINGS = ("squeue", "sinfo", "sacct", "scontrol show")


def words(line: str) -> set[str]:
    """Return commands, options and columns, however a shell has them quoted."""
    return set(re.findall(r"[A-Za-z][\w-]*", re.sub(r"\\03\d", " ", line))) - {"ID", "ana"}


def test_the_questions_have_all_that_open_ondemand_asks() -> None:
    asked = [line.removeprefix("asked: ") for line in kept(OF_CLIENTS)["Open OnDemand"] if line.startswith("asked: ")]
    listings = [line for line in asked if line.startswith(LISTINGS)]
    questions = [words(question) for question in read_questions()]
    assert len(listings) > 5
    assert [line for line in listings if not any(words(line) <= question for question in questions)] == []
