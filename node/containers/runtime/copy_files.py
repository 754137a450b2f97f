"""Copy files into and out of a container as a tar stream, from inside the container's mount namespace.

    python -I -S copy_files.py PID GROUP UID:GID[:GROUP...] get|put PATH
    python -I -S copy_files.py 0 get|put PATH

PID is the container's init process. GROUP is a part of its cgroup path, which is verified after the namespaces have
been opened. The ids are those of the copying user inside the container. With PID 0, the script works on the host
itself.

Inside the namespace only the container's files are visible, so its symlinks and mounts cannot lead anywhere else.

The script uses only the standard library and `fofoca.tar`, and loads them before it changes namespaces. Afterwards
nothing may be imported, and the C library must not load name service modules, because they would come from the
container. Users and groups are therefore handled only by number.
"""

import contextlib
import errno
import os
import stat
import sys
import tarfile
from collections.abc import Iterator

if __name__ == "__main__":  # With -I and -S, the path contains only the standard library.
    sys.path.append(os.path.normpath(os.path.join(__file__, "../../../..")))

from fofoca.tar.extraction import copy_into, decode_path, rename_top
from fofoca.tar.members import ArchiveMember, EntryKind, NotATar, TarError
from fofoca.tar.reader import TarReader
from node.containers.runtime.join_namespaces import join

BLOCK_BYTES = 64 * 1024


def get(path: str) -> None:
    """Write the file or directory tree at `path` to stdout as a tar whose entries start with the path's base name.

    Named pipes are included only if `path` ends with "/.", as in a volume export.
    """
    source = path.rstrip("/") or "/"
    kind = stat.S_IFMT(os.lstat(source).st_mode)
    if kind not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
        raise OSError("not a regular file or directory")
    with tarfile.open(fileobj=sys.stdout.buffer, mode="w|", bufsize=BLOCK_BYTES, format=tarfile.PAX_FORMAT) as tar:
        tar.add(source, arcname=os.path.basename(source) or ".", filter=lambda member: _filter_entry(member, source))


def _filter_entry(entry: tarfile.TarInfo, source: str) -> tarfile.TarInfo | None:
    """Keep files, directories and links, and the named pipes of a directory's contents. Omit devices."""
    if entry.isfifo() and source.endswith("/."):
        return entry
    if entry.isreg() or entry.isdir() or entry.issym() or entry.islnk():
        return entry
    return None


def put(path: str) -> None:
    """Extract a tar with one top-level entry from stdin: into `path` if it is a directory, and otherwise as `path`."""
    directory, name = (path, "") if os.path.isdir(path) or path.endswith("/") else os.path.split(path)
    directories: list[tuple[str, ArchiveMember]] = []
    for member in TarReader(sys.stdin.buffer).members():
        if name:
            rename_top(member, name)
        try:
            target = copy_into(directory or "/", member, _restore_attributes)
        except OSError as error:
            target = os.path.join(directory or "/", decode_path(member.name).lstrip("/"))
            if not error.strerror or os.path.normpath(target) == os.path.normpath(path):
                raise
            # `main` prints only the destination, which does not identify the entry.
            raise OSError(error.errno, f"{os.path.relpath(target, path)}: {error.strerror}") from None
        if member.kind is EntryKind.DIRECTORY:
            attributes = ArchiveMember(b"", member.kind, member.mode, member.uid, member.gid, member.mtime_ns)
            directories.append((os.path.realpath(target), attributes))
    for target, member in reversed(directories):  # last, because new entries need write access and change the time
        _restore_attributes(target, member)


def _restore_attributes(path: str, member: ArchiveMember) -> None:
    """Set an entry's time and mode. If the copying user is root, also set its owner and full mode, as tar does.

    A setuid or setgid bit is restored only if the file has the owner or group that the archive specifies.
    """
    mode = member.mode & 0o755
    if member.kind is EntryKind.DIRECTORY:  # in a project directory, later files must get the project's group
        mode |= os.lstat(path).st_mode & stat.S_ISGID
    if os.geteuid() == 0:
        with _unless_unchangeable():
            os.lchown(path, member.uid, member.gid)
        actual = os.lstat(path)
        mode = member.mode
        if actual.st_uid != member.uid:
            mode &= ~stat.S_ISUID
        if actual.st_gid != member.gid:
            mode &= ~stat.S_ISGID
    if not os.path.islink(path):
        with _unless_unchangeable():
            os.chmod(path, mode)
    with _unless_unchangeable():
        os.utime(path, ns=(member.mtime_ns, member.mtime_ns), follow_symlinks=False)


@contextlib.contextmanager
def _unless_unchangeable() -> Iterator[None]:
    """Leave an attribute as it is if the entry is another user's or read-only, or if the value is out of range."""
    try:
        with contextlib.suppress(OverflowError):
            yield
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EACCES, errno.EROFS, errno.ENOTSUP, errno.EINVAL):
            raise


def main(arguments: list[str]) -> int:
    pid = int(arguments.pop(0))
    try:
        os.umask(0o022)
        tarfile.pwd = tarfile.grp = None  # type: ignore[attr-defined]
        if pid:
            group = arguments.pop(0)
            ids = arguments.pop(0)
            join(pid, group, ids, ("user", "mnt"))
        operation = {"get": get, "put": put}[arguments[0]]
        operation(path=arguments[1])
        sys.stdout.buffer.flush()
    except NotATar as error:
        print(f"{arguments[-1]}: {error} If it is compressed, decompress it first.", file=sys.stderr)
        return 1
    except (OSError, TarError, tarfile.TarError) as error:
        print(f"{arguments[-1]}: {getattr(error, 'strerror', None) or error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
