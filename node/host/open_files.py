"""Measure the disk usage of processes that no directory scan reveals.

A deleted file occupies its disk for as long as a process has it open or mapped. All functions block, and skip
processes that exit meanwhile.
"""

import os
import stat
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

BLOCK_BYTES = 512


def deleted_file_usage(processes: Mapping[str, Iterable[int]], disk: Path, *, files: bool) -> Counter[str]:
    """Return the deleted files on the file system of `disk` that each group of processes holds, in bytes or as a count.

    A file that several groups hold counts once, preferably for a group that has opened it for writing.
    """
    holders: dict[int, tuple[str, int]] = {}
    for name, pids in processes.items():
        for link in _links_to_deleted_files(pids):
            with suppress(OSError):  # The file has been closed.
                file = os.stat(link)
                if file.st_nlink or not stat.S_ISREG(file.st_mode) or not _is_on_disk(link, disk):
                    continue
                if file.st_ino not in holders or os.lstat(link).st_mode & stat.S_IWUSR:
                    holders[file.st_ino] = name, 1 if files else file.st_blocks * BLOCK_BYTES
    amounts: Counter[str] = Counter()
    for name, amount in holders.values():
        amounts[name] += amount
    return amounts


def written_bytes(pids: Iterable[int]) -> int:
    """Return the bytes that the processes and their exited children have written to any disk."""
    total = 0
    for pid in pids:
        with suppress(OSError):  # The process has exited, or the kernel has no I/O accounting.
            counters = Path(f"/proc/{pid}/io").read_text()
            _, _, rest = counters.partition("\nwrite_bytes: ")
            value, _, _ = rest.partition("\n")
            total += int(value or 0)
    return total


def _links_to_deleted_files(pids: Iterable[int]) -> Iterator[str]:
    for pid in pids:
        for directory in (f"/proc/{pid}/fd", f"/proc/{pid}/map_files"):
            with suppress(OSError):  # The process has exited.
                yield from filter(_is_deleted, [f"{directory}/{entry}" for entry in os.listdir(directory)])


def _is_deleted(link: str) -> bool:
    """Check only the link's text, which does not access the file's own, possibly remote, file system."""
    try:
        return os.readlink(link).endswith(" (deleted)")
    except OSError:  # The file has been closed.
        return False


def _is_on_disk(link: str, disk: Path) -> bool:
    """Compare the sizes of the file systems, because an overlay has its own device number but reports its disk's."""
    file_status = os.statvfs(link)
    disk_status = os.statvfs(disk)
    return (file_status.f_blocks, file_status.f_frsize) == (disk_status.f_blocks, disk_status.f_frsize)
