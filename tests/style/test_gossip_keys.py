"""Gossiped state is identified only by its key, so no two components may use the same key."""

import re
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).parents[2]
NAMED = re.compile(r'^(?:(?:GOSSIP|LOAD|REPORT|DRAIN)_)?KEY = "(\w+)"', re.MULTILINE)


def test_gossip_keys_are_unique() -> None:
    sources = [path for package in ("node", "scheduler") for path in (ROOT / package).rglob("*.py")]
    texts = [path.read_text() for path in sources]
    keys = Counter(key for text in texts for key in NAMED.findall(text))
    assert {"load", "report", "objects", "past"} <= set(keys)
    assert [key for key, count in keys.items() if count > 1] == []
