"""Detect image archives (an OCI layout or the output of `docker save`) and copy their files to disk.

Detection uses only file names, and each copy is recorded with its digest. `oci.py` interprets the content. Tools name
the files freely, so only the manifest determines the role of each file.
"""

import hashlib
import posixpath
import re
from collections.abc import Iterable
from pathlib import Path

import msgspec

from fofoca.tar.members import ArchiveMember, EntryKind, format_name
from node.images.archive.entries import ArchiveLimits, normalize_path
from node.images.errors import ArchiveError

FILES_MAX = 4_096
LINKS_MAX = 8
TEXT_BYTES_MAX = 4 * 2**20
OCI_MARK = "oci-layout"
OCI_INDEX = "index.json"
DOCKER_MANIFEST = "manifest.json"
ROOTFS_DIRECTORY = re.compile(
    "bin|boot|dev|etc|home|lib|lib32|lib64|libx32|media|mnt|nix|opt|proc|root|run|sbin|srv|sys|tmp|usr|var"
)
"""Top-level directories that occur in a root file system but never in an image archive."""

_BLOB = re.compile(r"(blobs/)?(sha256[:/])?[0-9a-f]{64}(\.[a-z.]+|/layer\.tar)?")
_METADATA_FILES = frozenset((OCI_MARK, OCI_INDEX, DOCKER_MANIFEST, "repositories", "version"))


class ArchiveFile(msgspec.Struct, frozen=True):
    """A file from the archive, copied to disk."""

    name: str
    path: Path
    digest: str
    size_bytes: int

    def text(self) -> bytes:
        """Return the content of a metadata file. Raises ArchiveError if it exceeds `TEXT_BYTES_MAX`."""
        if self.size_bytes > TEXT_BYTES_MAX:
            raise ArchiveError(
                f"{self.name} is too large ({self.size_bytes} bytes). "
                f"The limit for JSON files is {TEXT_BYTES_MAX} bytes."
            )
        return self.path.read_bytes()


class ArchiveFiles:
    """The files of an image archive, by name.

    Each link has two candidate targets: one relative to the link's directory, and one relative to the archive's root.
    """

    def __init__(self, files: dict[str, ArchiveFile], links: dict[str, tuple[str, str]]) -> None:
        self._files = files
        self._links = links

    def __contains__(self, name: str) -> bool:
        return self._find(name) is not None

    @property
    def has_blobs(self) -> bool:
        """Whether any file is named after a digest, as image blobs are."""
        return any(_BLOB.fullmatch(name) for name in self._files)

    @property
    def has_unrelated_files(self) -> bool:
        return not all(name in _METADATA_FILES or _BLOB.fullmatch(name) for name in self._files)

    def get(self, *names: str) -> ArchiveFile:
        """Return the first file that has one of `names`, following links. Raises ArchiveError if there is none."""
        for name in names:
            file = self._find(name)
            if file is not None:
                return file
        raise ArchiveError(f"The image's manifest references {names[0][:200]!r}, which is missing from the archive.")

    def _find(self, name: str) -> ArchiveFile | None:
        for _ in range(LINKS_MAX):
            if name in self._files or name not in self._links:
                break
            relative, from_root = self._links[name]
            name = relative if relative in self._files or relative in self._links else from_root
        return self._files.get(name)


def collect(members: Iterable[ArchiveMember], directory: Path, bounds: ArchiveLimits) -> ArchiveFiles | None:
    """Copy an archive's files into a new directory.

    Returns None as soon as a member shows that the archive is a root file system. Names from the archive are never used
    as names on disk. Raises ArchiveError if the archive exceeds a limit.
    """
    directory.mkdir(mode=0o700)
    files: dict[str, ArchiveFile] = {}
    links: dict[str, tuple[str, str]] = {}
    remaining_bytes = bounds.total_bytes_max
    for count, member in enumerate(members):
        path = normalize_path(member.name, bounds)
        name = path.decode("utf-8", "replace")
        if ROOTFS_DIRECTORY.fullmatch(name.partition("/")[0]):
            return None
        if member.kind is EntryKind.FILE:  # the last duplicate wins: Jib writes a layer once per use
            files[name] = _copy_member(member, name, directory / str(count), remaining_bytes)
            remaining_bytes -= files[name].size_bytes
        elif member.kind in (EntryKind.SYMLINK, EntryKind.HARD_LINK):
            links[name] = _targets(name, member)
        elif member.kind is not EntryKind.DIRECTORY:
            return None
        if len(files) + len(links) > FILES_MAX:
            if ArchiveFiles(files, links).has_blobs:
                raise ArchiveError(f"The image archive has more than {FILES_MAX} files (at {format_name(path)}).")
            return None
    return ArchiveFiles(*_strip_top_directory(files, links))


def _strip_top_directory(
    files: dict[str, ArchiveFile], links: dict[str, tuple[str, str]]
) -> tuple[dict[str, ArchiveFile], dict[str, tuple[str, str]]]:
    """Strip the common top-level directory, in case the user archived a layout's directory instead of its contents."""
    first_name = next(iter(files), "")
    prefix = first_name.partition("/")[0] + "/"
    stripped_files = {name.removeprefix(prefix): file for name, file in files.items() if name.startswith(prefix)}
    has_manifest = OCI_INDEX in stripped_files or DOCKER_MANIFEST in stripped_files
    if len(stripped_files) < len(files) or links or not has_manifest:
        return files, links
    return stripped_files, links


def _targets(name: str, member: ArchiveMember) -> tuple[str, str]:
    text = member.target.decode("utf-8", "replace")
    from_root = posixpath.normpath(text).lstrip("/")
    if member.kind is EntryKind.HARD_LINK:
        return from_root, from_root
    return posixpath.normpath(posixpath.join(posixpath.dirname(name), text)), from_root


def _copy_member(member: ArchiveMember, name: str, path: Path, remaining_bytes: int) -> ArchiveFile:
    digest = hashlib.sha256()
    size_bytes = 0
    with path.open("xb") as file:
        for chunk in member.content:
            size_bytes += len(chunk)
            if size_bytes > remaining_bytes:
                raise ArchiveError(f"The image archive exceeds the size limit (at {format_name(name.encode())}).")
            digest.update(chunk)
            file.write(chunk)
    return ArchiveFile(name, path, f"sha256:{digest.hexdigest()}", size_bytes)
