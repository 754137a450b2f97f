"""Build a view of a volume: a directory tree with the state that the volume had during a short pause.

    python -I -S view_worker.py VOLUME SCRATCH SINCE_UNIX_NS THRESHOLD_BYTES

The view has a copy of each file that may differ from the live snapshot, which restic stores between `scan` and
`capture`. Every other file is a placeholder, which has the original's size and metadata but no data.

Each line on stdin names a method of `View`, and its result is a line on stdout. Any error ends the process. Tasks
change the volume concurrently, so VOLUME must be on a mount that follows no symbolic links.
"""

import ctypes
import errno
import gc
import os
import shutil
import stat
import struct
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

ROOT = b"."
COPY_BYTES_MAX = 4 << 30
"""Above this size, restic is likely to read the files faster than the disk writes their copies."""
FREE_BYTES_MIN = 1 << 30
"""A view takes at most half of the free space above this reserve, because the tasks write to the same disk."""
_VANISHED = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EINVAL, errno.ENODATA)
"""The errors for a file or an attribute that a task has just deleted or replaced."""
_IN_MOVE_SELF = 0x800
_IN_DONT_FOLLOW = 0x2000000
_OVERFLOW = -1
_libc = ctypes.CDLL(None, use_errno=True)


class Entry(NamedTuple):
    """The metadata of a file of any type. Every change to a file, including a rename, sets its ctime."""

    inode: int
    ctime_ns: int
    mtime_ns: int
    mode: int
    uid: int
    gid: int
    size_bytes: int
    links: int
    device: int
    target: bytes
    attributes: tuple[tuple[str, bytes], ...]


class RenameWatch:
    """Proves with inotify that directories have not moved. Times cannot distinguish a rename from a new entry."""

    def __init__(self) -> None:
        self._descriptor = _libc.inotify_init1(os.O_NONBLOCK)
        self._watches: dict[bytes, int] = {}
        self._triggered: set[int] = set()
        # The limit is shared with all other processes of root.
        self._watches_max = int(Path("/proc/sys/fs/inotify/max_user_watches").read_text()) // 4

    def add(self, path: bytes) -> None:
        """Watch a directory if the limits permit it."""
        if len(self._watches) < self._watches_max:
            watch = _libc.inotify_add_watch(self._descriptor, path, _IN_MOVE_SELF | _IN_DONT_FOLLOW)
            if watch >= 0:
                self._watches[path] = watch

    def unmoved(self) -> set[bytes]:
        """Return the watched directories that were neither renamed nor deleted."""
        with suppress(BlockingIOError):  # All events have been read.
            while self._watches:
                events = struct.iter_unpack("iIII", os.read(self._descriptor, 1 << 16))
                self._triggered.update(watch for watch, _mask, _cookie, _name_length in events)
        if _OVERFLOW in self._triggered:
            return set()
        return {path for path, watch in self._watches.items() if watch not in self._triggered}


class View:
    """The view of the current directory, at `scratch/view`. The file system was synced after `since_ns`."""

    def __init__(self, scratch: bytes, since_ns: int, threshold_bytes: int = 0) -> None:
        self._reserve_bytes = max(FREE_BYTES_MIN, threshold_bytes)
        self._view = scratch + b"/view/"
        self._copies = scratch + b"/copies/"
        self._since_ns = since_ns
        self._watch = RenameWatch()
        self._settled: dict[bytes, Entry] = {}
        """The entries that `scan` found unchanged since the sync. Any later write changes their ctime."""
        self._contents: dict[bytes, list[bytes]] = {}
        """The paths that `scan` found in each directory, so that the pause lists only changed directories."""
        self._captured: dict[bytes, Entry] = {}
        """The state during the pause. A directory precedes its contents."""
        self._copied: dict[int, bytes] = {}
        """The inodes of the changed regular files, each with one of its paths."""

    def scan(self) -> int:
        """Record the metadata while the tasks run. Return the number of entries. A missed entry counts as changed."""
        pending = [ROOT]
        while pending:
            path = pending.pop()
            try:
                status = os.lstat(path)
                if stat.S_ISDIR(status.st_mode):
                    self._watch.add(path)
                    self._contents[path] = _list_directory(path)
                    pending.extend(self._contents[path])
                if status.st_ctime_ns < self._since_ns:
                    self._settled[path] = _read_entry(path, status)
            except OSError as error:
                if error.errno not in _VANISHED:
                    raise
        return len(self._settled)

    def capture(self) -> int:
        """Copy the changed files of the frozen volume. Return the number of changed entries. This can be repeated."""
        changed = self._find_changes()
        self._copied = {status.st_ino: path for path, status in changed.items() if stat.S_ISREG(status.st_mode)}
        if os.path.exists(self._copies):
            shutil.rmtree(self._copies)
        os.mkdir(self._copies)
        if changed:
            self._require_space(sum(changed[path].st_blocks * 512 for path in self._copied.values()))
        for inode, path in self._copied.items():
            _copy_data(path, self._copies + b"%d" % inode)
            # A write to a mapped page that is already dirty sets no time. With a new ctime, the next backup reads
            # the file instead of taking it from this backup's live snapshot.
            status = changed[path]
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)
        return len(changed)

    def _find_changes(self) -> dict[bytes, os.stat_result]:
        self._captured = {}
        changed = {}
        unmoved = self._watch.unmoved()

        def record(path: bytes, status: os.stat_result, may_have_moved: bool) -> None:
            entry = None if may_have_moved else self._settled.get(path)
            if entry is None or entry.ctime_ns != status.st_ctime_ns or entry.inode != status.st_ino:
                entry = _read_entry(path, status)
                changed[path] = status
            self._captured[path] = entry

        root = os.lstat(ROOT)
        record(ROOT, root, may_have_moved=False)
        pending = [(ROOT, False)]
        while pending:
            directory, may_have_moved = pending.pop()
            paths = _list_directory(directory) if directory in changed else self._contents[directory]
            for path in paths:
                status = os.lstat(path)
                record(path, status, may_have_moved)
                if stat.S_ISDIR(status.st_mode):
                    if status.st_dev != root.st_dev:
                        raise OSError("it spans several file systems")
                    # While a directory was elsewhere, restic may have stored other files under the same paths.
                    is_suspect = path in changed and directory in changed and path not in unmoved
                    pending.append((path, may_have_moved or is_suspect))
        return changed

    def _require_space(self, copy_bytes: int) -> None:
        if copy_bytes > COPY_BYTES_MAX:
            raise OSError(f"the changed files exceed {COPY_BYTES_MAX >> 30} GiB")
        disk = os.statvfs(self._copies)
        needed_bytes = copy_bytes + len(self._captured) * 4096
        lacks_inodes = disk.f_files > 0 and 2 * len(self._captured) > disk.f_favail
        if lacks_inodes or 2 * needed_bytes > disk.f_bavail * disk.f_frsize - self._reserve_bytes:
            raise OSError("the disk has too little free space for a copy of the changed files")

    def add_placeholders(self) -> int:
        """Create the view without the changed files. Return the number of placeholders."""
        count = 0
        path_by_inode: dict[int, bytes] = {}
        for path, entry in self._captured.items():
            if entry.inode in self._copied:
                continue
            target = self._view + path
            if stat.S_ISDIR(entry.mode):
                os.mkdir(os.path.normpath(target))
            elif entry.inode in path_by_inode:
                os.link(path_by_inode[entry.inode], target, follow_symlinks=False)
            else:
                _create_placeholder(target, entry)
                if entry.links > 1:
                    path_by_inode[entry.inode] = target
            if stat.S_ISREG(entry.mode):
                count += 1
        return count

    def add_copies(self) -> int:
        """Complete the view. Return the number of copies."""
        for path, entry in self._captured.items():
            if entry.inode in self._copied:
                os.link(self._copies + b"%d" % entry.inode, self._view + path)
        shutil.rmtree(self._copies)
        # Directories come last, because a new entry would change their mtime and inherit their default ACL.
        for path, entry in self._captured.items():
            if stat.S_ISDIR(entry.mode) or entry.inode in self._copied:
                _set_metadata(self._view + path, entry)
        return len(self._copied)


