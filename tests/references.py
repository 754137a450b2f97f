"""What tests share that compare this project's answers with a real program's, which are kept in files."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

Answers = dict[str, Any]


def read_parts(file: Path) -> dict[str, tuple[str, str]]:
    """Return each part of a file of questions by its title: what stands behind the bar, and the lines below."""
    parts = {}
    for part in re.split(r"(?m)^=== ", file.read_text())[1:]:
        head, _, text = part.partition("\n")
        title, _, rest = head.partition(" |")
        parts[title] = (rest.strip(), text)
    return parts


def normalize(text: str, replacements: Iterable[tuple[str, str]]) -> str:
    """Return a text without what is another one each time."""
    for pattern, new in replacements:
        text = re.sub(pattern, new, text)
    return text.strip()


def write_reference(file: Path, version: str, answers: Answers) -> None:
    """Write the answers down, each in a line of its own."""
    head, *lines = (f"{json.dumps(key)}: {json.dumps(each, ensure_ascii=False)}" for key, each in answers.items())
    listed = "".join(f",\n  {line}" for line in lines)
    file.write_text(f'{{\n "version": {json.dumps(version)},\n "answers": {{\n  {head}{listed}\n }}\n}}\n')


def read_reference(file: Path) -> Answers:
    answers: Answers = json.loads(file.read_text())["answers"]
    return answers


def rows_of(page: Path) -> set[str]:
    """Return the first cells of a page's tables."""
    return {line.split("|")[1].strip() for line in page.read_text().splitlines() if line.startswith("| ")}
