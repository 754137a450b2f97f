"""Pack and extract the archives that carry a job's uploads and artifacts.

An archive is an uncompressed tar stream without timestamps or owners, so equal files always have the same digest.
Only the entries of `--sync` are exact, which means that they keep their modes and modification times.
Memory use does not depend on the size of the files. Clients and agents both use this module. All functions block.
"""

import fnmatch
import hashlib
import io
import os
import stat
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path, PurePath
from typing import IO, NamedTuple
lazy import tarfile
lazy import tempfile

from fofoca.errors import ClientError
from fofoca.local_system import file_status, linux_path, set_mode
from fofoca.sync_manifest import MANIFEST, REPORT, link_target, new_parents, permissions
lazy from fofoca.result_names import ResultNames
lazy from fofoca.tar.extraction import create, temporary_beside
lazy from fofoca.tar.members import ArchiveMember, EntryKind, TarError, format_name
lazy from fofoca.tar.reader import TarReader

CHUNK_BYTES = 1 << 20
NEVER_UNIX_S = 253_370_764_800.0
"""The expiry of a result that nobody has downloaded. It is in the year 9999, so that clients can show it as a date."""
DIGEST_PREFIX = "sha256:"
ENTRIES_MAX = 1_000_000
"""The maximum number of files, directories and links in one archive."""
_BLOCK_BYTES = 512
_LINKS_MAX = 40
_EXACT = "user.fofoca.exact"
"""The extended attribute that marks an exact entry. It is not extracted."""
_END = bytes(2 * _BLOCK_BYTES)
_NO_FOLLOW = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)


class ArchiveError(ClientError):
    """Files cannot be packed, or an archive is damaged or unsafe to extract."""


@dataclass(frozen=True)
class Archive:
    """An archive that is ready for upload."""

    digest: str
    """The address of the content, as `sha256:HEX`."""
    size_bytes: int
    chunks: Callable[[], Iterator[bytes]]
    """Returns the content. Each call reads the files again."""


class Entry(NamedTuple):
    """A file, directory or link to pack. A file that has grown since `status` was read is packed as it was then."""

    path: Path
    status: os.stat_result
    link: str = ""
    reopen: Callable[[], IO[bytes]] | None = None
    """Opens the content of a file that may no longer be at `path`."""


def pack_path(path: str | os.PathLike[str], base: str | os.PathLike[str] = ".", *, exact: bool = False) -> Archive:
    """Pack a file or directory for upload. A relative `path` starts at `base`.

    A path below `base` has the same relative path in the task. Any other path has only its last component. If `path`
    itself is a symbolic link, it is followed. Links inside a directory stay links.

    Raises OSError if a file cannot be read, and ArchiveError for a special file such as a device.
    """
    source = Path(base, path)
    source.stat()  # reports a missing file under the name that the user gave
    return _measure(partial(_pack, [(source.resolve(), upload_name(path, base))], skip_special=False, exact=exact))


def upload_name(path: str | os.PathLike[str], base: str | os.PathLike[str]) -> str:
    """Return the relative path that an upload has in the task. It is "" for `base` itself."""
    normalized_path = PurePath(os.path.normpath(path))
    is_below = not normalized_path.anchor and ".." not in normalized_path.parts
    return "/".join(normalized_path.parts) if is_below else os.path.basename(os.path.abspath(Path(base, path)))


def pack_entries(entries: Mapping[str, Entry]) -> Archive:
    """Pack exact entries under these names, without the content of the directories among them."""
    return _measure(lambda: _chunks(entries.items(), exact=True))


def pack_labelled(entries: Iterable[tuple[str, Entry]], label: str) -> Iterator[bytes]:
    """Yield an archive of exact entries. The label changes the digest, but not the extracted files."""
    return _chunks(entries, exact=True, last=[_header(".", tarfile.DIRTYPE, 0o755, link=label)])


def pack_selection(directory: Path, names: Sequence[str]) -> Archive:
    """Pack some relative paths of a directory, each with everything below it. Special files are left out."""
    return _measure(partial(_pack, [(directory / name, name) for name in names], skip_special=True))


