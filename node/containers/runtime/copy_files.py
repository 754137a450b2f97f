"""Copy files into and out of a container as a tar stream, from inside the container's mount namespace.

    python -I -S copy_files.py PID GROUP UID:GID[:GROUP...] get|put PATH
    python -I -S copy_files.py 0 get|put PATH

PID is the container's init process. GROUP is a part of its cgroup path, which is verified after the namespaces have
been opened. The ids are those of the copying user inside the container. With PID 0, the script works on the host
itself.

Inside the namespace only the container's files are visible, so its symlinks and mounts cannot lead anywhere else.

The script uses only the standard library and loads all of it before it changes namespaces. Afterwards nothing may be
imported, and the C library must not load name service modules, because they would come from the container. Users and
groups are therefore handled only by number.
"""

import contextlib
import ctypes
import errno
import os
import shutil
import stat
import sys
import tarfile
from collections.abc import Iterator

CLONE_NEWNS, CLONE_NEWUSER = 0x00020000, 0x10000000
PR_SET_DUMPABLE, PR_SET_PDEATHSIG, SIGKILL = 4, 1, 9
BLOCK_BYTES = 64 * 1024


def enter(pid: int, group: str, ids: str) -> None:
    """Join a container's user and mount namespaces, and switch to one of its users."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0)
    namespaces = [(os.open(f"/proc/{pid}/ns/{name}", os.O_RDONLY), kind) for name, kind in KINDS]
    with open(f"/proc/{pid}/cgroup") as file:
        if group not in file.read():
            raise ProcessLookupError("the container has exited")
    for descriptor, kind in namespaces:
        current = os.stat(f"/proc/self/ns/{'user' if kind == CLONE_NEWUSER else 'mnt'}")
        if os.fstat(descriptor).st_ino != current.st_ino and libc.setns(descriptor, kind) < 0:
            raise OSError(ctypes.get_errno(), "cannot join the container")
        os.close(descriptor)
    uid, gid, *groups = map(int, ids.split(":"))
    os.setgroups(groups)
    os.setresgid(gid, gid, gid)
    os.setresuid(uid, uid, uid)
    libc.prctl(PR_SET_DUMPABLE, 0, 0, 0, 0)


KINDS = (("user", CLONE_NEWUSER), ("mnt", CLONE_NEWNS))


def get(path: str) -> None:
    """Write the file or directory tree at `path` to stdout as a tar whose entries start with the path's base name.

    Named pipes are included only if `path` ends with "/.", as in a volume export. Released versions of `fofoca cp`
    fail on them.
    """
    source = path.rstrip("/") or "/"
    kind = stat.S_IFMT(os.lstat(source).st_mode)
    if kind not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
        raise OSError("not a regular file or directory")
    with tarfile.open(fileobj=sys.stdout.buffer, mode="w|", bufsize=BLOCK_BYTES, format=tarfile.PAX_FORMAT) as tar:
        tar.add(source, arcname=os.path.basename(source) or ".", filter=lambda each: _filter_entry(each, source))


def _filter_entry(entry: tarfile.TarInfo, source: str) -> tarfile.TarInfo | None:
    """Keep files, directories and links, and the named pipes of a directory's contents. Omit devices."""
    if entry.isfifo() and source.endswith("/."):
        return entry
    return entry if entry.isreg() or entry.isdir() or entry.issym() or entry.islnk() else None


class StrictEntry(tarfile.TarInfo):
    """An entry that requires the end-of-archive marker. By default, any unreadable header ends an archive silently."""

    @classmethod
    def fromtarfile(cls, tar: tarfile.TarFile) -> "StrictEntry":
        try:
            return super().fromtarfile(tar)
        except tarfile.HeaderError as error:
            if tar.offset == 0 or isinstance(error, tarfile.EOFHeaderError):  # type: ignore[attr-defined]
                raise
            raise tarfile.ReadError(f"the archive is truncated or damaged at byte {tar.offset}") from None


def put(path: str) -> None:
    """Extract a tar with one top-level entry from stdin: into `path` if it is a directory, and otherwise as `path`."""
    directory, name = (path, "") if _is_directory(path) or path.endswith("/") else os.path.split(path)
    directory_times: list[tuple[str, float]] = []
    with tarfile.open(fileobj=sys.stdin.buffer, mode="r|", bufsize=BLOCK_BYTES, tarinfo=StrictEntry) as tar:
        for entry in tar:
            if name:
                _, slash, below = entry.name.partition("/")
                entry.name = name + slash + below
                if entry.islnk():
                    entry.linkname = f"{name}/{entry.linkname.partition('/')[2]}"
            target, mode = os.path.join(directory or "/", entry.name.lstrip("/")), entry.mode
            try:
                _replace(tar, entry, directory or "/")
            except OSError as error:
                if not error.strerror or os.path.normpath(target) == os.path.normpath(path):
                    raise
                # `main` prints only the destination, which does not identify the entry.
                raise OSError(error.errno, f"{os.path.relpath(target, path)}: {error.strerror}") from None
            _restore_mode(target, mode, entry)
            if entry.isdir():
                directory_times.append((target, entry.mtime))
            elif entry.issym():
                _restore_time(target, entry.mtime)
    for target, mtime in directory_times:  # Creating a directory's entries has changed its time.
        _restore_time(target, mtime)


