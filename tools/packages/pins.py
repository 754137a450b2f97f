"""The file that pins every input from conda-forge and Debian. requirements/run.txt pins the Python libraries."""

import json
from dataclasses import asdict, dataclass

from tools.packages.common import PACKAGING

FILE = PACKAGING / "pins.json"


@dataclass(frozen=True)
class Pin:
    """One file of a package. Its path is relative to the channel or mirror that the build host uses."""

    name: str
    version: str
    path: str
    sha256: str


def load(group: str, name: str | None = None) -> list[Pin]:
    """Return the pins of a group, or of one package in it."""
    entries = json.loads(FILE.read_text())[group]
    return [Pin(**entry) for entry in entries if name in (None, entry["name"])]


def save(groups: dict[str, list[Pin]]) -> None:
    FILE.write_text(json.dumps(groups, indent=1, default=asdict) + "\n")
