"""A node's part of `--sync`: add the results of other jobs to a task's copy, and find the task's own results.

All functions block. None of them follows a link, because the agent has more rights than the task.
"""

import os
import shutil
import stat
from collections import Counter
from collections.abc import Sequence
from functools import partial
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
    REPOSITORIES,
    WRITER,
    all_parents,
    content_in,
    content_of,
    encode_report,
    fingerprint,
    history,
    link_target,
    new_parents,
    read_manifest,
    read_report,
    stamp,
    walk,
)
from node.containers.allocations.live_artifacts import declared_paths

Report = dict[str, list[str]]
RECEIVED = "/received"
"""The note with the mode, time and path of each input that a step need not return. It stays on the node."""


def changed_files(directory: Path, written: Path, seen_as: str, bytes_max: int) -> tuple[list[str], bytes]:
    """Return the paths in a finished task's directory that differ from its manifest, and the report, if it needs one.

    `written` has at least the files that the task has written to. After `bytes_max` bytes have been compared, all
    further files of it count as changed. So do the results of other jobs, unless `note_received` has listed them.
    """
    if not os.path.lexists(directory / MANIFEST):  # The client recognizes the results by it.
        (directory / MANIFEST).touch(exist_ok=False)
    manifest = read_manifest(directory)
    is_exact = REPORT in manifest
    report = read_report(directory)
    inputs = set(report.pop(RECEIVED, ()))
    statuses = dict(walk(directory, report))
    changed = []
    for name, status in statuses.items():
        before = manifest.get(name, "")
        is_input = f"{stamp(status)}/{name}" in inputs
        if is_input and stat.S_ISDIR(status.st_mode):
            is_same = True
        elif is_input and name in report:  # A task can restore a file's time after it has changed the content.
            bytes_max -= status.st_size
            is_same = bytes_max >= 0 and content_of(fingerprint(directory / name)) == content_in(report[name][-1])
        elif stat.S_ISDIR(status.st_mode):
            is_same = not is_exact or before in (DIRECTORY, DIRECTORY + stamp(status))
        elif before and not os.path.lexists(written / name):
            is_same = True
        elif stat.S_ISLNK(status.st_mode):
            is_same = before == f"l:{link_target(directory / name, name, seen_as if is_exact else '')}"
        else:
            is_same = before.startswith(f"f:{status.st_size}:") and (not is_exact or before.endswith(stamp(status)))
            bytes_max -= status.st_size * is_same
            is_same = is_same and bytes_max >= 0 and content_of(fingerprint(directory / name)) == content_of(before)
        if not is_same or (name in report and not is_input):
            changed.append(name)
    if not is_exact:
        return changed, b""
    received = [name for name, value in manifest.items() if not value.startswith(OMITTED)]
    received += [name for name in report if not name.startswith("/")]
    missing = (name for name in received if name not in statuses and name not in (MANIFEST, REPORT))
    report[DELETED] = [name for name in missing if set(name.split("/")).isdisjoint(NEVER_RETURNED)]
    report[REPOSITORIES] = [name for name in report.get(REPOSITORIES, ()) if _has_changed(directory, name, manifest)]
    report[WRITER] = [os.urandom(8).hex()] if changed or report[DELETED] else []
    files = {name: status.st_ino for name, status in statuses.items() if status.st_nlink > 1}
    counts = Counter(files.values())
    report[HARD_LINKED] = [name for name, inode in files.items() if counts[inode] > 1]
    parents = all_parents((*changed, *report[DELETED])) & statuses.keys()
    return sorted({*changed, *parents}), encode_report(report)


def note_received(directory: Path) -> None:
    """Record the results of other jobs that a copy has, so that `changed_files` omits those that stay the same."""
    report = read_report(directory)
    inputs = ((name, status) for name, status in walk(directory) if name in report or stat.S_ISDIR(status.st_mode))
    report[RECEIVED] = [f"{stamp(status)}/{name}" for name, status in inputs]
    _write_report(directory, report)


def _write_report(directory: Path, report: Report) -> None:
    (directory / REPORT).unlink(missing_ok=True)
    (directory / REPORT).write_bytes(encode_report(report))


def _has_changed(directory: Path, repository: str, manifest: dict[str, str]) -> bool:
    """Return whether a task has written to a Git repository. Even `git status` rewrites the index."""
    return any(
        stat.S_ISREG(status.st_mode) and not manifest.get(f"{repository}/{name}", "").endswith(stamp(status))
        for name, status in walk(directory / repository)
        if name != "index"
    )


def inherit(
    staged: Path,
    directory: Path,
    manifest: dict[str, str],
    layers: Sequence[Path] = (),
    *,
    is_same_directory: bool = False,
) -> bool:
    """Move the extracted results of another job into a copy, if it is one of the same directory. Return whether it is.

    A file that the user has edited between the two submissions stays as it is. `layers` has the lower layers of the
    copy, if `directory` is the upper one. `is_same_directory` covers one that was renamed before a rerun.
    """
    base = read_manifest(staged)
    if REPORT not in manifest or not (REPORT in base if is_same_directory else _origin(base) == _origin(manifest)):
        return False
    report = read_report(directory)
    earlier = read_report(staged)
    report.setdefault(CONTESTED, []).extend(earlier.get(CONTESTED, ()))
    accept = partial(_accept, manifest, report, base, earlier)
    statuses = dict(walk(staged))
    _backdate(staged, statuses, base, manifest)
    directories = {"": directory.lstat()}
    for name, status in statuses.items():
        if name.rpartition("/")[0] in directories and accept(name, content_of(fingerprint(staged / name))):
            _replace(staged / name, directory / name, status)
            if stat.S_ISDIR(status.st_mode):
                directories[name] = status
    deleted = {name for name in _deleted_names(earlier) if name not in statuses and accept(name, "")}
    present = {name: _received(manifest, name) for name in manifest}
    present |= {name: content_in(versions[-1]) for name, versions in report.items() if versions}
    deleted -= all_parents(name for name, content in present.items() if content)
    for name in deleted:
        if name.rpartition("/")[0] in directories:
            _delete(directory, name, layers)
    for name, status in directories.items():
        os.utime(directory / name, ns=(status.st_mtime_ns, status.st_mtime_ns))
    _write_report(directory, report)
    return True


