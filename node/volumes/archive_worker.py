"""Write a volume to stdout as a tar archive, or extract an archive from stdin into a volume.

    python -I -S archive_worker.py pack|unpack|merge DIRECTORY [ADVICE]

`unpack` fills a new directory, which the caller deletes on failure. `merge` changes a volume completely or not at all.
With ADVICE, the worker fails instead of losing data, and ends its error with that text.

Archives are untrusted, and tasks can change a volume concurrently. The process therefore makes the volume its root
directory, and retains only the capabilities that it needs to restore files. It uses only the standard library and
`fofoca.tar`, and loads them first, because a later import would read from the volume.

The last line on stderr is the error if the exit code is 1. The other lines are warnings.
"""

import ctypes
import errno
import os
import resource
import shutil
import signal
import stat
import struct
import sys
import tarfile
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import IO

if __name__ == "__main__":  # With -I and -S, the path contains only the standard library.
    sys.path.append(os.path.normpath(os.path.join(__file__, "../../..")))

from fofoca.tar.extraction import create, decode_path, temporary_beside
from fofoca.tar.members import ArchiveMember, EntryKind, NotATar, TarError
from fofoca.tar.reader import TarReader

BLOCK_BYTES = 256 << 10
MEMORY_BYTES_MAX = 2 << 30
SEGMENTS_MAX = 32_000_000
"""The limit on the data regions of a sparse file. Disk images can have millions."""
ID_MAX = 65_535
NOBODY = 65_534
XATTR = "SCHILY.xattr."
XATTR_PREFIXES = ("user.", "system.posix_acl_", "security.capability")
"""The extended attributes that a container can set."""
CAPABILITIES = sum(1 << capability for capability in (0, 1, 3, 4, 31))
"""CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_FOWNER, CAP_FSETID and CAP_SETFCAP."""
CAPABILITY_VERSION = 0x20080522
PR_SET_PDEATHSIG = 1
SIGKILL = 9
DEFAULT_ACL = "system.posix_acl_default"
PENDING = ".fofoca-pending-import"
"""The directory in which a merge stores the new and the replaced files. The process cannot write outside the volume."""
TYPES = {
    stat.S_IFREG: tarfile.REGTYPE,
    stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE,
    stat.S_IFIFO: tarfile.FIFOTYPE,
    stat.S_IFCHR: tarfile.CHRTYPE,
    stat.S_IFBLK: tarfile.BLKTYPE,
}

Converter = Callable[[tarfile.TarInfo], bool]
warnings: Counter[str] = Counter()
refusal_advice = ""


class TransferError(Exception):
    """The archive cannot be written or extracted. The message is shown to the user."""


def _lose(text: str) -> None:
    """Refuse or report a loss of something that a task could have used."""
    if refusal_advice:
        raise TransferError(f"the copy would be inexact: {text}. {refusal_advice}")
    warnings[text] += 1


