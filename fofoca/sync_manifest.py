"""The manifest of `--sync`, which has the fingerprint of each file that a job starts with.

The client uploads it and declares it as an artifact. The node then adds the files that differ from it to the artifacts.
The manifest returns as their first entry, so a download on any machine can tell whether a local file has changed.
"""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

MANIFEST = ".fofoca-sync"
MANIFEST_BYTES_MAX = 64 << 20
DIRECTORY = "d"
"""The fingerprint of every directory."""
_NEVER_SYNCED = (".git", "__pycache__", ".fofoca")


def manifest_digest(uploads: Sequence[str], artifacts: Sequence[str]) -> str:
    """Return the digest of a job's manifest, which is its last upload, or "" if the job does not run in a copy."""
    return uploads[-1] if uploads and MANIFEST in artifacts else ""


def walk(
    directory: Path, is_wanted: Callable[[Path, bool], bool] = lambda _path, _is_directory: True
) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and status of each file, link and directory. Links are not followed.

    `is_wanted` receives a path and whether it is a directory. It is called for a directory before its content.
    """
    pending = [""]
    while pending:
        parent = pending.pop()
        for name in sorted(os.listdir(directory / parent)):
            path = directory / parent / name
            status = path.lstat()
            is_directory = stat.S_ISDIR(status.st_mode)
            is_special = not (is_directory or stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode))
            if is_special or name in _NEVER_SYNCED or name.startswith(".fofoca-") or not is_wanted(path, is_directory):
                continue
            yield parent + name, status
            if is_directory:
                pending.append(f"{parent}{name}/")


def fingerprint(path: Path) -> str:
    """Return a text that identifies a path's type and content, or "" if it does not exist.

    Its first letter is the type. A file's fingerprint is `f:SIZE:EXECUTABLE:HASH`.
    """
    if not os.path.lexists(path):
        return ""
    status = path.lstat()
    if stat.S_ISLNK(status.st_mode):
        return f"l:{os.readlink(path)}"
    if not stat.S_ISREG(status.st_mode):
        return DIRECTORY if stat.S_ISDIR(status.st_mode) else "special"
    import hashlib  # Every submission loads this module, and few compare files.

    with path.open("rb") as file:
        checksum = hashlib.file_digest(file, "sha256").hexdigest()[:32]
    return f"f:{status.st_size}:{int(bool(status.st_mode & stat.S_IXUSR))}:{checksum}"


def read_manifest(directory: Path) -> dict[str, str]:
    """Return the fingerprints in a directory's manifest. A task can damage it, and then there are none."""
    path = directory / MANIFEST
    status = path.lstat()
    if not stat.S_ISREG(status.st_mode) or status.st_size > MANIFEST_BYTES_MAX:
        return {}
    try:
        manifest = json.loads(path.read_bytes())
    except (ValueError, RecursionError):
        return {}
    if not isinstance(manifest, dict):
        return {}
    return {name: value for name, value in manifest.items() if isinstance(value, str)}


def changed_files(directory: Path, written: Path, bytes_max: int) -> list[str]:
    """Return the files and links in a finished task's work directory that differ from its manifest.

    `written` has at least the files that the task has written to. After `bytes_max` bytes have been compared, all
    further files of it count as changed.
    """
    if not os.path.lexists(directory / MANIFEST):  # The client recognizes the results by it.
        (directory / MANIFEST).touch(exist_ok=False)
    manifest = read_manifest(directory)
    changed = []
    for name, status in walk(directory):
        before = manifest.get(name, "")
        if stat.S_ISDIR(status.st_mode) or (before and not os.path.lexists(written / name)):
            continue
        if before.startswith(("l:", f"f:{status.st_size}:")):
            bytes_max -= status.st_size
            if bytes_max >= 0 and fingerprint(directory / name) == before:
                continue
        changed.append(name)
    return changed
