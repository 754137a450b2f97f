"""Build a root file system on disk from the untrusted members of an archive, and list its entries.

This module and `entries.py` enforce the following rules:

- Symlinks are resolved in the in-memory list, as the kernel would resolve them in the container. On disk, an entry's
  parents are always directories that the builder created, so nothing is written through a symlink.
- A hard link must refer to an earlier entry.
- If two entries have the same path, the later one wins, as in an archive that was appended to. Two directories are
  merged.
- Devices are skipped, because each container gets its own /dev.
- Owners outside a container's ID range cannot be mapped. They become `nobody` on disk and are preserved in the list.
- Setuid and setgid bits are preserved. The programs run in a user namespace, and other users cannot access the store.
- A symlink's target is stored unchanged, wherever it points. It is only followed inside the container.

The directory must be private to this process. All checks use the in-memory list, so they hold only if no other process
modifies the directory.
"""

import os
from collections.abc import Container, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from fofoca.tar.members import ArchiveMember, EntryKind, format_name
from node.host.durable_file import closing_fd
from node.images.archive.entries import (
    CAPABILITY,
    CONTAINER_ID_MAX,
    NOBODY,
    ArchiveLimits,
    RootfsEntry,
    check_attributes,
    has_dropped_attributes,
    normalize_path,
)
from node.images.archive.links import resolve_symlinks
from node.images.errors import ArchiveError, storage_error

STANDARD_DEVICES = {
    b"dev/null": (1, 3),
    b"dev/zero": (1, 5),
    b"dev/full": (1, 7),
    b"dev/random": (1, 8),
    b"dev/urandom": (1, 9),
    b"dev/tty": (5, 0),
    b"dev/console": (5, 1),
    b"dev/ptmx": (5, 2),
}
# Mount points must exist in advance because the image is read-only. They are part of the image and its digest.
MOUNT_DIRECTORIES = {
    b"dev": 0o755,
    b"proc": 0o555,
    b"sys": 0o555,
    b"tmp": 0o1777,
    b"run": 0o755,
    b"mnt": 0o755,
    b"work": 0o755,
    b"var/tmp": 0o1777,
}
MOUNT_FILES = (b"etc/hosts", b"etc/resolv.conf")
REQUIRED_DIRECTORIES = (b"dev", b"proc", b"sys", b"tmp")
"""Mount points that every container uses and that must be directories. The other mount points may be symlinks."""
SKIPPED_KINDS = (EntryKind.CHARACTER_DEVICE, EntryKind.BLOCK_DEVICE)
DEVICES_NOTE = "skipped because containers have their own devices"
TYPICAL_ROOT_NAMES = frozenset((b"bin", b"etc", b"lib", b"sbin", b"usr", b"var"))
TYPICAL_ROOT_NAMES_MIN = 3
WRAPPED_NOTE = (
    "the root file system is inside a subdirectory, where containers cannot use it (archive its contents instead)"
)
UNWRAPPED_NOTE = "only the contents of this directory were imported"
ATTRIBUTES_NOTE = "imported without access control lists and extended attributes, which images do not store"
OWNERS_NOTE = f"owned by nobody in containers, which have no IDs above {CONTAINER_ID_MAX}"


EXAMPLES_MAX = 3


class ImportNotes:
    """A count and the first few example paths for each kind of note.

    Memory use does not grow with the number of entries.
    """

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}
        self._examples: dict[str, list[str]] = {}

    def add(self, kind: str, name: bytes) -> None:
        """Count an entry under `kind`, a phrase that the example paths follow in the note."""
        self._counts[kind] = self._counts.get(kind, 0) + 1
        examples = self._examples.setdefault(kind, [])
        if len(examples) < EXAMPLES_MAX:
            examples.append(format_name(name))

    def lines(self) -> tuple[str, ...]:
        return tuple(f"{kind}: {', '.join(self._examples[kind])}{self._more_suffix(kind)}" for kind in self._counts)

    def _more_suffix(self, kind: str) -> str:
        more = self._counts[kind] - len(self._examples[kind])
        return f" and {more} more" if more else ""


class Inode(msgspec.Struct):
    """A file system object. Hard links make several paths refer to the same inode."""

    kind: EntryKind
    mode: int
    uid: int
    gid: int
    mtime_s: int
    size_bytes: int = 0
    target: bytes = b""
    capability: bytes = b""

    def entry(self, path: bytes, first_path: bytes) -> RootfsEntry:
        """Return the entry to store for `path`. The first path in a group of hard links carries the content."""
        if path != first_path:
            return RootfsEntry(
                path, EntryKind.HARD_LINK, self.mode, self.uid, self.gid, self.mtime_s, target=first_path
            )
        return RootfsEntry(
            path=path,
            kind=self.kind,
            mode=self.mode,
            uid=self.uid,
            gid=self.gid,
            mtime_s=self.mtime_s,
            size_bytes=self.size_bytes,
            target=self.target,
            capability=self.capability,
        )


