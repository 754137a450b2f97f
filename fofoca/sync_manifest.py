"""The manifest of `--sync`, which has the fingerprint of each file that a job starts with.

The client uploads it and declares it as an artifact. The node then adds the files that differ from it to the artifacts.
The manifest returns as their first entry, so a download on any machine can tell whether a local file has changed.
"""

import json
import os
import posixpath
import stat
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from pathlib import Path, PurePosixPath
lazy import hashlib

from fofoca.local_system import IS_WINDOWS, file_status, linux_path

MANIFEST = ".fofoca-sync"
MANIFEST_BYTES_MAX = 64 << 20
NAMED_MAX = 8
REPORT = ".fofoca-report"
"""The file that accompanies the results if the manifest has this key. The results then have their modes and times.

It maps each path that came from other jobs to its versions there (see `history`), and each note to its values.
Several values are separated by NUL.
"""
DELETED = "/deleted"
HARD_LINKED = "/hard-linked"
CONTESTED = "/contested"
SPECIAL = "/special"
REPOSITORIES = "/repositories"
WRITER = "/writer"
"""The note with a random name of the task, which distinguishes its versions from equal ones of other tasks."""
OMITTED = "o"
"""The prefix of the fingerprint of an earlier result that the job does not receive."""
DIRECTORY = "d"
INHERITED = ".fofoca-inherited"
"""The subdirectory of an input whose results are only merged into the copy."""
NEVER_RETURNED = (".git", "__pycache__", ".fofoca")
_CHUNK_BYTES = 1 << 20


def manifest_digest(uploads: Sequence[str], artifacts: Sequence[str]) -> str:
    """Return the digest of a job's manifest, which is its last upload, or "" if the job does not run in a copy."""
    return uploads[-1] if uploads and MANIFEST in artifacts else ""


def is_transferable(name: str, status: os.stat_result) -> bool:
    """Return whether a directory's entry is a file, link or directory that Fofoca does not use itself."""
    return stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK) and not name.startswith(".fofoca-")


def walk(directory: Path, skipped: dict[str, list[str]] | None = None) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and status of each possible result, parents first. Links are not followed.

    The paths of named pipes, sockets and Git repositories are appended to their notes in `skipped`.
    """
    pending = [""]
    while pending:
        parent = pending.pop()
        for name in sorted(os.listdir(directory / parent)):
            status = file_status(f"{directory}/{parent}{name}")
            if name not in NEVER_RETURNED and is_transferable(name, status):
                yield parent + name, status
                if stat.S_ISDIR(status.st_mode):
                    pending.append(f"{parent}{name}/")
            elif skipped is not None and stat.S_IFMT(status.st_mode) in (stat.S_IFIFO, stat.S_IFSOCK):
                skipped.setdefault(SPECIAL, []).append(parent + name)
            elif skipped is not None and name == ".git" and stat.S_ISDIR(status.st_mode):
                skipped.setdefault(REPOSITORIES, []).append(parent + name)


def parents_of(name: str) -> Iterator[str]:
    while name := name.rpartition("/")[0]:
        yield name


def all_parents(names: Iterable[str]) -> set[str]:
    parents = set[str]()
    for name in names:
        parents.update(takewhile(lambda parent: parent not in parents, parents_of(name)))
    return parents


def new_parents(name: str, previous: str) -> Iterator[str]:
    """Yield the parents of a path that are not parents of `previous`, outermost first.

    A system call takes time for each component of its path, so checking all parents of all paths takes cubic time.
    """
    end = bisect_left(range(len(name)), True, key=lambda index: not previous.startswith(name[: index + 1]))
    while (end := name.find("/", end) + 1) > 0:
        yield name[: end - 1]


def link_target(path: Path, name: str, root: str | Path) -> str:
    """Return the target of the link `name`. An absolute target below `root` becomes relative, to work in a copy."""
    target = linux_path(os.readlink(path))
    top = linux_path(str(root))
    if root and PurePosixPath(target).is_relative_to(top):
        return posixpath.relpath(target, PurePosixPath(top, name).parent)
    return target


def abbreviate(names: Sequence[str], count: int = NAMED_MAX) -> str:
    others = f" and {len(names) - count:,} more" if len(names) > count else ""
    return ", ".join(names[:count]) + others


def permissions(status: os.stat_result) -> int:
    """Return the mode that a copy keeps. An agent without root must be able to fill and remove each directory."""
    return status.st_mode & 0o777 | (stat.S_IRWXU if stat.S_ISDIR(status.st_mode) else 0)


def stamp(status: os.stat_result) -> str:
    """Return the end of the fingerprint of a file or directory."""
    return f":{permissions(status):o}:{status.st_mtime_ns}"


def checksum(path: Path, size_bytes: int) -> str:
    """Return the hash of the start of a file, which can grow meanwhile."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(min(size_bytes, _CHUNK_BYTES)):
            digest.update(chunk)
            size_bytes -= len(chunk)
    return digest.hexdigest()[:32]