def pack_bytes(files: Mapping[str, bytes | memoryview]) -> Archive:
    """Pack files that exist only in memory, given as their content by relative path."""

    def chunks() -> Iterator[bytes]:
        for name, content in sorted(files.items()):
            yield from _memory_entry(name, content)
        yield _END

    return _measure(lambda: filter(None, chunks()))


def find_matches(directory: Path, pattern: str) -> list[str]:
    """Return the relative paths below `directory` that match a shell pattern. Symbolic links are not followed."""
    matches = [""]
    for part in PurePath(pattern).parts:
        parents = [match for match in matches if stat.S_ISDIR((directory / match).lstat().st_mode)]
        matches = [
            f"{parent}/{name}".removeprefix("/")
            for parent in parents
            for name in sorted(os.listdir(directory / parent))
            if name == part or fnmatch.fnmatchcase(name, part)
        ]
    return matches


def resolve_inside(directory: Path, name: str, seen_as: str) -> Path | None:
    """Follow the symbolic links in a relative path. Return None if the target is missing or outside `directory`.

    `seen_as` is the path of `directory` in the task, which absolute links start with. Unlike `Path.resolve`, this
    function never accesses a path outside `directory`.
    """
    path = directory
    pending = list(PurePath(name).parts)
    links = 0
    while pending:
        part = pending.pop(0)
        if part == "..":
            if path == directory:
                return None
            path = path.parent
        elif not os.path.lexists(path / part):
            return None
        elif not (path / part).is_symlink():
            path /= part
        else:
            target = (path / part).readlink()
            links += 1
            leads_outside = target.anchor and not target.is_relative_to(seen_as)
            if links > _LINKS_MAX or leads_outside:
                return None
            if target.anchor:
                path = directory
                target = target.relative_to(seen_as)
            pending[:0] = target.parts
    return path


def artifact_sources(directory: Path, names: Iterable[str], seen_as: str, *, keeps_links: bool) -> dict[str, Path]:
    """Return the path to store for each name. With `keeps_links`, a link stays one if its target is also stored."""
    sources = {name: resolve_inside(directory, name, seen_as) or directory / name for name in names}
    stored = {path for name, path in sources.items() if path == directory / name}
    for name, path in sources.items() if keeps_links else ():
        link = directory / name
        is_direct = path != link and os.path.normpath(link.parent / link_target(link, name, seen_as)) == str(path)
        if is_direct and not stored.isdisjoint((path, *path.parents)):
            sources[name] = link
    return sources


def pack_matches(
    directory: Path,
    names: Iterable[str],
    seen_as: str,
    results: Iterable[str] = (),
    report: bytes = b"",
    *,
    exact: bool = False,
) -> Iterator[bytes]:
    """Yield an archive of paths that `find_matches` returned. Sockets, pipes and devices are omitted.

    A path that is itself a symbolic link is replaced with its target if `resolve_inside` finds it, because the target
    is deleted with `directory`. All other links stay links. `exact` is for a task that resumes from the archive.

    `results` and `report` come from `--sync`. A report makes the entries exact, and the results are then packed as they
    are, without the content of the directories among them.
    """
    ordered = sorted({*names, *(() if report else results)}, key=lambda name: (name != MANIFEST, name))
    roots = [(path, name) for name, path in artifact_sources(directory, ordered, seen_as, keeps_links=exact).items()]
    exact = exact or bool(report)
    seen = set[str]()
    declared = _entries(roots, seen, skip_special=True)
    others = (entry for name in results for entry in _entries([(directory / name, name)], seen, recursive=False))
    entries = (
        (name, entry._replace(link=link_target(entry.path, name, seen_as)) if entry.link and exact else entry)
        for name, entry in chain(declared, others)
    )
    yield from _chunks(entries, exact=exact, last=_memory_entry(REPORT, report) if report else ())