def _node_of(member: ArchiveMember) -> Inode:
    # A symlink's mode is meaningless and differs between tools.
    mode = 0o777 if member.kind is EntryKind.SYMLINK else member.mode & 0o7777
    target = member.target if member.kind is EntryKind.SYMLINK else b""
    capability = member.xattrs.get(CAPABILITY, b"") if member.kind is EntryKind.FILE else b""
    return Inode(
        kind=member.kind,
        mode=mode,
        uid=member.uid,
        gid=member.gid,
        mtime_s=member.mtime_s,
        size_bytes=0,
        target=target,
        capability=capability,
    )


class RootfsBuilder:
    """Builds a root file system one member at a time. The methods block, so call them from a thread."""

    def __init__(self, directory: Path, bounds: ArchiveLimits | None = None, *, privileged: bool | None = None) -> None:
        self._root = os.fsencode(directory)
        self._bounds = bounds or ArchiveLimits()
        # Without root, the current user owns the files, and only the list records their owners and special mode bits.
        self._privileged = os.geteuid() == 0 if privileged is None else privileged
        self._nodes: dict[bytes, Inode] = {}
        self._children: dict[bytes, dict[bytes, None]] = {}
        """The names of the children of each directory."""
        self._skipped: set[bytes] = set()
        self.notes = ImportNotes()
        self._total_bytes = 0
        self._total_entries = 0
        os.mkdir(self._root, 0o700)

    def add(self, member: ArchiveMember) -> None:
        """Create one entry. After an ArchiveError, the caller must discard the whole directory."""
        self._count_entry(member.name)
        path = normalize_path(member.name, self._bounds)
        check_attributes(member)
        if not path and member.kind is not EntryKind.DIRECTORY:
            raise ArchiveError(
                f"The root entry {format_name(member.name)} must be a directory, not a {member.kind.label}."
            )
        is_standard_device = member.kind is EntryKind.CHARACTER_DEVICE and STANDARD_DEVICES.get(path) == member.device
        if is_standard_device:
            self._skipped.add(path)
        if not path or is_standard_device:
            return
        with wrap_os_errors(member.name):
            path = self._resolve_parents(path)
            links_to_skipped = member.kind is EntryKind.HARD_LINK and self._is_skipped(self._target_of(member))
            if member.kind in SKIPPED_KINDS or links_to_skipped:
                self.notes.add(DEVICES_NOTE, path)
                self._remove(path)
                self._skipped.add(path)
                return
            self._create_parents(path)
            self._create(path, member)
        if max(member.uid, member.gid) > CONTAINER_ID_MAX and member.kind is not EntryKind.HARD_LINK:
            self.notes.add(OWNERS_NOTE, path)
        if has_dropped_attributes(member):
            self.notes.add(ATTRIBUTES_NOTE, path)

    def finish(self) -> list[RootfsEntry]:
        """Add missing mount points, set the attributes of directories, and return the entries sorted by path."""
        if not self._nodes:
            raise ArchiveError("The archive contains no files.")
        nested_root = self.find_nested_root()
        if nested_root:
            self.notes.add(WRAPPED_NOTE, nested_root)
        self._create_mount_points()
        for path in sorted(self._nodes, reverse=True):
            node = self._nodes[path]
            if node.kind is EntryKind.DIRECTORY:
                with wrap_os_errors(path):
                    self._set_attributes(path, node, unprivileged_mode=(node.mode & 0o1777) | 0o700)
        os.chmod(self._root, 0o755)  # noqa: S103 - container root, inside a private store
        os.utime(self._root, (0, 0))
        return self._entries()

    def find_nested_root(self) -> bytes:
        """Return the top-level directory that looks like a root file system if the root itself does not, or else
        b"".
        """
        top = self._children.get(b"", {})
        if TYPICAL_ROOT_NAMES & top.keys():
            return b""
        for name in top:
            children = self._children.get(name, {})
            if len(TYPICAL_ROOT_NAMES & children.keys()) >= TYPICAL_ROOT_NAMES_MIN:
                return name
        return b""

    def _resolve_parents(self, path: bytes) -> bytes:
        """Resolve the symlinks in the parents of `path`, but not in its last component."""
        directory, _, name = path.rpartition(b"/")
        if not directory or self._is_directory(directory):  # paths of existing entries contain no symlinks
            return path
        real = resolve_symlinks(directory, self._target_at)
        if real is None:
            raise ArchiveError(f"The path {format_name(path)} contains a symlink loop.")
        return normalize_path(real + b"/" + name, self._bounds)

    def _target_of(self, hard_link: ArchiveMember) -> bytes:
        return self._resolve_parents(normalize_path(hard_link.target, self._bounds))

    def _is_skipped(self, path: bytes) -> bool:
        return path in self._skipped and path not in self._nodes

    def _target_at(self, path: bytes) -> bytes | None:
        node = self._nodes.get(path)
        if node is not None and node.kind is EntryKind.SYMLINK:
            return node.target
        return None

    def _is_directory(self, path: bytes) -> bool:
        node = self._nodes.get(path)
        return node is not None and node.kind is EntryKind.DIRECTORY

    def _create_parents(self, path: bytes) -> None:
        end = path.find(b"/")
        while end >= 0:
            parent = path[:end]
            node = self._nodes.get(parent)
            if node is None:
                self._count_entry(path)
                self._create(parent, ArchiveMember(parent, EntryKind.DIRECTORY))
            elif node.kind is not EntryKind.DIRECTORY:
                raise ArchiveError(
                    f"Cannot create {format_name(path)}: its parent {format_name(parent)} is a {node.kind.label}."
                )
            end = path.find(b"/", end + 1)

    def _create(self, path: bytes, member: ArchiveMember) -> None:
        existing = self._nodes.get(path)
        if existing is not None and existing.kind is EntryKind.DIRECTORY and member.kind is EntryKind.DIRECTORY:
            self._record(path, _node_of(member))
            return
        self._remove(path)
        if member.kind is EntryKind.DIRECTORY:
            os.mkdir(self._on_disk(path), 0o700)
            self._record(path, _node_of(member))
        elif member.kind is EntryKind.FILE:
            self._create_file(path, member)
        elif member.kind is EntryKind.SYMLINK:
            self._create_symlink(path, member)
        elif member.kind is EntryKind.HARD_LINK:
            self._create_hard_link(path, member)
        else:
            self._create_fifo(path, member)

    def _record(self, path: bytes, node: Inode) -> None:
        self._nodes[path] = node
        directory, _, name = path.rpartition(b"/")
        self._children.setdefault(directory, {})[name] = None

    def _remove(self, path: bytes, spared: Container[bytes] = ()) -> bool:
        """Recursively remove `path`, except for the paths in `spared`. Return whether everything was removed."""
        children = [join_path(path, name) for name in self._children.get(path, ())]
        remaining_children = [child for child in children if not self._remove(child, spared)]
        node = self._nodes.get(path)
        if node is None:
            return not remaining_children
        if remaining_children or path in spared:
            return False
        if node.kind is EntryKind.DIRECTORY:
            os.rmdir(self._on_disk(path))
        else:
            os.unlink(self._on_disk(path))
        directory, _, name = path.rpartition(b"/")
        del self._nodes[path]
        del self._children[directory][name]
        self._children.pop(path, None)
        return True

    def _create_file(self, path: bytes, member: ArchiveMember) -> None:
        node = _node_of(member)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW
        with closing_fd(os.open(self._on_disk(path), flags, 0o600)) as file_fd:
            for chunk in member.content:
                self._count_bytes(path, len(chunk))
                node.size_bytes += len(chunk)
                _write_all(file_fd, chunk)
            os.truncate(file_fd, node.size_bytes)  # extends a file that ends in a hole
            self._set_file_attributes(file_fd, node)
        self._record(path, node)

    def _count_entry(self, name: bytes) -> None:
        self._total_entries += 1
        if self._total_entries > self._bounds.entries_max:
            raise ArchiveError(
                f"The archive has more than {self._bounds.entries_max} entries (at {format_name(name)})."
            )

    def _count_bytes(self, path: bytes, count: int) -> None:
        self._total_bytes += count
        if self._total_bytes > self._bounds.total_bytes_max:
            limit = self._bounds.total_bytes_max
            raise ArchiveError(
                f"The files exceed the limit of {limit} bytes set by images.disk_bytes_max (at {format_name(path)})."
            )

    def _set_file_attributes(self, file_fd: int, node: Inode) -> None:
        if self._privileged:
            os.fchown(file_fd, *_owners_on_disk(node))
            os.fchmod(file_fd, node.mode)
            if node.capability:
                os.setxattr(file_fd, "security.capability", _capability_on_disk(node.capability))
        else:
            os.fchmod(file_fd, node.mode & 0o777 | 0o400)
        os.utime(file_fd, (node.mtime_s, node.mtime_s))

    def _create_symlink(self, path: bytes, member: ArchiveMember) -> None:
        if not 0 < len(member.target) <= self._bounds.path_bytes_max or b"\0" in member.target:
            raise ArchiveError(
                f"The target of symlink {format_name(path)} must have 1 to {self._bounds.path_bytes_max} bytes and no "
                "NUL byte."
            )
        node = _node_of(member)
        on_disk = self._on_disk(path)
        os.symlink(node.target, on_disk)
        if self._privileged:
            os.chown(on_disk, *_owners_on_disk(node), follow_symlinks=False)
        os.utime(on_disk, (node.mtime_s, node.mtime_s), follow_symlinks=False)
        self._record(path, node)

    def _create_fifo(self, path: bytes, member: ArchiveMember) -> None:
        node = _node_of(member)
        os.mkfifo(self._on_disk(path), 0o600)
        self._set_attributes(path, node, unprivileged_mode=(node.mode & 0o777) | 0o600)
        self._record(path, node)

    def _create_hard_link(self, path: bytes, member: ArchiveMember) -> None:
        target = self._target_of(member)
        node = self._nodes.get(target)
        if node is None or node.kind is EntryKind.DIRECTORY:
            problem = "is a directory" if node else "is not an earlier entry of the archive"
            raise ArchiveError(f"{format_name(path)} is a hard link to {format_name(member.target)}, which {problem}.")
        os.link(self._on_disk(target), self._on_disk(path), follow_symlinks=False)
        self._record(path, node)

    def _set_attributes(self, path: bytes, node: Inode, unprivileged_mode: int) -> None:
        """Set a directory's or FIFO's attributes by path. The path must not be a symlink."""
        on_disk = self._on_disk(path)
        if self._privileged:
            os.chown(on_disk, *_owners_on_disk(node), follow_symlinks=False)
        os.chmod(on_disk, node.mode if self._privileged else unprivileged_mode)
        os.utime(on_disk, (node.mtime_s, node.mtime_s))

    def _create_mount_points(self) -> None:
        for name, mode in MOUNT_DIRECTORIES.items():
            path = self._resolve_parents(name)
            node = self._nodes.get(path)
            if node is None:
                self.add(ArchiveMember(path, EntryKind.DIRECTORY, mode))
                continue
            is_allowed_symlink = node.kind is EntryKind.SYMLINK and path not in REQUIRED_DIRECTORIES
            if node.kind is not EntryKind.DIRECTORY and not is_allowed_symlink:
                raise ArchiveError(
                    f"{format_name(path)} is a {node.kind.label}. It must be a directory, because containers use it "
                    "as a mount point."
                )
        for name in MOUNT_FILES:
            path = self._resolve_parents(name)
            node = self._nodes.get(path)
            if node is not None and node.kind is EntryKind.SYMLINK:
                # resolv.conf is often a symlink, which cannot serve as a mount point.
                self._remove(path)
                node = None
            if node is None:
                self.add(ArchiveMember(path, EntryKind.FILE, 0o644))
            elif node.kind is not EntryKind.FILE:
                raise ArchiveError(f"{format_name(path)} is a {node.kind.label}. It must be a regular file.")

    def _entries(self) -> list[RootfsEntry]:
        first_path: dict[int, bytes] = {}
        entries = []
        for path in sorted(self._nodes):
            node = self._nodes[path]
            first = first_path.setdefault(id(node), path)
            entries.append(node.entry(path, first))
        return entries

    def _on_disk(self, path: bytes) -> bytes:
        return self._root + b"/" + path