def fingerprint(path: Path, status: os.stat_result | None = None, known_checksum: str = "") -> str:
    """Return a text that identifies a path's type, content, mode and time, or "" if it does not exist.

    It is `f:SIZE:EXECUTABLE:HASH:MODE:TIME`, `d:MODE:TIME` or `l:TARGET`. Release 0.9 omits MODE and TIME.
    """
    if status is None and not os.path.lexists(path):
        return ""
    status = status or file_status(path)
    if stat.S_ISLNK(status.st_mode):
        return f"l:{os.readlink(path)}"
    if not stat.S_ISREG(status.st_mode):
        return DIRECTORY + stamp(status) if stat.S_ISDIR(status.st_mode) else "special"
    hashed = known_checksum or checksum(path, status.st_size)
    return f"f:{status.st_size}:{int(bool(status.st_mode & stat.S_IXUSR))}:{hashed}{stamp(status)}"


def content_of(value: str) -> str:
    """Return a fingerprint without its mode and time. Windows cannot store whether a result is executable."""
    if not value.startswith("f:"):
        return DIRECTORY if value.startswith(DIRECTORY) else value
    fields = value.split(":")[:4]
    if IS_WINDOWS:
        fields[2:3] = "0"
    return ":".join(fields)


def content_of_bytes(content: bytes) -> str:
    """Return `content_of` for a file with this content that is not executable."""
    return f"f:{len(content)}:0:{hashlib.sha256(content).hexdigest()[:32]}"


def read_manifest(directory: Path, name: str = MANIFEST) -> dict[str, str]:
    """Return a directory's manifest or report. A task can damage or delete it, and then it is empty."""
    path = directory / name
    if path.is_symlink() or not path.is_file() or path.stat().st_size > MANIFEST_BYTES_MAX:
        return {}
    try:
        manifest = json.loads(path.read_bytes())
    except ValueError, RecursionError:
        return {}
    if not isinstance(manifest, dict):
        return {}
    return {name: value for name, value in manifest.items() if isinstance(value, str)}


def read_report(directory: Path) -> dict[str, list[str]]:
    return {name: values.split("\0") for name, values in read_manifest(directory, REPORT).items() if values}


def history(report: dict[str, list[str]], name: str, content: str) -> list[str]:
    """Return the versions of a path that led to `content` in the task of this report, oldest first.

    A version is `WRITER CONTENT`. The content of a deleted path is "".
    """
    versions = report.get(name, [])
    if versions and content_in(versions[-1]) == content:
        return versions
    return [*versions, f"{''.join(report.get(WRITER, ()))} {content}"]


def content_in(version: str) -> str:
    return version.partition(" ")[2]


def encode_report(report: dict[str, list[str]]) -> bytes:
    return json.dumps({name: "\0".join(dict.fromkeys(values)) for name, values in report.items()}).encode()
