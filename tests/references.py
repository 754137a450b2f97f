"""Helpers for tests that compare Fofoca's output with the recorded output of a real program."""

import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

Answers = dict[str, Any]


def read_parts(file: Path) -> dict[str, tuple[str, str]]:
    """Return each section of a case file by title, as the text after the bar in its heading and the lines below."""
    parts = {}
    for part in re.split(r"(?m)^=== ", file.read_text())[1:]:
        head, _, text = part.partition("\n")
        title, _, rest = head.partition(" |")
        parts[title] = (rest.strip(), text)
    return parts


def normalize(text: str, replacements: Iterable[tuple[str, str]]) -> str:
    """Apply (pattern, replacement) pairs to remove the parts of a text that differ between runs."""
    for pattern, new in replacements:
        text = re.sub(pattern, new, text)
    return text.strip()


def write_reference(file: Path, version: str, answers: Answers) -> None:
    """Write the reference results as JSON, one per line."""
    head, *lines = (f"{json.dumps(key)}: {json.dumps(answer, ensure_ascii=False)}" for key, answer in answers.items())
    listed = "".join(f",\n  {line}" for line in lines)
    file.write_text(f'{{\n "version": {json.dumps(version)},\n "answers": {{\n  {head}{listed}\n }}\n}}\n')


def read_reference(file: Path) -> Answers:
    answers: Answers = json.loads(file.read_text())["answers"]
    return answers


def rows_of(page: Path) -> set[str]:
    """Return the first cell of each table row in a page."""
    return {line.split("|")[1].strip() for line in page.read_text().splitlines() if line.startswith("| ")}