def join_path(directory: bytes, name: bytes) -> bytes:
    """Join a directory and a name. The root directory is b""."""
    return directory + b"/" + name if directory else name


def _capability_on_disk(capability: bytes) -> bytes:
    """Return a file capability without its "effective" flag, the lowest bit of its first byte.

    With that flag, the kernel refuses to execute a program if the container lacks one of its capabilities. Debian's
    `ping` has CAP_NET_RAW but works without it. The flag grants nothing under no_new_privs, which only system
    containers lack. The image's listing keeps the original value, so digests and exports do not change.
    """
    return bytes([capability[0] & ~1]) + capability[1:]


def _owners_on_disk(node: Inode) -> tuple[int, int]:
    uid = node.uid if node.uid <= CONTAINER_ID_MAX else NOBODY
    gid = node.gid if node.gid <= CONTAINER_ID_MAX else NOBODY
    return uid, gid


def _write_all(file_fd: int, chunk: bytes) -> None:
    if chunk.startswith(b"\0") and not chunk.strip(b"\0"):  # a hole, as in lastlog
        os.lseek(file_fd, len(chunk), os.SEEK_CUR)
        return
    view = memoryview(chunk)
    while view:
        view = view[os.write(file_fd, view) :]


@contextmanager
def wrap_os_errors(name: bytes) -> Iterator[None]:
    """Convert an OSError into an error that includes the entry's name."""
    try:
        yield
    except OSError as error:
        raise storage_error(format_name(name), error) from error