def confine(directory: str) -> None:
    """Restrict this process to `directory`, and make it exit with the agent."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0)
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    os.chroot(directory)
    os.chdir("/")
    sys.path.clear()
    # The header has the version and the PID, where 0 is this process. The data has the effective, permitted and
    # inheritable sets, first for the capabilities 0 to 31 and then for the higher ones.
    header = ctypes.create_string_buffer(struct.pack("Ii", CAPABILITY_VERSION, 0))
    if libc.capset(header, struct.pack("6I", CAPABILITIES, CAPABILITIES, 0, 0, 0, 0)):
        raise OSError(ctypes.get_errno(), "cannot drop capabilities")


def pack(output: IO[bytes], directory: str = ".", convert: Converter = lambda entry: True) -> None:
    """Write a directory as a POSIX tar archive, with GNU tar's extensions for holes and attributes.

    `convert` may change each member's header, and returns False to omit the member.
    """
    links: dict[tuple[int, int], str] = {}
    pending = [directory]
    size = 0
    while pending:
        path = pending.pop()
        try:
            status = os.lstat(path)
            if stat.S_ISDIR(status.st_mode):
                pending += [f"{path}/{name}" for name in sorted(os.listdir(path), reverse=True)]
            if stat.S_IFMT(status.st_mode) in TYPES:  # tar cannot represent sockets
                size += sum(map(output.write, _member(path, status, links, convert)))
        except FileNotFoundError:  # raised before any part of the member is written
            _lose("files that were deleted during the export are omitted")
    end_marker_bytes = 2 * tarfile.BLOCKSIZE
    padding_bytes = -(size + end_marker_bytes) % tarfile.RECORDSIZE
    output.write(bytes(end_marker_bytes + padding_bytes))
    output.flush()


def _member(
    path: str, status: os.stat_result, links: dict[tuple[int, int], str], convert: Converter
) -> Iterator[bytes]:
    entry = tarfile.TarInfo(path)
    entry.type = TYPES[stat.S_IFMT(status.st_mode)]
    entry.mode = stat.S_IMODE(status.st_mode)
    entry.uid = status.st_uid
    entry.gid = status.st_gid
    entry.mtime = int(status.st_mtime)
    entry.devmajor = os.major(status.st_rdev)
    entry.devminor = os.minor(status.st_rdev)
    seconds, nanoseconds = divmod(abs(status.st_mtime_ns), 10**9)
    if nanoseconds:
        sign = "-" if status.st_mtime_ns < 0 else ""
        headers = {"mtime": f"{sign}{seconds}.{nanoseconds:09}"}
    else:
        headers = {}
    entry.pax_headers = headers | _read_attributes(path)
    inode = (status.st_dev, status.st_ino)
    if inode in links:
        entry.type = tarfile.LNKTYPE
        entry.linkname = links[inode]
    elif entry.issym():
        entry.linkname = os.readlink(path)
    if not convert(entry):
        return
    if entry.isreg():
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb", buffering=0) as file:
            yield from _regular_file(entry, file.fileno(), status.st_size)
    else:
        yield entry.tobuf(tarfile.PAX_FORMAT, "utf-8")
    if status.st_nlink > 1 and not entry.isdir():
        links.setdefault(inode, path)


def _read_attributes(path: str) -> dict[str, str]:
    try:
        return {
            XATTR + name: os.getxattr(path, name, follow_symlinks=False).decode("utf-8", "surrogateescape")
            for name in os.listxattr(path, follow_symlinks=False)
            if name.startswith(XATTR_PREFIXES)
        }
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return {}


def _regular_file(entry: tarfile.TarInfo, file: int, size: int) -> Iterator[bytes]:
    extents = list(_extents(file, size))
    entry.size = sum(length for _, length in extents)
    if entry.size < size:
        extents.append((size, 0))
        table = b"%d\n" % len(extents)
        table += b"".join(b"%d\n%d\n" % extent for extent in extents)
        table += bytes(-len(table) % tarfile.BLOCKSIZE)
        entry.pax_headers = {
            **entry.pax_headers,
            "GNU.sparse.major": "1",
            "GNU.sparse.minor": "0",
            "GNU.sparse.name": entry.name,
            "GNU.sparse.realsize": str(size),
        }
        entry.name = "./GNUSparseFile.0/data"
        entry.size += len(table)
        # Python misreads a sparse member whose size is in a PAX record, so the size goes into a GNU header.
        records = tarfile.TarInfo.create_pax_global_header(entry.pax_headers)[tarfile.BLOCKSIZE :]
        extended = tarfile.TarInfo("./PaxHeader")
        extended.type = tarfile.XHDTYPE
        extended.size = len(records.rstrip(b"\0"))
        fits_ustar = entry.size < 8**11 and entry.mtime >= 0  # A ustar size has 11 octal digits.
        header = entry.tobuf(tarfile.USTAR_FORMAT if fits_ustar else tarfile.GNU_FORMAT)
        yield extended.tobuf(tarfile.USTAR_FORMAT) + records + header + table
    else:
        yield entry.tobuf(tarfile.PAX_FORMAT, "utf-8")
    for start, length in extents:
        for offset in range(start, start + length, BLOCK_BYTES):
            count = min(BLOCK_BYTES, start + length - offset)
            block = os.pread(file, count, offset)
            if len(block) < count:
                _lose("parts of files that shrank during the export are filled with zeros")
            yield block.ljust(count, b"\0")
    yield bytes(-entry.size % tarfile.BLOCKSIZE)


def _extents(file: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each part of a file that is not a hole."""
    end = 0
    while end < size:
        try:
            start = os.lseek(file, end, os.SEEK_DATA)
            end = min(size, os.lseek(file, start, os.SEEK_HOLE))
        except OSError as error:
            if error.errno != errno.ENXIO:  # the rest is a hole
                raise
            return
        if start < end:
            yield start, end - start


