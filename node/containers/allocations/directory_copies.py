"""A node's part of `--sync`: add the results of other jobs to a task's copy, and find the task's own results.

All functions block. None of them follows a link, because the agent has more rights than the task.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections import Counter
from pathlib import Path

from fofoca.sync_manifest import (
    CONTESTED,
    DELETED,
    DIRECTORY,
    HARD_LINKED,
    MANIFEST,
    NEVER_RETURNED,
    OMITTED,
    REPORT,
    content_of,
    encode_report,
    fingerprint,
    link_target,
    parents_of,
    read_manifest,
    read_report,
    stamp,
    walk,
)


def changed_files(directory: Path, written: Path, seen_as: str, bytes_max: int) -> tuple[list[str], bytes]:
    """Return the paths in a finished task's directory that differ from its manifest, and the report, if it needs one.

    `written` has at least the files that the task has written to. After `bytes_max` bytes have been compared, all
    further files of it count as changed.
    """
    if not os.path.lexists(directory / MANIFEST):  # The client recognizes the results by it.
        (directory / MANIFEST).touch(exist_ok=False)
    manifest = read_manifest(directory)
    is_exact = REPORT in manifest
    statuses = dict(walk(directory))
    changed = []
    for name, status in statuses.items():
        before = manifest.get(name, "")
        if stat.S_ISDIR(status.st_mode):
            is_same = not is_exact or before in (DIRECTORY, DIRECTORY + stamp(status))
        elif before and not os.path.lexists(written / name):
            is_same = True
        elif stat.S_ISLNK(status.st_mode):
            is_same = before == f"l:{link_target(directory / name, name, seen_as if is_exact else '')}"
        else:
            is_same = before.startswith(f"f:{status.st_size}:") and (not is_exact or before.endswith(stamp(status)))
            bytes_max -= status.st_size * is_same
            is_same = is_same and bytes_max >= 0 and content_of(fingerprint(directory / name)) == content_of(before)
        if not is_same:
            changed.append(name)
    if not is_exact:
        return changed, b""
    report = read_report(directory)
    received = (name for name, value in manifest.items() if not value.startswith(OMITTED))
    missing = (name for name in received if name not in statuses and name not in (MANIFEST, REPORT))
    report.setdefault(DELETED, []).extend(name for name in missing if set(name.split("/")).isdisjoint(NEVER_RETURNED))
    files = {name: status.st_ino for name, status in statuses.items() if status.st_nlink > 1}
    counts = Counter(files.values())
    report[HARD_LINKED] = [name for name, inode in files.items() if counts[inode] > 1]
    parents = {parent for name in changed for parent in parents_of(name)}
    return sorted({*changed, *parents}), encode_report(report)


def inherit(staged: Path, directory: Path, manifest: dict[str, str]) -> bool:
    """Move the extracted results of another job into a copy, if it is one of the same directory. Return whether it is.

    A file that the user has edited between the two submissions stays as it is.
    """
    base = read_manifest(staged)
    if REPORT not in manifest or _origin(base) != _origin(manifest):
        return False
    report = read_report(directory)
    earlier = read_report(staged)
    for note in (DELETED, CONTESTED):
        report.setdefault(note, []).extend(earlier.get(note, ()))
    directories: dict[str, os.stat_result] = {}
    for name, status in list(walk(staged)):
        parent = name.rpartition("/")[0]
        value = content_of(fingerprint(staged / name))
        own = _received(manifest, name)
        ancestors = earlier.get(name, [])
        versions = report.get(name, [])
        is_edited = own != _received(base, name) and own not in ancestors and not own == value == DIRECTORY
        if (parent and parent not in directories) or is_edited or value in versions[:-1]:
            continue
        if versions and versions[-1] not in (*ancestors, value):
            report[CONTESTED].append(name)
        _replace(staged / name, directory / name, status)
        if value == DIRECTORY:
            directories[name] = status
        else:
            report[name] = [*(version for version in (*versions, *ancestors) if version != value), value]
    for name, status in directories.items():
        os.utime(directory / name, ns=(status.st_mtime_ns, status.st_mtime_ns))
    (directory / REPORT).unlink(missing_ok=True)
    (directory / REPORT).write_bytes(encode_report(report))
    return True


def _origin(manifest: dict[str, str]) -> str:
    """Return the start of a copy's description, which is a JSON list that begins with its local directory."""
    return manifest.get(MANIFEST, "").partition('", [')[0]


def _received(manifest: dict[str, str], name: str) -> str:
    value = manifest.get(name, "")
    return "" if value.startswith(OMITTED) else content_of(value)


def _replace(source: Path, target: Path, status: os.stat_result) -> None:
    """Replace `target` with a file or a link, or make it a directory with the owner and mode of `source`."""
    has_directory = not target.is_symlink() and target.is_dir()
    if not stat.S_ISDIR(status.st_mode):
        if has_directory:
            shutil.rmtree(target)
        source.replace(target)
        return
    if not has_directory:
        target.unlink(missing_ok=True)
        target.mkdir()
    os.chown(target, status.st_uid, status.st_gid)
    target.chmod(stat.S_IMODE(status.st_mode))
