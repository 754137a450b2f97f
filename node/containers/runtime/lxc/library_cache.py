"""Add a device driver's libraries to a container's copy of glibc's /etc/ld.so.cache.

This replaces the CDI hook `update-ldcache`, which runs ldconfig as root on the image's files. Programs need the cache
if they replace LD_LIBRARY_PATH, or if they locate the driver with `ldconfig -p`.
"""

import os
import re
import struct
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from node.base import logs
from node.containers.runtime.lxc.host_user import write_file
from node.host.devices.cdi import HostFile, is_library
from node.host.mounts.mount_points import make_file_points
from node.images.stack import locate, merged_directories, real_path

CACHE = "/etc/ld.so.cache"
CONFIGURATION = "/etc/ld.so.conf.d/00-fofoca-driver.conf"
CACHE_BYTES_MAX = 2 << 20
NAME_BYTES_MAX = 255
MAGIC = b"glibc-ld.so.cache1.1"
OLD_MAGIC = b"ld.so-1.7.0"
HEADER = struct.Struct("=20sIIB3xI12x")
"""The magic string, the number of entries, the size of the strings, the byte order and the offset of the extensions."""
ENTRY = struct.Struct("=iIIIQ")
SECTION = struct.Struct("=IIII")
"""An extension's tag, flags, offset and size."""
WORD = struct.Struct("=I")
SECTIONS_MAX = 8
CPU_LEVELS_TAG = 1
"""The extension that lists the offsets of names such as x86-64-v3."""
FLAGS_BY_MACHINE = {3: 0x0003, 21: 0x0503, 62: 0x0303, 183: 0x0A03}
"""An entry's flags by ELF machine: i386, ppc64, x86-64 and AArch64."""

log = logs.get("devices")


class _Entry(NamedTuple):
    flags: int
    name_offset: int
    path_offset: int
    kernel_version: int = 0
    cpu_features: int = 0


def add_libraries(delta: Path, images: tuple[Path, ...], files: Iterable[HostFile], owner: tuple[int, int]) -> None:
    """Write the images' cache to the layer `delta`, with the libraries among `files`. Raises OSError on failure."""
    candidates = ((file.target, _flags(file.path)) for file in files if is_library(file.target))
    libraries = [(target, flags) for target, flags in candidates if flags]
    if not libraries:
        return
    try:
        write_file(delta / CACHE[1:], extended(_read_cache(images), libraries), 0o644, owner)
    except (ValueError, struct.error) as error:
        log.warning("cannot add the driver to an image's library cache", image=str(images[0]), why=str(error))


def add_directories(delta: Path, lowers: tuple[Path, ...], files: Iterable[HostFile], owner: tuple[int, int]) -> None:
    """List the libraries' directories, so that they stay in the cache when the container runs ldconfig."""
    directories = dict.fromkeys(os.path.dirname(file.target) for file in files if is_library(file.target))
    if not directories or not merged_directories(lowers, os.path.dirname(CONFIGURATION)):
        return
    if real_path(lowers, CONFIGURATION) == CONFIGURATION[1:] and locate(lowers, CONFIGURATION) is None:
        make_file_points(delta, lowers, [(Path(os.devnull), CONFIGURATION)], owner)
        write_file(delta / CONFIGURATION[1:], os.fsencode("\n".join((*directories, ""))), 0o644, owner)


def _flags(library: Path) -> int:
    """Return the flags of a library's entry, or 0 if it is not an ELF file for a known machine."""
    if not library.is_file():
        return 0
    with library.open("rb") as file:
        header = file.read(20)  # up to and including e_machine, the two bytes at offset 18
    if not header.startswith(b"\x7fELF"):
        return 0
    return FLAGS_BY_MACHINE.get(int.from_bytes(header[18:], "little"), 0)


def _read_cache(images: tuple[Path, ...]) -> bytes:
    path = locate(images, CACHE)
    if path is None or not path.is_file():
        return b""
    if path.stat().st_size > CACHE_BYTES_MAX:
        raise ValueError(f"the cache is larger than {CACHE_BYTES_MAX >> 20} MiB")
    return path.read_bytes()


def extended(cache: bytes, libraries: Sequence[tuple[str, int]]) -> bytes:
    """Return a cache with more libraries, given as paths and flags. They take precedence over existing entries.

    Raises ValueError or struct.error if the cache is damaged.
    """
    has_old_table = cache.startswith(OLD_MAGIC)  # Before glibc 2.32, a table in an older format comes first.
    if has_old_table:
        cache = cache[cache.index(MAGIC) :]
    data = bytearray(cache or HEADER.pack(MAGIC, 0, 0, 0, 0))
    magic, count, _, byte_order, extensions_offset = HEADER.unpack_from(data)
    table_end = HEADER.size + count * ENTRY.size
    if magic != MAGIC or table_end > len(data):
        raise ValueError("the cache has an unknown format")
    entries = []
    for path, flags in libraries:
        encoded = os.fsencode(path)
        path_offset = len(data)
        name_offset = path_offset + encoded.rfind(b"/") + 1  # the name is the tail of the path
        entries.append(_Entry(flags, name_offset, path_offset))
        data += encoded + b"\0"
    entries += map(_Entry._make, ENTRY.iter_unpack(data[HEADER.size : table_end]))
    entries.sort(key=lambda entry: _sort_key(data, entry.name_offset), reverse=True)
    shift = len(libraries) * ENTRY.size  # The table grows, which moves everything after it.
    if extensions_offset and not has_old_table:
        extensions_offset = _shift_extensions(data, extensions_offset, shift)
    else:
        extensions_offset = 0
    header = HEADER.pack(MAGIC, len(entries), len(data) - table_end, byte_order, extensions_offset)
    table = b"".join(ENTRY.pack(flags, name + shift, path + shift, *rest) for flags, name, path, *rest in entries)
    return header + table + bytes(data[table_end:])


def _sort_key(data: bytearray, offset: int) -> bytes:
    """Return the key for the loader's binary search, in which numbers compare by value and above other characters."""
    name_end = data.index(0, offset, offset + NAME_BYTES_MAX + 1)
    name = bytes(data[offset:name_end])
    # Each number loses its leading zeros, and is prefixed with 0xFF and its length.
    return re.sub(rb"0*(\d+)", lambda number: bytes((0xFF, len(number[1]))) + number[1], name)


def _shift_extensions(data: bytearray, start: int, shift: int) -> int:
    """Add `shift` to all offsets in the extensions, and return their new start."""
    (count,) = WORD.unpack_from(data, start + WORD.size)
    if count > SECTIONS_MAX:
        raise ValueError("the cache has too many extensions")
    for number in range(count):
        position = start + 2 * WORD.size + number * SECTION.size
        tag, flags, offset, size = SECTION.unpack_from(data, position)
        SECTION.pack_into(data, position, tag, flags, offset + shift, size)
        if tag == CPU_LEVELS_TAG:
            for word_offset in range(offset, offset + size, WORD.size):
                (name_offset,) = WORD.unpack_from(data, word_offset)
                WORD.pack_into(data, word_offset, name_offset + shift)
    return start + shift
