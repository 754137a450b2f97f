"""Report the file operations in a task's work directory to `Saves`, from inotify and /proc. All methods block."""

import ctypes
import fnmatch
import os
import stat
import struct
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path, PurePath
from typing import NamedTuple

from node.containers.allocations.live_artifacts import is_open_for_writing, pinned, sample
from node.host import process_tree
from node.host.durable_file import closing_fd
from scheduler.executor.saves import NAMES_MAX, Mode, Saves
from scheduler.model.spec.files import INTERNAL_PATH

_MODIFY, _CLOSE_WRITE, _MOVED_FROM, _MOVED_TO, _CREATE, _DELETE = _MASKS = 0x2, 0x8, 0x40, 0x80, 0x100, 0x200
_OVERFLOW, _IGNORED, _EXCLUDE_UNLINKED, _IS_DIRECTORY = 0x4000, 0x8000, 0x4000000, 0x40000000
_HEADER = struct.Struct("iIII")
_QUEUE_BYTES = 1 << 20
_libc = ctypes.CDLL(None, use_errno=True)


class _Event(NamedTuple):
    mask: int
    name: str
    cookie: int = 0


def is_selected(name: str, patterns: Iterable[str], *, or_parent: bool = False) -> bool:
    """Return whether a path matches a pattern or is below a match. With `or_parent`, it can also lead to one."""
    parts = name.split("/")
    return not INTERNAL_PATH.match(name) and any(
        (or_parent or len(parts) >= len(wanted))
        and all(part == each or fnmatch.fnmatchcase(part, each) for part, each in zip(parts, wanted, strict=False))
        for wanted in (PurePath(pattern).parts for pattern in patterns)
    )


