"""Tests that a malicious archive is rejected entirely, that the error names the entry, and that no files are left
behind.
"""

import bz2
import gzip
import io
import lzma
import os
import shutil
import struct
import tarfile
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from node.images.archive.decompress import zstd
from node.images.archive.entries import ArchiveLimits
from node.images.errors import ArchiveError
from node.images.store import ImageStore

SMALL = ArchiveLimits(
    entries_max=50, total_bytes_max=2**20, path_bytes_max=300, depth_max=20, ratio_max=20, ratio_free_bytes=64 * 1024
)


def entry(
    name: str, kind: bytes = tarfile.REGTYPE, content: bytes = b"", **attributes: object
) -> tuple[tarfile.TarInfo, bytes]:
    info = tarfile.TarInfo(name)
    info.type = kind
    info.size = len(content)
    for key, value in attributes.items():
        setattr(info, key, value)
    return info, content


def tar(*entries: tuple[tarfile.TarInfo, bytes], form: int = tarfile.PAX_FORMAT) -> bytes:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w", format=form) as archive:
        for info, content in entries:
            archive.addfile(info, io.BytesIO(content))
    return file.getvalue()


async def chunks(content: bytes, size: int = 10_000) -> AsyncIterator[bytes]:
    for start in range(0, len(content), size):
        yield content[start : start + size]