def _measure(chunks: Callable[[], Iterator[bytes]]) -> Archive:
    checksum = hashlib.sha256()
    size_bytes = 0
    for chunk in chunks():
        checksum.update(chunk)
        size_bytes += len(chunk)
    return Archive(DIGEST_PREFIX + checksum.hexdigest(), size_bytes, chunks)


def _pack(roots: Sequence[tuple[Path, str]], *, skip_special: bool, exact: bool = False) -> Iterator[bytes]:
    """Return an archive of (path, name) pairs and everything below them."""
    return _chunks(_entries(roots, set(), skip_special=skip_special), exact=exact)


def _chunks(entries: Iterable[tuple[str, Entry]], *, exact: bool, last: Iterable[bytes] = ()) -> Iterator[bytes]:
    """Yield an archive of named entries, followed by the pieces in `last`. Small pieces are joined into full chunks."""
    # Results are recognized by their first bytes, so the manifest must have no extended header.
    pieces = (piece for name, entry in entries for piece in _pieces(name, entry, exact and name != MANIFEST))
    buffer = bytearray()
    for piece in chain(pieces, last):
        buffer += piece
        if len(buffer) >= CHUNK_BYTES:
            yield bytes(buffer)
            buffer.clear()
    yield bytes(buffer) + _END


def _entries(
    roots: Sequence[tuple[Path, str]], seen: set[str], *, skip_special: bool = True, recursive: bool = True
) -> Iterator[tuple[str, Entry]]:
    pending = list(reversed(roots))
    sources = {name: path for path, name in roots}
    while pending:
        path, name = pending.pop()
        path = sources.get(name, path)  # A root can be a resolved link below another root.
        if name in seen:
            continue
        seen.add(name)
        if len(seen) > ENTRIES_MAX:
            raise ArchiveError(f"An archive can have at most {ENTRIES_MAX:,} files. Combine them with tar first.")
        status = file_status(path)
        if stat.S_IFMT(status.st_mode) in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK):
            yield name, Entry(path, status, linux_path(os.readlink(path)) if stat.S_ISLNK(status.st_mode) else "")
        elif not skip_special:
            raise ArchiveError(f"{path} is not a regular file, a directory or a symbolic link.")
        if recursive and stat.S_ISDIR(status.st_mode):
            children = sorted(os.listdir(path), reverse=True)
            pending += [(path / child, f"{name}/{child}".removeprefix("/")) for child in children]


def _pieces(name: str, entry: Entry, exact: bool) -> Iterator[bytes]:
    path, status, link, reopen = entry
    if link:
        yield _header(name, tarfile.SYMTYPE, 0o777, link=link)
        return
    if stat.S_ISDIR(status.st_mode):
        yield _header(name, tarfile.DIRTYPE, 0o755, exact=status if exact else None) if name else b""
        return
    with reopen() if reopen else open(path, "rb", opener=lambda to, flags: os.open(to, flags | _NO_FOLLOW)) as file:
        mode = 0o755 if status.st_mode & stat.S_IXUSR else 0o644
        yield _header(name, tarfile.REGTYPE, mode, status.st_size, exact=status if exact else None)
        remaining = status.st_size
        while remaining:
            chunk = file.read(min(remaining, CHUNK_BYTES))
            if not chunk:
                raise ArchiveError(f"{path} changed while it was being read. Try again when it is complete.")
            remaining -= len(chunk)
            yield chunk
        yield _padding(status.st_size)


def _memory_entry(name: str, content: bytes | memoryview) -> Iterator[bytes]:
    yield _header(name, tarfile.REGTYPE, 0o644, len(content))
    yield from (bytes(content[start : start + CHUNK_BYTES]) for start in range(0, len(content), CHUNK_BYTES))
    yield _padding(len(content))


def _header(
    name: str, kind: bytes, mode: int, size_bytes: int = 0, link: str = "", exact: os.stat_result | None = None
) -> bytes:
    entry = tarfile.TarInfo(name)
    entry.type = kind
    entry.mode = mode
    entry.size = size_bytes
    entry.linkname = link
    if exact is not None:
        seconds, fraction = divmod(abs(exact.st_mtime_ns), 10**9)
        sign = "-" if exact.st_mtime_ns < 0 else ""
        entry.pax_headers = {"mtime": f"{sign}{seconds}.{fraction:09}", f"SCHILY.xattr.{_EXACT}": "1"}
        entry.mode = permissions(exact)
    return entry.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")


