"""Read the artifacts of a task that is still running. All functions block.

The task can replace any directory with a link at any time, and the agent has more rights than the task. Every status
and all content therefore comes from a descriptor that was opened without following links.
"""

import fcntl
import os
import re
import signal
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from fofoca.archives import ENTRIES_MAX, ArchiveError, Entry, artifact_sources, find_matches
from fofoca.sync_manifest import link_target
from node.host.durable_file import closing_fd
from node.host.mounts.mount_calls import open_beneath
from scheduler.model.spec.files import INTERNAL_PATH

LOG_NAME = re.compile(r".*\.log|(.*[._-])?logs?([._-].*)?\.txt|.*tfevents.*")
TEMPORARY_NAME = re.compile(r"(.*[._-])?te?mp([._-].*)?|tmp\w{8}|.*\.(part|partial|new)")


class Version(NamedTuple):
    """The state of a file, directory or link. `source` is its path in the work directory."""

    source: str
    kind: int
    inode: int
    size_bytes: int = 0
    modified_ns: int = 0
    changed_ns: int = 0
    is_open: bool = False
    """Whether a process has the file open for writing."""


def is_log(name: str) -> bool:
    return LOG_NAME.fullmatch(name.rpartition("/")[2]) is not None


def declared_paths(directory: Path, patterns: Sequence[str]) -> list[str]:
    """Return the paths that match the artifacts' patterns, except for Fofoca's own files."""
    expanded = (pattern if Path(pattern).parts else "*" for pattern in patterns)
    names = {name for pattern in expanded for name in find_matches(directory, pattern)}
    return sorted(name for name in names if not INTERNAL_PATH.match(name))


def file_names(directory: Path, patterns: Sequence[str]) -> Iterator[str]:
    """Yield the names of the artifacts' files in a directory that no task is changing."""
    for name in declared_paths(directory, patterns):
        yield name
        for parent, _, files in () if (directory / name).is_symlink() else os.walk(directory / name):
            yield from (str(Path(parent, file).relative_to(directory)) for file in files)


def temporary_files(directory: Path, patterns: Sequence[str]) -> set[tuple[str, int]]:
    """Return the name and inode of each file beside the artifacts that a program may rename to one of them."""
    files = set()
    for name in declared_paths(directory, list({str(Path(pattern).parent / "*") for pattern in patterns})):
        if TEMPORARY_NAME.fullmatch(name.rpartition("/")[2]):
            with suppress(FileNotFoundError), _pinned(directory, name) as path:
                files.add((name, path.lstat().st_ino))
    return files


def scan(directory: Path, patterns: Sequence[str], seen_as: str, *, find_open: bool = True) -> dict[str, Version]:
    """Return the artifacts by name, with each directory before its content. Raises ArchiveError or OSError."""
    names = reversed(declared_paths(directory, patterns))
    targets = artifact_sources(directory, names, seen_as, keeps_links=True).items()
    pending = [(name, str(target.relative_to(directory))) for name, target in targets]
    versions: dict[str, Version] = {}
    while pending:
        name, source = pending.pop()
        if name in versions:
            continue
        if len(versions) >= ENTRIES_MAX:
            raise ArchiveError(f"the artifacts have more than {ENTRIES_MAX:,} files")
        with suppress(FileNotFoundError), _pinned(directory, source) as path:
            status = path.lstat()
            if stat.S_ISDIR(status.st_mode):
                with closing_fd(os.open(path, os.O_DIRECTORY | os.O_NOFOLLOW)) as descriptor:
                    children = sorted(os.listdir(descriptor), reverse=True)
                pending += [(f"{name}/{child}".removeprefix("/"), f"{source}/{child}") for child in children]
            elif not (stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)):
                continue
            is_open = find_open and stat.S_ISREG(status.st_mode) and _is_open_for_writing(path)
            versions[name] = _version(source, status)._replace(is_open=is_open)
    return versions


def entries(directory: Path, versions: Mapping[str, Version], seen_as: str) -> Iterator[tuple[str, Entry]]:
    """Yield the entries to pack. Each is valid until the next one. Raises ArchiveError if a file has changed."""
    for name, version in versions.items():
        with _pinned(directory, version.source) as path:
            status = path.lstat()
            if _version(version.source, status) != version and not is_log(name):
                raise ArchiveError(f"{name} changed while it was being stored")
            yield name, Entry(path, status, link_target(path, name, seen_as) if stat.S_ISLNK(status.st_mode) else "")


def _version(source: str, status: os.stat_result) -> Version:
    kind = stat.S_IFMT(status.st_mode)
    if kind == stat.S_IFDIR:
        return Version(source, kind, status.st_ino)
    return Version(source, kind, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)


@contextmanager
def _pinned(directory: Path, source: str) -> Iterator[Path]:
    """Provide a path to a file in which only the last component can be replaced."""
    parent, _, name = source.rpartition("/")
    with (
        closing_fd(os.open(directory, os.O_PATH)) as root,
        closing_fd(open_beneath(root, parent or ".", follow=False)) as descriptor,
    ):
        yield Path(f"/proc/self/fd/{descriptor}/{name}") if name != "." else directory


def _is_open_for_writing(path: Path) -> bool:
    """Return whether any process can write to a file. The kernel refuses a read lease in exactly that case."""
    try:
        with closing_fd(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as descriptor:
            # If the task opens the file during the lease, the default signal would terminate the agent.
            fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except BlockingIOError:
        return True
    return False