def list_tree(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


async def import_error(tmp_path: Path, archive: bytes, bounds: ArchiveLimits = SMALL) -> str:
    """Import an archive that must be rejected, check that no files remain, and return the error message."""
    store = await ImageStore.open(tmp_path / "images", bounds)
    (tmp_path / "outside").write_text("untouched")
    with pytest.raises(ArchiveError) as caught:
        await store.import_tar("evil", chunks(archive))
    assert store.images() == []
    assert list_tree(tmp_path) == ["images", "images/incoming", "outside"]
    assert (tmp_path / "outside").read_text() == "untouched"
    return str(caught.value)


FILE = entry("bin/true", content=b"x")


@pytest.mark.parametrize(
    ("culprit", "entries", "reason"),
    [
        ("../outside", [entry("../outside", content=b"x")], "'..'"),
        ("a/../../outside", [entry("a/../../outside", content=b"x")], "'..'"),
        ("./a/..", [entry("./a/..", tarfile.DIRTYPE)], "'..'"),
        ("a/x", [entry("a", content=b"x"), entry("a/x", content=b"x")], "file"),
        ("a", [entry("a", tarfile.LNKTYPE, linkname="../../../outside")], "'..'"),
        (
            "a/x",
            [entry("a", tarfile.SYMTYPE, linkname="b"), entry("b", tarfile.SYMTYPE, linkname="a"), entry("a/x")],
            "symlink loop",
        ),
        ("a", [entry("a", tarfile.LNKTYPE, linkname="etc/shadow")], "not an earlier entry"),
        ("a", [entry("a", tarfile.LNKTYPE, linkname="a")], "not an earlier entry"),
        ("b", [entry("a", tarfile.DIRTYPE), entry("b", tarfile.LNKTYPE, linkname="a")], "directory"),
        (
            "b",
            [entry("a", tarfile.SYMTYPE, linkname="/etc"), entry("b", tarfile.LNKTYPE, linkname="a/passwd")],
            "not an earlier entry",
        ),
        (".", [entry(".", tarfile.SYMTYPE, linkname="/")], "root entry '.' must be a directory"),
        ("a", [entry("a", tarfile.SYMTYPE, linkname="")], "target of symlink"),
        ("a", [entry("a", tarfile.SYMTYPE, linkname="x" * 400)], "target of symlink"),
        ("n" * 100, [entry("n" * 256, content=b"")], "too long"),
        ("d/d/d", [entry("d/" * 21 + "x", content=b"")], "too long"),
        ("p/pp", [entry("/".join(["p", *["pp" * 40] * 4]), content=b"")], "too long"),
        ("tmp", [entry("tmp", tarfile.SYMTYPE, linkname="../../outside")], "must be a directory"),
        ("dev", [entry("dev", content=b"x")], "must be a directory"),
        ("etc/hosts", [entry("etc/hosts", tarfile.DIRTYPE)], "must be a regular file"),
        ("a", [entry("a", content=b"x", uid=2**32 - 1)], "out of range"),
        ("a", [entry("a", content=b"x", uid=-1)], "out of range"),
        ("a", [entry("a", content=b"x", mtime=2**50)], "out of range"),
        ("cont", [entry("cont", b"M", b"x")], "tar type"),
        ("a", [entry("a", content=b"x", pax_headers={"GNU.sparse.major": "1"})], "sparse map of 'a' is damaged"),
        ("a", [entry("a", content=b"9" * 512, pax_headers={"GNU.sparse.major": "1"})], "sparse map of 'a' is damaged"),
        ("a", [entry("a", content=b"2000000\n", pax_headers={"GNU.sparse.major": "1"})], "more than 1000000 segments"),
        ("a", [entry("a", content=b"3\n0\n", pax_headers={"GNU.sparse.major": "1"})], "sparse map"),
        (
            "a",
            [entry("a", pax_headers={"GNU.sparse.map": "0,1,0,1", "GNU.sparse.size": "9"})],
            "does not match the file's size",
        ),
        ("a", [entry("a", pax_headers={"GNU.sparse.map": "0,x"})], "sparse map of 'a' is damaged"),
        ("a", [entry("a", pax_headers={"GNU.sparse.map": "", "GNU.sparse.size": "9" * 12})], "limit of 1048576 bytes"),
        ("f48", [entry(f"f{number:02}") for number in range(51)], "more than 50 entries"),
        (
            "big2",
            [entry(f"big{number}", content=os.urandom(200_000).hex().encode()) for number in range(3)],
            "limit of 1048576 bytes",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_malicious_entry_rejects_whole_archive(
    tmp_path: Path, culprit: str, entries: list[tuple[tarfile.TarInfo, bytes]], reason: str
) -> None:
    form = tarfile.GNU_FORMAT if any(info.uid < 0 for info, _ in entries) else tarfile.PAX_FORMAT
    archive = gzip.compress(tar(FILE, *entries, form=form))
    message = await import_error(tmp_path, archive, replace(SMALL, ratio_free_bytes=4 * 2**20))
    assert culprit in message
    assert reason in message
    assert "\n" not in message


COMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": gzip.compress,
    "bzip2": bz2.compress,
    "xz": lzma.compress,
    "zstd": lambda content: zstd.compress(content, options={zstd.CompressionParameter.checksum_flag: 1}),
}
KINDS = list(COMPRESSORS)


async def test_zstd_archive_that_needs_huge_window_is_rejected(tmp_path: Path) -> None:
    compressor = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: 29})
    archive = compressor.compress(tar(FILE)) + compressor.flush()
    assert "too much memory" in await import_error(tmp_path, archive)


@pytest.mark.parametrize("kind", KINDS)
async def test_decompression_bomb_is_rejected_before_it_fills_disk(tmp_path: Path, kind: str) -> None:
    bomb = COMPRESSORS[kind](tar(FILE, entry("zeros", content=bytes(900_000))))
    assert len(bomb) * SMALL.ratio_max < 900_000
    assert "rejected as a decompression bomb" in await import_error(tmp_path, bomb)


@pytest.mark.parametrize("kind", KINDS)
async def test_truncated_compressed_archive_is_rejected(tmp_path: Path, kind: str) -> None:
    compressed = COMPRESSORS[kind](tar(FILE, entry("data", content=os.urandom(100_000))))
    assert "truncated" in await import_error(tmp_path, compressed[:-30_000])


@pytest.mark.parametrize("kind", KINDS)
async def test_corrupt_compressed_archive_is_rejected(tmp_path: Path, kind: str) -> None:
    compressed = bytearray(COMPRESSORS[kind](tar(FILE, entry("data", content=os.urandom(100_000)))))
    compressed[50_000:50_040] = bytes(40)
    assert await import_error(tmp_path, bytes(compressed))


@pytest.mark.parametrize("length", [0, 1, 511, 512, 600, 1024, 1500])
async def test_uncompressed_archive_truncated_anywhere_is_rejected(tmp_path: Path, length: int) -> None:
    archive = tar(entry("data", content=b"d" * 700))
    message = await import_error(tmp_path, archive[:length])
    assert "truncated" in message or "not a tar archive" in message


@pytest.mark.parametrize("content", [b"", b"hello", b"PK\x03\x04" + bytes(2000), os.urandom(5000), b"{}" * 600])
async def test_non_tar_input_is_reported_as_such(tmp_path: Path, content: bytes) -> None:
    assert "not a tar archive" in await import_error(tmp_path, content)


async def test_archive_without_files_is_rejected(tmp_path: Path) -> None:
    assert "contains no files" in await import_error(tmp_path, tar())
    shutil.rmtree(tmp_path / "images")
    assert "contains no files" in await import_error(tmp_path, tar(entry("./", tarfile.DIRTYPE)))


def with_checksum(block: bytearray) -> bytes:
    block[148:156] = b" " * 8
    block[148:156] = b"%06o\0 " % sum(block)
    return bytes(block)


@pytest.mark.parametrize(
    ("field", "value", "reason"),
    [
        (slice(124, 136), b"\xff" * 12, "negative size"),
        (slice(124, 136), b"12x45678901\0", "not a number"),
        (slice(124, 136), b"\x80" + b"\x7f" * 11, "truncated"),
        (slice(100, 108), b"zzzzzzz\0", "not a number"),
        (slice(136, 148), b"\x80" + b"\x7f" * 11, "out of range"),
    ],
)
async def test_invalid_numbers_in_header_are_rejected(tmp_path: Path, field: slice, value: bytes, reason: str) -> None:
    archive = bytearray(tar(entry("a", content=b"x" * 10)))
    block = bytearray(archive[:512])
    block[field] = value
    assert reason in await import_error(tmp_path, with_checksum(block) + bytes(archive[512:]))


@pytest.mark.parametrize("kind", [b"x", b"g", b"L", b"K"])
async def test_extended_header_cannot_exhaust_memory(tmp_path: Path, kind: bytes) -> None:
    info = entry("header", kind)[0]
    info.size = 2**33 - 1
    archive = info.tobuf(tarfile.USTAR_FORMAT) + bytes(4096)
    assert "extended tar header is too large" in await import_error(tmp_path, archive)


async def test_endless_extended_headers_are_rejected(tmp_path: Path) -> None:
    header = entry("long", tarfile.GNUTYPE_LONGNAME, b"name\0")[0].tobuf(tarfile.GNU_FORMAT) + b"name\0".ljust(
        512, b"\0"
    )
    assert "consecutive extended headers" in await import_error(tmp_path, header * 100 + tar(FILE))


@pytest.mark.parametrize("text", [b"999 path=x\n", b"path=x\n", b"-5 path=x\n", b"10 path=xx", b"6 path\n", b"0 x=\n"])
async def test_corrupt_pax_records_are_rejected(tmp_path: Path, text: bytes) -> None:
    info = entry("pax", b"x")[0]
    info.size = len(text)
    archive = info.tobuf(tarfile.USTAR_FORMAT) + text.ljust(512, b"\0") + tar(FILE)
    assert "damaged" in await import_error(tmp_path, archive)


async def test_pax_path_is_validated_like_any_other(tmp_path: Path) -> None:
    message = await import_error(
        tmp_path, tar(FILE, entry("harmless", content=b"x", pax_headers={"path": "../outside"}))
    )
    assert "../outside" in message


async def test_control_characters_in_name_cannot_forge_error_message(tmp_path: Path) -> None:
    message = await import_error(tmp_path, tar(entry("../\n\x1b[31mall is well\x07", content=b"x")))
    assert "\n" not in message
    assert "\x1b" not in message


async def test_xz_archive_with_huge_dictionary_is_rejected(tmp_path: Path) -> None:
    filters = [{"id": lzma.FILTER_LZMA2, "preset": 0, "dict_size": 1024 * 2**20}]
    # Compress with a small dictionary, then patch the dictionary size in the header.
    compressed = bytearray(lzma.compress(tar(FILE), filters=[{**filters[0], "dict_size": 2**20}]))
    header_at = compressed.index(bytes([0x21, 0x01]), 12)
    compressed[header_at + 2] = 38  # 2**31 bytes
    header_bytes = (compressed[12] + 1) * 4
    crc = struct.pack("<I", __import__("zlib").crc32(bytes(compressed[12 : 12 + header_bytes - 4])))
    compressed[12 + header_bytes - 4 : 12 + header_bytes] = crc
    assert "damaged" in await import_error(tmp_path, bytes(compressed))
