"""Choose local names for a task's files, on systems that forbid some names or treat different ones as equal."""

from __future__ import annotations

import os
import posixpath
import re
import unicodedata
import zlib
from collections import defaultdict
from pathlib import Path

from fofoca import local_system

_FORBIDDEN_ON_WINDOWS = re.compile(
    r'[<>:"|?*\\\0-\x1f\ud800-\udfff]|[. ]\Z|\A(?=(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\.|\Z))', re.I
)
_FORBIDDEN_ON_MACOS = re.compile(r"[\ud800-\udfff]")
"""Matches the bytes of a name that are not valid UTF-8."""
NAMED_MAX = 8


class ResultNames:
    """Maps the relative paths of one download to paths in a directory. No two of them refer to the same file.

    A path stays unchanged if possible. Otherwise its name gets a hash, so that every download chooses the same one.
    """

    def __init__(self, directory: str | os.PathLike[str], chosen: str = "") -> None:
        """`chosen` is a name in `directory` that the user has chosen, and that therefore stays unchanged."""
        self._directory = Path(directory)
        self._local = {"": "", chosen: chosen}
        self._taken: set[str] = set()
        self._spellings: dict[str, defaultdict[str, set[str]]] = {}
        """The existing and the chosen names in each directory, by their form without case."""
        self.renamed: dict[str, str] = {}
        """The local path of each file and directory whose own name has changed."""

    def local(self, name: str, *, is_link: bool = False) -> str:
        """Return the local path. On Windows, a link gets another name, because it becomes a file with its target."""
        path = ""
        parts = [part for part in name.split("/") if part not in ("", ".")]
        for depth, part in enumerate(parts, 1):
            parent = self._local[path]
            path = posixpath.join(path, part)
            if path not in self._local:
                becomes_file = is_link and local_system.IS_WINDOWS and depth == len(parts)
                chosen = part if part == ".." else self._choose(parent, f"{part}.link" if becomes_file else part)
                self._local[path] = posixpath.join(parent, chosen)
                if chosen != part:
                    self.renamed[path] = self._local[path]
        return self._local[path]

    def warnings(self) -> list[str]:
        changes = [f"{name!r} as {local}" for name, local in self.renamed.items()]
        others = f" and {len(changes) - NAMED_MAX:,} more" if len(changes) > NAMED_MAX else ""
        text = "this system cannot store these paths as they are. It has them, and sends them to later jobs, as follows"
        return [f"{text}: {', '.join(changes[:NAMED_MAX])}{others}"] if changes else []

    def _choose(self, parent: str, name: str) -> str:
        forbidden = _FORBIDDEN_ON_WINDOWS if local_system.IS_WINDOWS else _FORBIDDEN_ON_MACOS
        while (not local_system.IS_LINUX and forbidden.search(name)) or self._collides(parent, name):
            stem, suffix = posixpath.splitext(forbidden.sub("_", name))
            digest = zlib.crc32(name.encode("utf-8", "surrogatepass"))
            name = f"{stem[:50]}~{digest:08x}{suffix[:10]}"
        self._taken.add(posixpath.join(parent, name))
        self._spellings[parent][_folded(name)].add(name)
        return name

    def _collides(self, parent: str, name: str) -> bool:
        if parent not in self._spellings:
            self._spellings[parent] = defaultdict(set)
            directory = self._directory / parent
            for existing in os.listdir(directory) if directory.is_dir() and os.access(directory, os.R_OK) else ():
                self._spellings[parent][_folded(existing)].add(existing)
        similar = self._spellings[parent][_folded(name)]
        if name in similar:
            return posixpath.join(parent, name) in self._taken
        is_short_name = local_system.IS_WINDOWS and "~" in name and os.path.lexists(self._directory / parent / name)
        return is_short_name or any(self._are_equal(parent, name, other) for other in similar)

    def _are_equal(self, parent: str, first: str, second: str) -> bool:
        """Test the file system, because Linux can mount one that ignores case, and macOS one that does not."""
        import tempfile

        path = self._directory / parent
        nearest = next(directory for directory in (path, *path.parents) if directory.is_dir())
        with tempfile.TemporaryDirectory(prefix=".fofoca-", dir=nearest) as trial:
            Path(trial, first).touch()
            return Path(trial, second).exists()


def _folded(name: str) -> str:
    return unicodedata.normalize("NFD", name.upper().casefold())