def _list_directory(directory: bytes) -> list[bytes]:
    return [directory + b"/" + name for name in os.listdir(directory)]


def _attribute_names(path: bytes) -> list[str]:
    try:
        return os.listxattr(path, follow_symlinks=False)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return []


def _read_entry(path: bytes, status: os.stat_result) -> Entry:
    link_target = os.readlink(path) if stat.S_ISLNK(status.st_mode) else b""
    return Entry(
        inode=status.st_ino,
        ctime_ns=status.st_ctime_ns,
        mtime_ns=status.st_mtime_ns,
        mode=status.st_mode,
        uid=status.st_uid,
        gid=status.st_gid,
        size_bytes=status.st_size,
        links=status.st_nlink,
        device=status.st_rdev,
        target=link_target,
        attributes=tuple((name, os.getxattr(path, name, follow_symlinks=False)) for name in _attribute_names(path)),
    )


def _copy_data(path: bytes, copy: bytes) -> None:
    """Copy the contents of a regular file, and preserve its holes."""
    # Without O_NONBLOCK, this would wait for a frozen task that holds a lease.
    source = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    with open(source, "rb", buffering=0), open(copy, "xb", buffering=0) as target:
        target.truncate(os.fstat(source).st_size)
        offset = 0
        while True:
            try:
                offset = os.lseek(source, offset, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                return  # No data follows the offset.
            end = os.lseek(source, offset, os.SEEK_HOLE)
            target.seek(offset)
            offset += os.sendfile(target.fileno(), source, offset, end - offset)


def _create_placeholder(path: bytes, entry: Entry) -> None:
    if stat.S_ISLNK(entry.mode):
        os.symlink(entry.target, path)
    else:
        os.mknod(path, stat.S_IFMT(entry.mode), entry.device)
    if stat.S_ISREG(entry.mode):
        os.truncate(path, entry.size_bytes)
    _set_metadata(path, entry)


def _set_metadata(path: bytes, entry: Entry) -> None:
    os.lchown(path, entry.uid, entry.gid)  # This clears set-user-ID bits and capabilities, so it comes first.
    for name, value in entry.attributes:
        os.setxattr(path, name, value, follow_symlinks=False)
    if not stat.S_ISLNK(entry.mode):
        os.chmod(path, stat.S_IMODE(entry.mode))
    os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns), follow_symlinks=False)


def main(volume: bytes, scratch: bytes, since_ns: bytes, threshold_bytes: bytes) -> None:
    gc.disable()  # The entries have no cycles, and a collection would extend the pause.
    scratch = os.path.abspath(scratch)
    os.chdir(volume)
    os.makedirs(scratch, mode=0o700)
    if "system.posix_acl_default" in _attribute_names(scratch):
        os.removexattr(scratch, "system.posix_acl_default")
    view = View(scratch, int(since_ns), int(threshold_bytes))
    for line in sys.stdin:
        method = getattr(view, line.strip())
        os.write(sys.stdout.fileno(), b"%d\n" % method())


if __name__ == "__main__":
    try:
        main(*map(os.fsencode, sys.argv[1:]))
    except OSError as failure:
        sys.exit(str(failure))
