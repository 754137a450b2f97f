"""A search of the manual finds every message of the commands and the API."""

from __future__ import annotations

import runpy
from pathlib import Path

ROOT = Path(__file__).parents[2]
TOOL = runpy.run_path(str(ROOT / "tools" / "index-messages"))


def test_the_index_has_the_messages_of_the_code_and_no_others() -> None:
    """`tools/index-messages` writes it anew."""
    lines = (line for file in (ROOT / "docs" / "messages").glob("*.txt") for line in file.read_text().splitlines()[3:])
    assert set(lines) == set().union(*TOOL["by_topic"]().values())