def _restore_mode(path: str, mode: int, entry: tarfile.TarInfo) -> None:
    """Give an extracted entry its full mode if the copying user is root, as tar does.

    A setuid or setgid bit is restored only if the file has the owner or group that the archive specifies.
    """
    if os.geteuid() != 0:
        return
    actual = os.lstat(path)
    if actual.st_uid != entry.uid:
        mode &= ~stat.S_ISUID
    if actual.st_gid != entry.gid:
        mode &= ~stat.S_ISGID
    if not stat.S_ISLNK(actual.st_mode) and stat.S_IMODE(actual.st_mode) != stat.S_IMODE(mode):
        with _unless_unchangeable():
            os.chmod(path, stat.S_IMODE(mode))


def _restore_time(path: str, mtime: float) -> None:
    with _unless_unchangeable(), contextlib.suppress(OverflowError):
        os.utime(path, (mtime, mtime), follow_symlinks=False)


@contextlib.contextmanager
def _unless_unchangeable() -> Iterator[None]:
    """Leave the attributes of an existing entry as they are if it belongs to another user or is mounted read-only."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EACCES, errno.EROFS, errno.ENOTSUP):
            raise


def _replace(tar: tarfile.TarFile, entry: tarfile.TarInfo, directory: str) -> None:
    """Extract an entry under a temporary name, and rename it when it is complete.

    A failed copy thus leaves the old file intact, other hard links keep their content, and a symlink is replaced
    instead of followed.
    """
    name = entry.name.lstrip("/")
    target = os.path.join(directory, name)
    if entry.isdir() or not (entry.isfifo() or _is_replaceable(target)):
        _extract(tar, entry, directory)
        return
    entry.name = os.path.join(os.path.dirname(name), f".fofoca-copy-{os.urandom(8).hex()}")
    temporary = os.path.join(directory, entry.name)
    try:
        _extract(tar, entry, directory)
        _rename(temporary, target)
    except tarfile.TarError as error:
        raise tarfile.TarError(str(error).replace(os.path.basename(temporary), os.path.basename(name))) from None
    finally:
        if os.path.lexists(temporary):
            os.unlink(temporary)


def _is_replaceable(path: str) -> bool:
    """Return False for a device or a pipe, and for a file in a read-only directory. These are written in place."""
    if os.path.islink(path) or not os.path.exists(path):
        return True
    return os.path.isfile(path) and os.access(os.path.dirname(path), os.W_OK)


def _rename(source: str, target: str) -> None:
    try:
        os.replace(source, target)
    except OSError as error:
        if error.errno not in (errno.EBUSY, errno.EPERM) or os.path.islink(source) or os.path.islink(target):
            raise
        shutil.copyfile(source, target)  # The target is a mount point, or another user's file in a sticky directory.


def _extract(tar: tarfile.TarFile, entry: tarfile.TarInfo, directory: str) -> None:
    """Extract an entry without setuid or setgid bits, and never outside `directory`.

    Python 3.11.4 and later have a tar filter that does this.
    """
    if hasattr(tarfile, "tar_filter"):
        tar.extract(entry, directory, filter="tar")
        return
    entry.name = entry.name.lstrip("/")
    entry.mode &= 0o755
    top, path = os.path.realpath(directory), os.path.realpath(os.path.join(directory, entry.name))
    if os.path.commonpath((top, path)) != top:
        raise tarfile.TarError(f"{entry.name} would be extracted to {path}, which is outside the destination")
    tar.extract(entry, directory)


def _is_directory(path: str) -> bool:
    try:
        return stat.S_ISDIR(os.stat(path).st_mode)
    except OSError:
        return False


def main(arguments: list[str]) -> int:
    pid = int(arguments.pop(0))
    try:
        os.umask(0o022)
        tarfile.pwd = tarfile.grp = None  # type: ignore[attr-defined]
        if pid:
            enter(pid, arguments.pop(0), arguments.pop(0))
        {"get": get, "put": put}[arguments[0]](arguments[1])
        sys.stdout.buffer.flush()
    except (OSError, tarfile.TarError) as error:
        print(f"{arguments[-1]}: {getattr(error, 'strerror', None) or error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
