"""A line of a container's configuration."""

from pathlib import Path
from typing import NamedTuple


class Line(NamedTuple):
    """One line of a configuration. `key` has no `lxc.` prefix, and is empty if the line is malformed."""

    path: Path
    number: int
    text: str
    key: str = ""
    value: str = ""

    def __str__(self) -> str:
        return f"{self.path}:{self.number}: {self.text[:200]}"
