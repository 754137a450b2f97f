"""Check the manual's wording rules that a program can verify. Fix a generated page in its help texts."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").rglob("*.md")]
NO_PROSE = re.compile(r"^```.*?^```|^    [^\n]*", re.MULTILINE | re.DOTALL)
"""Matches fenced and indented code blocks."""
QUOTED = re.compile(r"`[^`]*`|'\w+;[\w;]+'")
END = re.compile(r"(?<=[.?!])[*)]*\s|\||\n\n|\n\s*(?:-|\d+\.) ")
NAMELESS = re.compile(r"(?<![\w-])(?:whoever|somebody|(?:for|to|of|meanwhile) who|he|him|his)(?![\w-])", re.IGNORECASE)


def sentences() -> Iterator[tuple[str, str]]:
    """Yield every sentence with its page's name. The end of a table cell also ends a sentence."""
    for page in PAGES:
        for sentence in END.split(QUOTED.sub("CODE", NO_PROSE.sub("", page.read_text()))):
            yield page.name, " ".join(sentence.split())


def test_no_sentence_has_more_than_one_semicolon() -> None:
    assert not [sentence for sentence in sentences() if sentence[1].count(";") > 1]


def test_prose_uses_nouns_instead_of_vague_pronouns() -> None:
    """A user, a task or a node must not be called `whoever`, `somebody` or `he`."""
    assert not [sentence for sentence in sentences() if NAMELESS.search(sentence[1])]


def test_no_table_column_is_headed_what_or_who() -> None:
    heads = ((page.name, head) for page in PAGES for head in re.findall(r"(?m)^(\|.*)\n\|---", page.read_text()))
    assert not [head for head in heads if re.search(r"(?i)\| (?:what|who)\b", head[1])]
