"""The record of earlier transfers of `--sync`, one file for each directory."""

from __future__ import annotations

import hashlib
import json
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class SentArchive(NamedTuple):
    """An uploaded archive, with the fingerprints of its files."""

    digest: str
    size_bytes: int
    files: dict[str, str]


class SyncCache:
    """The archives that were sent from a directory, and the fingerprints of the results that arrived in it."""

    def __init__(self, directory: Path) -> None:
        root = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
        self._path = Path(root, "fofoca", "sync", hashlib.sha256(os.fsencode(directory)).hexdigest()[:32])
        try:
            stored = json.loads(self._path.read_bytes())
            self.archives = [SentArchive(*archive) for archive in stored["archives"]]
            self.results: dict[str, str] = dict(stored["results"])
        except (OSError, ValueError, TypeError, KeyError):
            self.archives = []
            self.results = {}

    def save(self) -> None:
        with suppress(OSError):  # The cache is only an optimization.
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile("w", dir=self._path.parent, delete=False) as file:
                json.dump({"archives": self.archives, "results": self.results}, file)
            os.replace(file.name, self._path)
