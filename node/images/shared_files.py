"""Store a file only once if several images contain it. These functions block.

A new image's file becomes a hard link to a stored image's file if both have the same path, attributes and content.
Each image remains a complete directory, so it can be removed independently, and earlier releases can use it. Because
only files at the same path are linked, two files that are distinct in an image never become the same inode.
"""

import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from fofoca.tar.members import EntryKind
from node.images.archive.entries import RootfsEntry

UNSHARED_PREFIXES = (b"etc/", b"var/spool/", b"var/log/", b"var/mail/")
"""cron, logrotate and mail servers refuse their files if these have several hard links."""
LINKS_MAX = 30_000
"""This is well below ext4's limit of 65,000 links to one inode."""
CANDIDATES_MAX = 4
"""The maximum number of stored files that are compared with one new file."""
_CHUNK_BYTES = 1 << 20
_decode_entries = msgspec.msgpack.Decoder(list[RootfsEntry]).decode


def read_entries(image: Path) -> list[RootfsEntry]:
    """Read the entries of the image in a directory. Raises OSError or DecodeError."""
    return _decode_entries((image / "entries.msgpack").read_bytes())


def files_of(images: Iterable[Path]) -> Iterator[tuple[RootfsEntry, bytes]]:
    """Yield the entry and host path of each non-empty regular file in the images' directories."""
    for image in images:
        try:
            entries = read_entries(image)
        except OSError, msgspec.DecodeError:  # The image is damaged or has just been removed.
            continue
        root = os.fsencode(image / "rootfs")
        yield from ((entry, root + b"/" + entry.path) for entry in entries if entry.size_bytes)


def link_identical_files(image: Path, stored: Sequence[Path], check_cancelled: Callable[[], None]) -> int:
    """Replace an unpublished image's files by links into the `stored` images, and return the bytes saved.

    Raises OSError if the new image cannot be modified.
    """
    entries = read_entries(image)
    root = os.fsencode(image / "rootfs")
    aliases: dict[bytes, list[bytes]] = defaultdict(list)
    for entry in entries:
        if entry.kind is EntryKind.HARD_LINK:
            aliases[entry.target].append(entry.path)
    # Earlier releases stored file capabilities in another form.
    attempts_left = {entry: CANDIDATES_MAX for entry in entries if entry.size_bytes and not entry.capability}
    temporary_link = os.fsencode(image / "candidate")
    saved_bytes = 0
    for entry, candidate in files_of(stored):
        if not attempts_left.get(entry):
            continue
        check_cancelled()
        attempts_left[entry] -= 1
        paths = [entry.path, *aliases.get(entry.path, ())]
        if any(path.startswith(UNSHARED_PREFIXES) for path in paths):
            continue
        try:
            os.link(candidate, temporary_link, follow_symlinks=False)  # The stored image can be removed at any time.
        except OSError:
            continue
        link_count = os.lstat(temporary_link).st_nlink + len(paths)
        if link_count <= LINKS_MAX and _are_identical(temporary_link, root + b"/" + entry.path):
            for path in paths:
                _replace_by_link(root + b"/" + path, temporary_link)
            saved_bytes += entry.size_bytes
            attempts_left[entry] = 0
        os.unlink(temporary_link)
    return saved_bytes


def _attributes(path: bytes) -> tuple[int, ...]:
    status = os.lstat(path)
    return status.st_mode, status.st_uid, status.st_gid, status.st_size, status.st_mtime_ns


def _are_identical(stored: bytes, new: bytes) -> bool:
    """Compare two files byte by byte, so that a new import never inherits damage from a stored image."""
    if _attributes(stored) != _attributes(new):
        return False
    try:
        with open(stored, "rb") as first, open(new, "rb") as second:
            while chunk := first.read(_CHUNK_BYTES):
                if chunk != second.read(_CHUNK_BYTES):
                    return False
    except OSError:
        return False
    return True


def _replace_by_link(path: bytes, source: bytes) -> None:
    """Replace a file without changing the times of its directory."""
    directory = os.path.dirname(path)
    before = os.lstat(directory)
    os.unlink(path)
    os.link(source, path, follow_symlinks=False)
    os.utime(directory, ns=(before.st_atime_ns, before.st_mtime_ns))


def measure_saved_bytes(images: Sequence[Path]) -> int:
    """Return how much less space the images take than the sum of their sizes."""
    seen: set[int] = set()
    saved_bytes = 0
    for entry, status in _statuses(images):
        if status.st_nlink > 1:
            saved_bytes += entry.size_bytes if status.st_ino in seen else 0
            seen.add(status.st_ino)
    return saved_bytes


def measure_retained_bytes(image: Path) -> int:
    """Return the size of the files that other images would still contain if this image were deleted."""
    try:
        links = [entry.target for entry in read_entries(image) if entry.kind is EntryKind.HARD_LINK]
    except OSError, msgspec.DecodeError:
        return 0
    own_links = Counter(links)
    return sum(entry.size_bytes for entry, status in _statuses([image]) if status.st_nlink > 1 + own_links[entry.path])


def _statuses(images: Sequence[Path]) -> Iterator[tuple[RootfsEntry, os.stat_result]]:
    for entry, path in files_of(images):
        try:
            yield entry, os.lstat(path)
        except OSError:  # The image is damaged or has just been removed.
            continue