def unpack(source: IO[bytes]) -> None:
    """Extract an archive into the current directory, and flush it to disk."""
    directories: list[tuple[str, ArchiveMember]] = []
    for member in TarReader(source, segments_max=SEGMENTS_MAX).members():
        path = _relative(member.name)
        try:
            os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
            if member.kind is EntryKind.DIRECTORY:
                _make_directory(path)
                directories.append((path, member))
            else:
                _replace(member, path)
        except OSError as error:
            raise TransferError(f"{path}: {error.strerror}") from None
    for path, member in directories:  # last, because new entries change a directory's time and inherit its ACL
        _restore_metadata(path, member)
    _flush()


class Merge:
    """Extracts an archive over the files in the current directory, which running tasks may have mounted.

    No file is replaced until the whole archive is on disk. If a replacement fails or the process receives SIGTERM, the
    earlier replacements are undone.
    """

    def __init__(self) -> None:
        self._entries: list[tuple[str, EntryKind, str]] = []
        """The path, kind and source of each member. The source is a pending file or the target of a hard link."""
        self._directories: list[tuple[str, ArchiveMember]] = []
        self._undo: list[Callable[[], None]] = []

    def run(self, source: IO[bytes]) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        if os.path.lexists(PENDING):
            shutil.rmtree(PENDING)
        os.mkdir(PENDING, 0o700)
        try:
            for member in TarReader(source, segments_max=SEGMENTS_MAX).members():
                self._receive(member)
            _flush()
            self._commit()
        finally:
            root_status = os.stat(".")  # The removal would change the time of the volume's root.
            shutil.rmtree(PENDING)
            os.utime(".", ns=(root_status.st_atime_ns, root_status.st_mtime_ns))
        _flush()

    def _receive(self, member: ArchiveMember) -> None:
        path = _relative(member.name)
        if path.split("/")[0] == PENDING:
            warnings["the temporary files of an interrupted import are omitted"] += 1
        elif member.kind is EntryKind.DIRECTORY:
            self._directories.append((path, member))
            self._entries.append((path, member.kind, ""))
        elif member.kind is EntryKind.HARD_LINK:
            self._entries.append((path, member.kind, _relative(member.target)))
        elif not _omit_device(member):
            pending = f"{PENDING}/{len(self._entries)}"
            try:
                _adopt_default_acl(path)
                create(member, pending)
                _restore_metadata(pending, member)
            except OSError as error:
                raise TransferError(f"{path}: {error.strerror}") from None
            self._entries.append((path, member.kind, pending))

    def _commit(self) -> None:
        try:
            for path, kind, source in self._entries:
                try:
                    self._install(path, kind, source)
                except OSError as error:
                    raise TransferError(f"{path}: {error.strerror}") from None
            for path, member in self._directories:
                _restore_metadata(path, member)
        except BaseException:
            self._roll_back()
            raise

    def _roll_back(self) -> None:
        failure = None
        for undo in reversed(self._undo):
            try:
                undo()
            except OSError as error:  # A task has changed the path. The other files can still be restored.
                failure = error
        if failure is not None:
            raise TransferError(f"it failed, and not all of its changes could be undone ({failure}). Repeat it")

    def _install(self, path: str, kind: EntryKind, source: str) -> None:
        if signal.SIGTERM in signal.sigpending():
            raise TransferError("the import was cancelled")
        self._make_parents(path)
        former = f"{PENDING}/{len(self._undo)}.old"
        if kind is EntryKind.DIRECTORY:
            if _is_directory(path):
                return
            if os.path.lexists(path):
                os.rename(path, former)
                self._undo.append(partial(os.rename, former, path))
            self._make_directory(path)
            return
        _refuse_directory(path)
        if kind is EntryKind.HARD_LINK:
            link = f"{PENDING}/{len(self._undo)}.link"
            os.link(source, link, follow_symlinks=False)
            source = link
        exists = os.path.lexists(path)
        if exists:
            os.link(path, former, follow_symlinks=False)  # After a rename, tasks would briefly find no file.
        os.replace(source, path)
        undo = partial(os.replace, former, path) if exists else partial(os.unlink, path)
        self._undo.append(undo)

    def _make_parents(self, path: str) -> None:
        parent = os.path.dirname(path)
        if parent and not os.path.isdir(parent):
            self._make_parents(parent)
            self._make_directory(parent)

    def _make_directory(self, path: str) -> None:
        os.mkdir(path)
        self._undo.append(partial(os.rmdir, path))


