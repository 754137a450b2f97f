"""Choose local names for a task's files, on systems that forbid some names or treat different ones as equal."""

import os
import posixpath
import re
import unicodedata
import zlib
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple
lazy import tempfile

from fofoca import local_system
from fofoca.sync_manifest import abbreviate, new_parents, parents_of

_FORBIDDEN_ON_WINDOWS = re.compile(
    r'[<>:"|?*\\\0-\x1f\ud800-\udfff]|[. ]\Z|\A(?=(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\.|\Z))', re.I
)
_FORBIDDEN_ON_MACOS = re.compile(r"[\ud800-\udfff]")
"""Matches the bytes of a name that are not valid UTF-8."""
LINK = "l"
EXECUTABLE = "x"


class Original(NamedTuple):
    """The properties that a result had in its task, and that the local system cannot store."""

    path: str
    kind: str = ""
    """LINK, EXECUTABLE or ""."""


def translate(path: str, replacements: Mapping[str, str]) -> str:
    """Return a path with a replacement for itself or its nearest parent, if there is one."""
    for prefix in (path, *parents_of(path)) if replacements else ():
        if prefix in replacements:
            return replacements[prefix] + path.removeprefix(prefix)
    return path


class ResultNames:
    """Maps the relative paths of one download to paths in a directory. No two of them refer to the same file.

    A path stays unchanged if possible. Otherwise its name gets a hash, so that every download chooses the same one.
    """

    def __init__(self, directory: str | os.PathLike[str], chosen: str = "") -> None:
        """`chosen` is a name in `directory` that the user has chosen, and that therefore stays unchanged."""
        self._directory = Path(directory)
        self._local = {"": "", chosen: chosen}
        self._previous = ""
        self._taken: set[str] = set()
        self._spellings: dict[str, defaultdict[str, set[str]]] = {}
        """The existing and the chosen names in each directory, by their form without case."""
        self._renamed: dict[str, str] = {}
        """The paths whose own names have changed for the first time."""
        self.originals: dict[str, Original] = {}
        """The results that differ from those in the task, by their local paths."""

    def remember(self, originals: Mapping[str, Original]) -> None:
        """Keep the local paths of earlier results, even if the name that they collided with is gone."""
        for local, original in originals.items():
            self.originals.setdefault(local, original)
            if original.kind != LINK and local not in self._taken and original.path not in self._local:
                self._local[original.path] = local
                self._taken.add(local)

    def local(self, name: str, *, is_link: bool = False, is_executable: bool = False) -> str:
        """Return the local path. On Windows, a link gets another name, because it becomes a file with its target."""
        kind = ""
        if local_system.IS_WINDOWS and (is_link or is_executable):
            kind = LINK if is_link else EXECUTABLE
        path = "/".join([part for part in name.split("/") if part not in ("", ".")])
        for prefix in (*new_parents(path, self._previous), path):
            if prefix not in self._local:
                above, _, part = prefix.rpartition("/")
                parent = self._local[above]
                becomes_file = kind == LINK and prefix == path
                chosen = part if part == ".." else self._choose(parent, f"{part}.link" if becomes_file else part)
                self._local[prefix] = posixpath.join(parent, chosen)
                if chosen != part:
                    self._renamed[prefix] = self._local[prefix]
                    self.originals[self._local[prefix]] = Original(prefix)
        self._previous = path
        local = self._local[path]
        if local != path or kind:
            self.originals[local] = Original(path, kind)
        else:
            self.originals.pop(local, None)
        return local

    def warnings(self) -> list[str]:
        changes = [f"{name!r} is {local}" for name, local in self._renamed.items()]
        text = "this system cannot store these paths as they are, so they have other names here"
        return [f"{text}: {abbreviate(changes)}"] if changes else []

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
        is_taken = posixpath.join(parent, name) in self._taken
        if is_taken or name in similar:
            return is_taken
        is_short_name = local_system.IS_WINDOWS and "~" in name and os.path.lexists(self._directory / parent / name)
        return is_short_name or any(self._are_equal(parent, name, other) for other in similar)

    def _are_equal(self, parent: str, first: str, second: str) -> bool:
        """Test the file system, because Linux can mount one that ignores case, and macOS one that does not."""
        path = self._directory / parent
        nearest = next(directory for directory in (path, *path.parents) if directory.is_dir())
        with tempfile.TemporaryDirectory(prefix=".fofoca-", dir=nearest) as trial:
            Path(trial, first).touch()
            return Path(trial, second).exists()


def _folded(name: str) -> str:
    return unicodedata.normalize("NFD", name.upper().casefold())
