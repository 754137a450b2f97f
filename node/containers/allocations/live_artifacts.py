"""Read the artifacts of a task that is still running. All functions block.

The task can replace any directory with a link at any time, and the agent has more rights than the task. Every status
and all content therefore comes from a descriptor that was opened without following links.
"""

import fcntl
import hashlib
import heapq
import io
import os
import signal
import stat
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple

from fofoca.archives import ENTRIES_MAX, ArchiveError, Entry, artifact_sources, find_matches
from fofoca.sync_manifest import link_target
from node.host.durable_file import closing_fd
from node.host.mounts.mount_calls import open_beneath
from scheduler.model.spec.files import INTERNAL_PATH

PINS_MAX = 64
COPY_BYTES_MAX = 64 << 10
SAMPLE_BYTES = 4096
_READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK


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
        with suppress(FileNotFoundError), pinned(directory, source) as path:
            status = path.lstat()
            if stat.S_ISDIR(status.st_mode):
                with closing_fd(os.open(path, os.O_DIRECTORY | os.O_NOFOLLOW)) as descriptor:
                    children = sorted(os.listdir(descriptor), reverse=True)
                pending += [(f"{name}/{child}".removeprefix("/"), f"{source}/{child}") for child in children]
            elif not (stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)):
                continue
            is_open = find_open and stat.S_ISREG(status.st_mode) and is_open_for_writing(path)
            versions[name] = _version(source, status)._replace(is_open=is_open)
    return versions


class Snapshot:
    """One state of the artifacts, which stays readable after the task has renamed or deleted its newest files."""

    def __init__(self, directory: Path, seen_as: str, versions: dict[str, Version], logs: Collection[str]) -> None:
        self.versions = versions
        self.logs = logs
        self._directory = directory
        self._seen_as = seen_as
        self._pins: dict[str, tuple[Entry, bool]] = {}
        """The newest files, each with whether it is a copy in memory."""
        self._descriptors = ExitStack()
        weakref.finalize(self, self._descriptors.close)

    def pin(self, since_ns: int) -> None:
        """Open the newest files, and copy the small ones. One that has changed already is left out."""
        files = [(version.modified_ns, name) for name, version in self.saved.items() if stat.S_ISREG(version.kind)]
        for _, name in heapq.nlargest(PINS_MAX, (file for file in files if file[0] > since_ns)):
            with suppress(ArchiveError, OSError), ExitStack() as stack:
                path = stack.enter_context(pinned(self._directory, self.versions[name].source))
                is_small = self.versions[name].size_bytes <= COPY_BYTES_MAX
                descriptor = (stack if is_small else self._descriptors).enter_context(closing_fd(os.open(path, _READ)))
                link = Path(f"/proc/self/fd/{descriptor}")
                reopen: Callable[[], IO[bytes]] = partial(io.FileIO, link)
                if is_small:
                    reopen = partial(io.BytesIO, os.pread(descriptor, COPY_BYTES_MAX, 0))
                self._pins[name] = Entry(link, self._check(name, os.fstat(descriptor)), reopen=reopen), is_small

    @property
    def saved(self) -> dict[str, Version]:
        """The artifacts apart from logs."""
        return {name: version for name, version in self.versions.items() if name not in self.logs}

    def entries(self) -> Iterator[tuple[str, Entry]]:
        """Yield the entries to pack. Each is valid until the next one. Raises ArchiveError if a file has changed."""
        for name, version in self.versions.items():
            if name in self._pins:
                entry, is_copy = self._pins[name]
                yield name, entry
                self._check(name, entry.status if is_copy else entry.path.stat())
                continue
            with ExitStack() as stack:
                try:
                    path = stack.enter_context(pinned(self._directory, version.source))
                    status = self._check(name, path.lstat())
                except FileNotFoundError:
                    if name not in self.logs:
                        raise ArchiveError(f"{name} was deleted before it was stored") from None
                    continue
                link = link_target(path, name, self._seen_as) if stat.S_ISLNK(status.st_mode) else ""
                yield name, Entry(path, status, link)
                self._check(name, status if name in self.logs else path.lstat())

    def _check(self, name: str, status: os.stat_result) -> os.stat_result:
        version = self.versions[name]
        current = _version(version.source, status)
        if name in self._pins:  # A rename or a deletion sets the ctime.
            current = current._replace(changed_ns=version.changed_ns)
        if current != version and name not in self.logs:
            raise ArchiveError(f"{name} changed while it was being stored")
        return status


def sample(directory: Path, name: str, former_bytes: int) -> tuple[int, bytes, bytes] | None:
    """Return a file's size, and checksums of its ends at a former size and at this one. None if it is no file."""
    try:
        with pinned(directory, name) as path, closing_fd(os.open(path, _READ)) as descriptor:
            size_bytes = os.fstat(descriptor).st_size
            return size_bytes, _checksum(descriptor, former_bytes), _checksum(descriptor, size_bytes)
    except OSError:
        return None


def _checksum(descriptor: int, size_bytes: int) -> bytes:
    count = min(size_bytes, SAMPLE_BYTES)
    return hashlib.sha256(os.pread(descriptor, count, 0) + os.pread(descriptor, count, size_bytes - count)).digest()


def _version(source: str, status: os.stat_result) -> Version:
    kind = stat.S_IFMT(status.st_mode)
    if kind == stat.S_IFDIR:
        return Version(source, kind, status.st_ino)
    return Version(source, kind, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)


@contextmanager
def pinned(directory: Path, source: str) -> Iterator[Path]:
    """Provide a path to a file in which only the last component can be replaced."""
    parent, _, name = source.rpartition("/")
    with (
        closing_fd(os.open(directory, os.O_PATH)) as root,
        closing_fd(open_beneath(root, parent or ".", follow=False)) as descriptor,
    ):
        yield Path(f"/proc/self/fd/{descriptor}/{name}") if name != "." else directory


def is_open_for_writing(path: Path) -> bool:
    """Return whether any process can write to a file. The kernel refuses a read lease in exactly that case."""
    try:
        with closing_fd(os.open(path, _READ)) as descriptor:
            # If the task opens the file during the lease, the default signal would terminate the agent.
            fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except BlockingIOError:
        return True
    return False