class ArtifactWatch:
    """Watches the directories that can contain artifacts. Files that match `logs` are ignored.

    If the kernel refuses a watch, no operations are reported, because some of them would show a wrong order.
    """

    def __init__(self, directory: Path, patterns: Sequence[str], logs: Sequence[str], saves: Saves) -> None:
        self._directory = directory
        self._patterns = patterns
        self._logs = logs
        self._saves = saves
        self._descriptor: int = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._watched: dict[int, str] = {}
        self._samples: dict[str, tuple[int, bytes]] = {}
        self._searched, self._searched_s = set[str](), 0.0
        self._add("")

    @property
    def is_blind(self) -> bool:
        return self._descriptor < 0

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = -1

    def poll(self, pids: Iterable[int]) -> None:
        """Report the operations since the last call. `pids` has the task's first processes."""
        events = self._read()
        names = {event.name for event in events if event.mask & (_MODIFY | _CLOSE_WRITE)}
        growths = {name: self._growth(name) for name in names}
        later = self._read()
        closes = Counter(event.name for event in events if event.mask & _CLOSE_WRITE)
        # The content describes an operation only if no other one has followed it.
        for name in {event.name for event in later} | {name for name, count in closes.items() if count > 1}:
            size_bytes, *_ = sample(self._directory, name, 0) or (0,)
            growths[name] = size_bytes, growths.get(name, (0, 0))[1] or 0
        self._report(events + later, growths)
        unknown = [name for name, mode in self._saves.open_names.items() if mode is None]
        # A search can miss a process that has just started, so it is repeated.
        if not self._searched.issuperset(unknown) or (unknown and abs(self._saves.now_s - self._searched_s) >= 1):
            self._searched, self._searched_s = set(unknown), self._saves.now_s
            for name, mode in self._modes(pids, unknown).items():
                self._saves.set_mode(name, mode)

    def _report(self, events: list[_Event], growths: dict[str, tuple[int, int | None]]) -> None:
        saves = self._saves
        sources = {event.cookie: event.name for event in events if event.mask & _MOVED_FROM}
        renames = {event.cookie for event in events if event.mask & _MOVED_TO}
        for mask, name, cookie in events:
            if mask & _OVERFLOW:
                saves.lose_order()
            elif mask & _CREATE:
                saves.create(name, is_directory=bool(mask & _IS_DIRECTORY))
            elif mask & _MOVED_TO:
                saves.rename(sources.get(cookie, ""), name)
            elif mask & _DELETE or (mask & _MOVED_FROM and cookie not in renames):
                saves.remove(name)
            elif mask & _MODIFY or (mask & _CLOSE_WRITE and name not in saves.open_names):  # It may have been mapped.
                saves.write(name, *growths.get(name, (0, 0)))
            if mask & _CLOSE_WRITE:
                saves.close(name)

    def _read(self) -> list[_Event]:
        events = []
        for watch, mask, cookie, child in self._queue():
            name = f"{self._watched.get(watch, '')}/{child}".removeprefix("/")
            if mask & _IGNORED:
                self._watched.pop(watch, None)
            elif mask & _OVERFLOW:
                self._add("")
                events.append(_Event(mask, ""))
            elif watch in self._watched and not (INTERNAL_PATH.match(name) or is_selected(name, self._logs)):
                events.append(_Event(mask, name, cookie))
                events += self._consequences(mask, name)
        return events if self._descriptor >= 0 else []

    def _queue(self) -> Iterator[tuple[int, int, int, str]]:
        data, offset = b"", 0
        with suppress(BlockingIOError):
            data = os.read(self._descriptor, _QUEUE_BYTES) if self._descriptor >= 0 else b""
        while offset < len(data):
            watch, mask, cookie, length = _HEADER.unpack_from(data, offset)
            offset += _HEADER.size + length
            yield watch, mask, cookie, os.fsdecode(data[offset - length : offset].rstrip(b"\0"))

    def _consequences(self, mask: int, name: str) -> list[_Event]:
        """Follow a directory, and return the operations that the kernel does not report."""
        if mask & (_CREATE | _MOVED_TO | _DELETE):
            self._samples.pop(name, None)
        if not mask & _IS_DIRECTORY:
            return [_Event(_CLOSE_WRITE, name)] if mask & _CREATE and self._is_link(name) else []
        if mask & _MOVED_FROM:
            self._watched = {
                watch: path for watch, path in self._watched.items() if not f"{path}/".startswith(f"{name}/")
            }
        files = self._add(name) if mask & (_CREATE | _MOVED_TO) else []
        if not mask & _CREATE:
            return []
        if sum(not is_open for *_, is_open in files) > 1:
            self._saves.lose_order(has_missed=False)
        closed = _MODIFY | _CLOSE_WRITE
        return [
            event
            for _, file, is_open in sorted(files)
            for event in (_Event(_CREATE, file), _Event(_MODIFY if is_open else closed, file))
        ]

    def _is_link(self, name: str) -> bool:
        with suppress(OSError), pinned(self._directory, name) as path:
            status = path.lstat()
            return not stat.S_ISREG(status.st_mode) or status.st_nlink > 1
        return False

    def _add(self, top: str) -> list[tuple[int, str, bool]]:
        """Watch a directory and those below it. Return their files, each with its ctime and whether it is open."""
        files, pending = [], [top]
        while pending and self._descriptor >= 0:
            name = pending.pop()
            if name and (is_selected(name, self._logs) or not is_selected(name, self._patterns, or_parent=True)):
                continue
            with (
                suppress(OSError),  # The task has moved or deleted it, which is another event.
                pinned(self._directory, name or ".") as path,
                closing_fd(os.open(path, os.O_DIRECTORY | os.O_NOFOLLOW)) as descriptor,
            ):
                link = f"/proc/self/fd/{descriptor}"
                watch = _libc.inotify_add_watch(self._descriptor, link.encode(), sum(_MASKS) | _EXCLUDE_UNLINKED)
                if watch < 0 or len(self._watched) > NAMES_MAX:
                    self.close()
                self._watched[watch] = name
                for entry in list(os.scandir(link)):
                    child = f"{name}/{entry.name}".removeprefix("/")
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(child)
                    elif top and entry.is_file(follow_symlinks=False) and not is_selected(child, self._logs):
                        with suppress(OSError):
                            changed_ns = entry.stat(follow_symlinks=False).st_ctime_ns
                            files.append((changed_ns, child, is_open_for_writing(Path(entry.path))))
        return files

    def _growth(self, name: str) -> tuple[int, int | None]:
        """Return a file's size and its growth, as `Saves.write` takes them."""
        received = self._saves.received.get(name)
        former_bytes, former = self._samples.pop(name, (received.size_bytes if received else 0, b""))
        if (found := sample(self._directory, name, former_bytes)) is None:
            return 0, 0
        size_bytes, at_former_size, checksum = found
        if len(self._samples) < NAMES_MAX:
            self._samples[name] = size_bytes, checksum
        if size_bytes < former_bytes or former not in (b"", at_former_size):
            return size_bytes, None
        return size_bytes, size_bytes - former_bytes if former else 0

    def _modes(self, pids: Iterable[int], names: list[str]) -> dict[str, Mode]:
        """Return the ways in which the task's processes have these files open."""
        inodes = {}
        for name in names:
            with suppress(OSError), pinned(self._directory, name) as path:
                inodes[PurePath(name).name, path.lstat().st_ino] = name
        modes: dict[str, Mode] = {}
        for pid in {each for first in pids for each in process_tree.tree(first)}:
            for link in Path(f"/proc/{pid}/fd").glob("*"):
                # The name comes first, because the status of another file can hang on a network file system.
                with suppress(OSError):
                    base = link.readlink().name
                    if any(base == each for each, _ in inodes) and (name := inodes.get((base, link.stat().st_ino), "")):
                        flags = int(Path(f"/proc/{pid}/fdinfo/{link.name}").read_text().split()[3], 8)
                        modes[name] = min(
                            modes.get(name, Mode.OTHER), _mode(link.name, flags), key=lambda mode: mode.value
                        )
        return modes


def _mode(descriptor: str, flags: int) -> Mode:
    if flags & os.O_ACCMODE == os.O_RDONLY:
        return Mode.OTHER
    if descriptor == "2":
        return Mode.STDERR
    if flags & os.O_APPEND:
        return Mode.APPEND
    if flags & os.O_ACCMODE != os.O_WRONLY:  # A database also stays open, but changes anywhere.
        return Mode.OTHER
    return Mode.STDOUT if descriptor == "1" else Mode.WRITE_ONLY
