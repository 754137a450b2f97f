"""Merge the results of `--sync` into the user's directory without losing data. All functions block."""

from __future__ import annotations

import os
import stat
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from fofoca.archives import ArchiveError
from fofoca.sync_cache import SyncCache
from fofoca.sync_manifest import DIRECTORY, fingerprint, read_manifest, walk

NAMED_MAX = 3


def merge_results(staged: Mapping[str, Path], directory: Path, job_id: int, warn: Callable[[str], None]) -> list[Path]:
    """Move the extracted results of tasks into a directory, and return their paths. Raises OSError.

    `staged` has each task's files by its label, which is "" for the only task of a job. A result that would replace
    a changed local file, or that differs between tasks, is moved to fofoca-ID/LABEL instead.
    """
    versions, originals = _fingerprints(staged)
    cache = SyncCache(directory.resolve())
    aside = directory / f"fofoca-{job_id}"
    paths = []
    shared = []
    conflicts = defaultdict[str, list[str]](list)
    for name, by_task in sorted(versions.items()):
        label, value = next(iter(by_task.items()))
        if len(set(by_task.values())) > 1:
            conflicts["differ between tasks"].append(name)
        elif _move(staged[label], directory, name, replaceable=(value, originals[name])):
            if len(by_task) > 1:
                shared.append(name)
            cache.results[name] = value
            paths.append(directory / name)
            continue
        elif originals[name]:
            conflicts["would replace files that have changed here"].append(name)
        else:
            conflicts["would replace ignored or new files, which the job did not receive"].append(name)
        for label, value in by_task.items():
            target = f"{aside.name}/{label}/{name}" if label else f"{aside.name}/{name}"
            if not _move(staged[label], directory, name, replaceable=(value,), target=target):
                raise ArchiveError(f"Cannot write {directory / target} without losing data. Use another directory.")
            paths.append(directory / target)
    cache.save()
    for reason, names in conflicts.items():
        warn(f"these results are in {aside}, because they {reason}: {_abbreviate(names)}")
    if shared:
        warn(f"each task had its own copy of these equal results, and only one was kept: {_abbreviate(shared)}")
    if conflicts and not os.path.lexists(aside / ".gitignore"):
        (aside / ".gitignore").write_text("*\n")  # Later jobs do not need these files.
    return paths


def _fingerprints(staged: Mapping[str, Path]) -> tuple[dict[str, dict[str, str]], dict[str, str]]:
    """Return the fingerprints of each result by task, and the fingerprint of the file that the tasks received."""
    versions = defaultdict[str, dict[str, str]](dict)
    originals = {}
    for label, source in staged.items():
        manifest = read_manifest(source)
        for name, _ in walk(source):
            if (value := fingerprint(source / name)) != DIRECTORY:
                versions[name][label] = value
                originals[name] = manifest.get(name, "")
    return versions, originals


def _abbreviate(names: Sequence[str]) -> str:
    others = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + others


def _move(source: Path, directory: Path, name: str, replaceable: Sequence[str], target: str = "") -> bool:
    """Move a file, unless its target has a fingerprint that is not `replaceable` or is below a link or a file."""
    relative = Path(target or name)
    for parent in reversed(relative.parents[:-1]):
        if os.path.lexists(directory / parent) and not stat.S_ISDIR((directory / parent).lstat().st_mode):
            return False
        (directory / parent).mkdir(exist_ok=True)
    path = directory / relative
    existing = fingerprint(path)
    if existing == DIRECTORY or (existing and existing not in replaceable):
        return False
    if existing != replaceable[0]:
        if existing.startswith("f:") and not (source / name).is_symlink():
            executable = (source / name).stat().st_mode & 0o111
            (source / name).chmod(path.stat().st_mode & 0o666 | executable)  # A private file stays private.
        os.replace(source / name, path)
    return True