def _padding(size_bytes: int) -> bytes:
    return bytes(-size_bytes % _BLOCK_BYTES)


class _ChunkReader:
    """A readable file over an iterator of chunks, which computes their digest."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._current = io.BytesIO()
        self._checksum = hashlib.sha256()

    def read(self, size: int, /) -> bytes:
        data = self._current.read(size)
        while len(data) < size:
            chunk = next(self._chunks, b"")
            if not chunk:
                break
            self._checksum.update(chunk)
            self._current = io.BytesIO(chunk)
            data += self._current.read(size - len(data))
        return data

    def verify(self, digest: str) -> None:
        if digest and digest != DIGEST_PREFIX + self._checksum.hexdigest():
            raise ArchiveError(f"The archive is incomplete or damaged: its content does not match {digest}.")


@contextmanager
def _members(chunks: Iterable[bytes], digest: str) -> Iterator[Iterator[tuple[str, ArchiveMember]]]:
    """Provide the name and member of each entry of an archive, and verify the digest after the last one."""

    def members() -> Iterator[tuple[str, ArchiveMember]]:
        source = _ChunkReader(chunks)
        for count, member in enumerate(TarReader(source, needs_end_mark=not digest).members()):
            if count >= ENTRIES_MAX:
                raise ArchiveError(f"The archive has more than {ENTRIES_MAX:,} files.")
            is_sparse = member.extents is not None
            if is_sparse or member.kind not in (EntryKind.FILE, EntryKind.DIRECTORY, EntryKind.SYMLINK):
                raise ArchiveError(f"{format_name(member.name)} is not a regular file, a directory or a symbolic link.")
            yield member.name.decode("utf-8", "surrogateescape"), member
        source.verify(digest)

    try:
        yield members()
    except TarError as error:
        raise ArchiveError(str(error)) from None


def read_files(chunks: Iterable[bytes], digest: str = "") -> dict[str, bytes]:
    """Return the content of an archive's regular files by path. Raises ArchiveError if the archive is damaged."""
    with _members(chunks, digest) as members:
        return {name: b"".join(member.content) for name, member in members if member.kind is EntryKind.FILE}


def spool(chunks: Iterable[bytes]) -> IO[bytes]:
    """Return a temporary file with this content. It is in memory only if it is small. The caller closes it."""
    file = tempfile.SpooledTemporaryFile(CHUNK_BYTES)  # noqa: SIM115
    try:
        for chunk in chunks:
            file.write(chunk)
    except BaseException:
        file.close()
        raise
    file.seek(0)
    return file


def spool_files(chunks: Iterable[bytes], digest: str, prefix: str) -> dict[str, IO[bytes]]:
    """Return a temporary file for each file of an archive whose path starts with `prefix`. The caller closes them."""
    with ExitStack() as opened:
        with _members(chunks, digest) as members:
            files = {
                name: opened.enter_context(spool(member.content)) for name, member in members if name.startswith(prefix)
            }
        opened.pop_all()
    return files


def read_first(chunks: Iterable[bytes], digest: str, path: str, stop_at: str) -> tuple[bytes | None, int]:
    """Return the content of one file, or None if the archive lacks it, and the size of the file at which reading ended.

    Reading ends, without checking the digest, at the first file whose path starts with `stop_at`.
    """
    content = None
    with _members(chunks, digest) as members:
        for name, member in members:
            if name == path:
                content = b"".join(member.content)
            elif name.startswith(stop_at):
                return content, member.size_bytes
    return content, 0


def verified(chunks: Iterable[bytes], digest: str) -> Iterator[bytes]:
    """Yield an archive's content. Raises ArchiveError at the end if it does not match the digest."""
    reader = _ChunkReader(chunks)
    yield from iter(partial(reader.read, CHUNK_BYTES), b"")
    reader.verify(digest)


