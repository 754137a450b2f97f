"""Identify and measure the directories that store user volumes. These functions block.

A path does not identify a volume. An unmounted disk leaves an empty mount point, and a provisioning script can create
the same path on a reinstalled host. The registry therefore records the fingerprint of each volume's directory. Another
directory at that path counts as the volume only if it has files, which means that an operator has restored them.
"""

import ctypes
import os
import stat
import struct
import subprocess
from collections.abc import Iterable
from contextlib import aclosing
from pathlib import Path
from typing import BinaryIO

import trio
from msgspec.structs import replace

from node.base import logs
from node.base.processes import start_process
from node.host.durable_file import sync_directory
from node.volumes import staging
from node.volumes.registry import UserVolume, new_id

_AT_FDCWD = -100
_STATX_TYPE_INO_BTIME = 0x1 | 0x100 | 0x800
_STATX = struct.Struct("=28xH2xQ40xqI164x")
"""The mode, inode number and birth time in `struct statx`."""
_libc = ctypes.CDLL(None, use_errno=True)

log = logs.get("volumes")


def fingerprint(path: Path) -> str:
    """Return a directory's inode number and birth time, or "" if there is no directory at `path`.

    Unlike a device number, these survive a reboot. Unlike a marker file, they are not copied to another disk.
    """
    buffer = ctypes.create_string_buffer(_STATX.size)
    if _libc.statx(_AT_FDCWD, bytes(path), 0, _STATX_TYPE_INO_BTIME, buffer):
        return ""
    mode, inode, seconds, nanoseconds = _STATX.unpack(buffer.raw)
    if not stat.S_ISDIR(mode):
        return ""
    return f"{inode:x}-{seconds:x}.{nanoseconds:x}"


def is_present(root: Path, entry: UserVolume) -> bool:
    """Return whether the directory at a volume's path is the volume, or a restored copy of it."""
    path = root / entry.key
    current = fingerprint(path)
    if not current:
        return False
    if entry.fingerprint in ("", current):
        return True
    try:
        with os.scandir(path) as files:
            return any(file.name != "lost+found" for file in files)  # mkfs creates it on a blank disk
    except OSError:
        return False


def is_recorded(root: Path, entry: UserVolume) -> bool:
    """Return whether a volume's entry is complete, and describes the directory that is at its path now."""
    return bool(entry.created and entry.id and entry.fingerprint) and entry.fingerprint == fingerprint(root / entry.key)


def record(root: Path, entries: Iterable[UserVolume], *, replaced: bool) -> list[UserVolume]:
    """Return updated entries for the volumes that are present, after making sure that they survive a power cut.

    `replaced` means that the agent has just installed the directories, so that they count even if they are empty.
    """
    recorded = []
    for entry in entries:
        current = fingerprint(root / entry.key)
        if not current or not (replaced or is_present(root, entry)):
            continue
        try:
            sync_directory(root / entry.owner)
            sync_directory(root)
        except OSError as error:
            log.warning("cannot flush a volume's directory", volume=entry.key, why=str(error))
            continue
        if entry.fingerprint not in ("", current) and not replaced:
            log.warning("another directory with files has replaced a volume, and is used from now on", volume=entry.key)
        recorded.append(
            replace(entry, created=True, id=entry.id or new_id(), fingerprint=current, revision=entry.revision + 1)
        )
    return recorded


def volume_paths(directory: Path) -> list[Path]:
    """Return the directories, OWNER/NAME, of the volumes that are stored in `directory`."""
    return list(directory.glob("[!.]*/[!.]*"))


async def sizes(directory: Path) -> dict[str, int]:
    """Return the disk usage of each volume in bytes. Files may disappear during the scan."""
    paths = await trio.to_thread.run_sync(
        lambda: [*volume_paths(directory), *directory.glob(f"*/{staging.INSTANCE}*")], abandon_on_cancel=True
    )
    return {f"{path.parent.name}/{path.name}": await size_of(path) for path in paths}


async def size_of(path: Path) -> int:
    """Return the disk usage of a volume in bytes, or 0 if it does not exist."""
    # A walk in Python would take the interpreter lock from the event loop once per file.
    command = ["find", "-H", str(path), "-mindepth", "1", "!", "-type", "d", "-printf", "%b %n %D:%i\n"]
    try:
        async with aclosing(await start_process(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)) as find:
            assert find.stdout is not None
            os.set_blocking(find.stdout.fileno(), True)
            lines = os.fdopen(os.dup(find.stdout.fileno()), "rb")
            blocks = await trio.to_thread.run_sync(_count_blocks, lines, abandon_on_cancel=True)
    except OSError as error:
        log.warning("cannot measure a volume", directory=str(path), why=str(error))
        return 0
    return blocks * 512


def _count_blocks(listing: BinaryIO) -> int:
    """Return the number of 512-byte blocks that the listed files use, and close the listing.

    Each line is `BLOCKS LINKS DEVICE:INODE`. A file with several hard links counts once.
    """
    total = 0
    linked: dict[bytes, int] = {}
    with listing:
        for line in listing:
            blocks, links, inode = line.split()
            if links == b"1":
                total += int(blocks)
            else:
                linked[inode] = int(blocks)
    return total + sum(linked.values())
