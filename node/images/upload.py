"""Stream a local directory or tar archive for upload as an image.

The receiving node validates the content. Memory use is limited to a few chunks.
"""

import io
import os
import stat
import sys
import tarfile
import threading
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from fofoca.local_system import IS_WINDOWS, file_status, user_id
from fofoca.tar.header import checksum_matches
from node.base.errors import InvalidValue
from node.images.archive.decompress import CORRUPTION_ERRORS, HEAD_BYTES, decompressed

CHUNK_BYTES = 256 * 1024
_SKIPPED_TYPES = (tarfile.CHRTYPE, tarfile.BLKTYPE)
_CAPABILITY = "security.capability"


def read(path: Path) -> Iterator[bytes]:
    """Return the chunks of a tar of a directory, or of an existing tar archive. `-` means standard input.

    Raises InvalidValue immediately if the path is neither.
    """
    try:
        if path.is_dir():
            os.listdir(path)  # Fail now if the directory is unreadable.
            return _stream_directory(path)
        source = sys.stdin.buffer if str(path) == "-" else path.open("rb")
        first_chunk = source.read(CHUNK_BYTES)  # a pipe can only be read once
        _check_archive(path, first_chunk)
        return _stream_file(first_chunk, source, path)
    except OSError as error:
        raise _invalid_path(path, f"Cannot read the directory or tar archive: {error.strerror or error}.") from None


def _invalid_path(path: Path, expected: str) -> InvalidValue:
    return InvalidValue("path", str(path), expected)


def _check_archive(path: Path, first_chunk: bytes) -> None:
    """Raise InvalidValue if the file is clearly not a tar archive. The receiving node performs the full validation."""
    if first_chunk.startswith(b"hsqs"):
        raise _invalid_path(path, "This is a squashfs file. Unpack it with `unsquashfs` and import the directory.")
    try:
        head = decompressed(io.BytesIO(first_chunk), first_chunk[:HEAD_BYTES]).read(HEAD_BYTES)
    except EOFError:
        if len(first_chunk) < CHUNK_BYTES:
            raise _invalid_path(path, "The archive is truncated.") from None
        return  # The first compressed block is longer than the chunk.
    except (*CORRUPTION_ERRORS, OSError) as error:
        raise _invalid_path(path, f"The archive is damaged: {error}.") from None
    if len(head) < HEAD_BYTES or not checksum_matches(head):
        raise _invalid_path(path, "Use a directory or a tar archive (uncompressed, gzip, bzip2, xz or zstd).")


def _stream_file(first_chunk: bytes, source: BinaryIO, path: Path) -> Iterator[bytes]:
    try:
        with source:
            yield first_chunk
            while chunk := source.read(CHUNK_BYTES):
                yield chunk
    except OSError as error:
        raise _invalid_path(path, f"Cannot read the file: {error.strerror or error}.") from None


def _stream_directory(path: Path) -> Iterator[bytes]:
    reader, writer = os.pipe()
    errors: list[OSError] = []

    def write() -> None:
        try:
            with os.fdopen(writer, "wb") as pipe, tarfile.open(fileobj=pipe, mode="w|", bufsize=CHUNK_BYTES) as tar:
                tar.add(path, arcname=".", filter=partial(_normalize_entry, path))
        except BrokenPipeError:
            pass  # the reader stopped and reports its own error
        except OSError as error:
            errors.append(error)

    thread = threading.Thread(target=write, daemon=True)
    thread.start()
    with os.fdopen(reader, "rb") as pipe:
        while chunk := pipe.read(CHUNK_BYTES):
            yield chunk
    thread.join()
    if errors:
        detail = f"{errors[0].filename}: {errors[0].strerror}" if errors[0].filename else errors[0]
        raise _invalid_path(path, f"All files must be readable and must not change during the upload ({detail}).")


def _normalize_entry(root: Path, entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Skip devices, and assign the importing user's files to root in the image."""
    if entry.type in _SKIPPED_TYPES:
        return None
    if user_id() != 0 and entry.uid == user_id():
        entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    if IS_WINDOWS:
        entry.mode = stat.S_IMODE(file_status(root / entry.name).st_mode)
    if sys.platform == "linux" and entry.isreg():
        with suppress(OSError):  # most files have none
            capability = os.getxattr(root / entry.name, _CAPABILITY, follow_symlinks=False)
            entry.pax_headers = {f"SCHILY.xattr.{_CAPABILITY}": capability.decode("utf-8", "surrogateescape")}
    return entry