def _adopt_default_acl(path: str) -> None:
    """Make the next pending file inherit the ACL that it would inherit at `path`."""
    parent = os.path.dirname(path)
    while parent and not os.path.isdir(parent):
        parent = os.path.dirname(parent)
    parent = os.path.join(parent, ".")
    if XATTR + DEFAULT_ACL in _read_attributes(parent):
        os.setxattr(PENDING, DEFAULT_ACL, os.getxattr(parent, DEFAULT_ACL))
    elif XATTR + DEFAULT_ACL in _read_attributes(PENDING):
        os.removexattr(PENDING, DEFAULT_ACL)


def _flush() -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.syncfs(os.open(".", os.O_RDONLY)):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _relative(name: bytes) -> str:
    path = os.path.normpath(decode_path(name).lstrip("/"))
    if path.split("/")[0] == "..":
        raise TransferError(f"{decode_path(name)} would be extracted outside the volume")
    return path


def _is_directory(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _make_directory(path: str) -> None:
    if not _is_directory(path):
        if os.path.lexists(path):
            os.unlink(path)
        os.mkdir(path)


def _refuse_directory(path: str) -> None:
    if _is_directory(path):
        raise TransferError(
            f"{path} is a file in the archive, but a directory in the volume. Remove the directory, or import into a "
            "new volume"
        )


def _omit_device(member: ArchiveMember) -> bool:
    """Return whether a member is a device, and add a warning if it is."""
    if member.kind is EntryKind.BLOCK_DEVICE or any(member.device):  # overlayfs marks a deleted file with device 0:0
        warnings["devices are omitted, because a volume cannot contain them"] += 1
        return True
    return False


def _replace(member: ArchiveMember, path: str) -> None:
    """Create an entry under a temporary name and then rename it, because an archive can contain a path twice."""
    _refuse_directory(path)
    if _omit_device(member):
        return
    with temporary_beside(path) as temporary:
        if member.kind is EntryKind.HARD_LINK:
            create(member, temporary, _relative(member.target))
        else:
            create(member, temporary)
            _restore_metadata(temporary, member)
        os.replace(temporary, path)


def _restore_metadata(path: str, member: ArchiveMember) -> None:
    uid = member.uid if 0 <= member.uid <= ID_MAX else NOBODY
    gid = member.gid if 0 <= member.gid <= ID_MAX else NOBODY
    mode = member.mode
    if uid != member.uid or gid != member.gid:
        _lose(f"owners and groups above {ID_MAX} are replaced by {NOBODY}")
        mode &= ~(stat.S_ISUID | stat.S_ISGID)
    os.lchown(path, uid, gid)
    if member.kind is not EntryKind.SYMLINK:
        os.chmod(path, mode)
    for name, value in member.xattrs.items():
        _restore_attribute(path, decode_path(name), value)
    if member.has_text_acl and not any(name.startswith(b"system.posix_acl_") for name in member.xattrs):
        _lose("ACLs in text form are omitted. To keep them, use `tar --xattrs --xattrs-include='*'`")
    os.utime(path, ns=(member.mtime_ns, member.mtime_ns), follow_symlinks=False)


def _restore_attribute(path: str, name: str, value: bytes) -> None:
    if not name.startswith(XATTR_PREFIXES):
        warnings["extended attributes that a container cannot set are omitted"] += 1
        return
    try:
        os.setxattr(path, name, value, follow_symlinks=False)
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.EPERM, errno.EINVAL):
            raise
        _lose("extended attributes that the file system refused are omitted")


def main(action: str, directory: str, advice: str = "") -> int:
    global refusal_advice
    refusal_advice = advice
    os.umask(0o022)
    try:
        confine(directory)
        if action == "pack":
            pack(sys.stdout.buffer)
        elif action == "merge":
            Merge().run(sys.stdin.buffer)
        else:
            unpack(sys.stdin.buffer)
    except OSError as error:
        reason = f"{error.filename}: {error.strerror}" if error.filename else str(error.strerror)
    except TransferError as error:
        reason = str(error)
    except NotATar:
        reason = "the input is not a tar archive. Check the archive with `tar -t`"
    except TarError as error:
        reason = str(error)[:1].lower() + str(error)[1:].removesuffix(".")
    except (ValueError, OverflowError, MemoryError, RecursionError) as error:
        reason = f"the archive is truncated or damaged ({str(error) or type(error).__name__})"
    else:
        sys.stderr.writelines(f"{text} ({count:,})\n" for text, count in warnings.items())
        return 0
    print(" ".join(reason[:1000].splitlines()), file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