def repeat_deletions(directory: Path, layers: Sequence[Path]) -> None:
    """Delete the paths that an earlier attempt had deleted, after its results have been extracted into a new copy."""
    directories = {"", *(name for name, status in walk(directory) if stat.S_ISDIR(status.st_mode))}
    for name in sorted(_deleted_names(read_report(directory)), reverse=True):
        if name.rpartition("/")[0] in directories:
            _delete(directory, name, layers)


def remove_artifacts(directory: Path, patterns: Sequence[str]) -> None:
    """Delete the uploaded versions of the artifacts. A checkpoint has all of them that the task has not deleted."""
    for name in reversed(declared_paths(directory, patterns)):
        _delete(directory, name, ())


def hide_deleted_artifacts(directory: Path, layers: Sequence[Path], patterns: Sequence[str]) -> None:
    """Hide the artifacts in the lower layers that are missing from the checkpoint in the upper `directory`."""
    pending = [(layer, name) for layer in layers for name in declared_paths(layer, patterns)]
    checked = ""
    while pending:
        layer, name = pending.pop()
        for parent in new_parents(name, checked):
            if not os.path.lexists(directory / parent):
                _replace(layer / parent, directory / parent, (layer / parent).lstat())
            elif not _is_directory(directory / parent):
                break
        else:
            checked = name
            if not os.path.lexists(directory / name):
                _delete(directory, name, layers)
            elif _is_directory(directory / name) and _is_directory(layer / name):
                pending += [(layer, f"{name}/{child}") for child in os.listdir(layer / name)]


def _is_directory(path: Path) -> bool:
    return not path.is_symlink() and path.is_dir()


def _deleted_names(report: Report) -> list[str]:
    """Return a report's deleted paths. A task can write the report, so its names could lead anywhere."""
    return [name for name in report.get(DELETED, ()) if {"", ".", "..", MANIFEST}.isdisjoint(name.split("/"))]


def _accept(
    manifest: dict[str, str], report: Report, base: dict[str, str], earlier: Report, name: str, value: str
) -> bool:
    """Return whether the copy gets a result, and record its version if so.

    `base` and `earlier` are the manifest and the report of the other job.
    """
    own = _received(manifest, name)
    offered = history(earlier, name, value)
    versions = report.get(name, [])
    if own == value != DIRECTORY and name not in earlier:  # The other job has at most touched the file.
        return not versions and own == _received(base, name)
    is_edited = own not in (_received(base, name), *map(content_in, earlier.get(name, ())))
    if (is_edited and not own == value == DIRECTORY) or (offered[-1] in versions[:-1] and value != DIRECTORY):
        return False
    if versions and versions[-1] not in offered and not content_in(versions[-1]) == value in ("", DIRECTORY):
        report[CONTESTED].append(name)
    if own != DIRECTORY or value != DIRECTORY or versions:
        report[name] = [*(version for version in versions if version not in offered), *offered]
    return True


def _backdate(
    staged: Path, statuses: dict[str, os.stat_result], base: dict[str, str], manifest: dict[str, str]
) -> None:
    """Make another job's results older than the edits after its submission, as if it had run at once.

    Otherwise make would consider them up to date. Their order stays the same.
    """
    times = {name: status.st_mtime_ns for name, status in statuses.items() if stat.S_ISREG(status.st_mode)}
    finished_ns = max(times.values(), default=0)
    submitted_ns = max((time_ns for time_ns in _file_times(base) if time_ns < finished_ns), default=0)
    edited_ns = min((time_ns for time_ns in _file_times(manifest) if time_ns > submitted_ns), default=finished_ns + 1)
    later = sorted({time_ns for time_ns in times.values() if time_ns >= edited_ns}, reverse=True)
    earlier = {time_ns: edited_ns - rank for rank, time_ns in enumerate(later, 1)}
    for name, time_ns in times.items():
        if time_ns in earlier:
            os.utime(staged / name, ns=(earlier[time_ns], earlier[time_ns]))


def _file_times(manifest: dict[str, str]) -> list[int]:
    times = (value.rpartition(":")[2] for value in manifest.values() if value.startswith("f:"))
    return [int(text) for text in times if text.isdecimal() and len(text) < 20]


def _delete(directory: Path, name: str, layers: Sequence[Path]) -> None:
    path = directory / name
    if _is_directory(path):
        shutil.rmtree(path)
    path.unlink(missing_ok=True)
    if any(os.path.lexists(layer / name) for layer in layers):
        os.mknod(path, stat.S_IFCHR, 0)  # This whiteout hides the path in an overlay.


def _origin(manifest: dict[str, str]) -> str:
    """Return the start of a copy's description, which is a JSON list that begins with its local directory."""
    return manifest.get(MANIFEST, "").partition('", [')[0]


def _received(manifest: dict[str, str], name: str) -> str:
    value = manifest.get(name, "")
    return "" if value.startswith(OMITTED) else content_of(value)


def _replace(source: Path, target: Path, status: os.stat_result) -> None:
    """Replace `target` with a file or a link, or make it a directory with the owner and mode of `source`."""
    has_directory = _is_directory(target)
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