def extract(
    chunks: Iterable[bytes],
    directory: str | os.PathLike[str],
    digest: str = "",
    *,
    below: str = "",
    skip: str | None = None,
    owner: tuple[int, int] | None = None,
    local_names: ResultNames | None = None,
) -> list[str]:
    """Extract an archive into the subdirectory `below` of `directory`. Return the files' paths in `directory`.

    If `owner` is given, as it is by an agent, no paths are returned, because their size depends on the archive.

    Nothing is written outside `directory`, because no symbolic link inside it is followed. An existing file is replaced
    only when its new content is complete. `owner` is the (uid, gid) for everything that is created. The member
    `skip` is omitted. A client passes `local_names`, without which the names must be valid on this system.

    Raises ArchiveError if the archive is unsafe or does not match `digest`, and OSError if a file cannot be written.
    """
    root = Path(directory)
    names = []
    directories = []
    previous = ""  # Its parents are directories, and no member can replace a directory.
    root.mkdir(parents=True, exist_ok=True)
    with _members(chunks, digest) as members:
        for name, member in members:
            if name == skip:
                continue
            local = "/".join(filter(None, (_safe_name(below), _safe_name(name))))
            if local_names is not None:
                is_link = member.kind is EntryKind.SYMLINK
                is_executable = member.kind is EntryKind.FILE and bool(member.mode & stat.S_IXUSR)
                local = _safe_name(local_names.local(local, is_link=is_link, is_executable=is_executable))
            current = f"{local}/" if local and member.kind is EntryKind.DIRECTORY else local
            for parent in new_parents(current, previous):
                _make_directory(root / parent, owner)
            previous = current
            if member.kind is EntryKind.DIRECTORY:
                directories.append((root / local, member.mode, _exact_time(member)))
                continue
            if not local:
                raise ArchiveError("The archive has a file without a name.")
            _write_entry(root / local, member, owner)
            if owner is None:
                names.append(local)
    for path, mode, modified_ns in directories:
        if modified_ns is not None and path != root:
            _set_exact(path, mode | stat.S_IRWXU, modified_ns)
    return names


def _exact_time(member: ArchiveMember) -> int | None:
    """Return the modification time of an exact entry, within the range that system calls accept."""
    return max(-(1 << 62), min(member.mtime_ns, 1 << 62)) if _EXACT.encode() in member.xattrs else None


def _set_exact(path: Path, mode: int, modified_ns: int) -> None:
    if not path.is_symlink():
        set_mode(path, mode & 0o777)
        os.utime(path, ns=(modified_ns, modified_ns))


def _safe_name(name: str) -> str:
    """Return a relative path without empty components and dots."""
    parts = name.split("/")
    if name.startswith("/") or "\0" in name or ".." in parts:
        raise ArchiveError(f"Cannot extract {name!r}, because the path leads outside the target directory.")
    return "/".join([part for part in parts if part not in ("", ".")])


def _make_directory(path: Path, owner: tuple[int, int] | None) -> None:
    if not os.path.lexists(path):
        path.mkdir()
        _set_owner(path, owner, 0o755)
    elif not stat.S_ISDIR(file_status(path).st_mode):
        raise ArchiveError(f"Cannot extract into {path}, because it is a file or a symbolic link.")


def _write_entry(path: Path, member: ArchiveMember, owner: tuple[int, int] | None) -> None:
    mode = 0o777 if member.mode & stat.S_IXUSR else 0o666
    with temporary_beside(str(path)) as temporary:
        create(member, temporary, mode=mode)
        _set_owner(Path(temporary), owner, mode & 0o755)
        if (modified_ns := _exact_time(member)) is not None:
            _set_exact(Path(temporary), member.mode, modified_ns)
        os.replace(temporary, path)


def _set_owner(path: Path, owner: tuple[int, int] | None, mode: int) -> None:
    if sys.platform != "win32" and owner is not None:
        if not path.is_symlink():
            path.chmod(mode)  # The umask of an agent must not affect a task.
        os.chown(path, *owner, follow_symlinks=False)
