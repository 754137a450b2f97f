"""Fuzz tests for archive extraction.

Any input yields either a root file system or an `ArchiveError`, and nothing is written outside the root.
"""

import io
import os
import stat
import tarfile
import tempfile
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from fofoca.tar.members import ArchiveMember, EntryKind, TarError
from fofoca.tar.reader import TarReader
from node.images.archive.canonical_tar import CanonicalTar
from node.images.archive.entries import ArchiveLimits
from node.images.archive.rootfs_builder import RootfsBuilder
from node.images.errors import ArchiveError

BOUNDS = ArchiveLimits(entries_max=60, total_bytes_max=100_000)


def sample_tar() -> bytearray:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for name, kind in (("bin", tarfile.DIRTYPE), ("bin/" + "long" * 40, tarfile.REGTYPE), ("l", tarfile.SYMTYPE)):
            info = tarfile.TarInfo(name)
            info.type = kind
            info.mtime = 1.5
            info.linkname = "bin"
            info.size = 10 if kind == tarfile.REGTYPE else 0
            archive.addfile(info, io.BytesIO(b"0123456789"))
    return bytearray(file.getvalue())


SAMPLE = sample_tar()


def with_checksums(archive: bytearray) -> bytes:
    """Fix the checksum of every block that may be a header, so that corruption gets past the first check."""
    for start in range(0, len(archive) - 511, 512):
        block = archive[start : start + 512]
        if any(block):
            block[148:156] = b" " * 8
            archive[start + 148 : start + 156] = b"%06o\0 " % sum(block)
    return bytes(archive)


def read_error(archive: bytes) -> str:
    """Read the whole archive and return the error message, or "" if the archive was accepted."""
    try:
        for member in TarReader(io.BytesIO(archive)).members():
            b"".join(member.content)
    except TarError as error:
        return str(error)
    return ""


@given(
    st.lists(
        st.tuples(st.integers(0, len(SAMPLE) // 512 - 1), st.integers(0, 345), st.binary(min_size=1, max_size=12)),
        max_size=6,
    )
)
@settings(max_examples=300, deadline=None)
@example([(2, 0, b"--5 mtime=1\n")])
def test_corrupt_tar_is_read_or_rejected(damage: list[tuple[int, int, bytes]]) -> None:
    archive = bytearray(SAMPLE)
    for block, offset, value in damage:
        archive[block * 512 + offset : block * 512 + offset + len(value)] = value
    for content in (with_checksums(bytearray(archive)), bytes(archive)):
        assert "\n" not in read_error(content)


@given(st.binary(max_size=300))
@settings(max_examples=300, deadline=None)
@example(b"13 mtime=--5\n")
@example(b"11 mtime=.\n")
@example(b"0 \n")
@example(b"3 =")
@example(b"00000009 a=b\n")
def test_any_extended_header_is_read_or_rejected(text: bytes) -> None:
    info = tarfile.TarInfo("pax")
    info.type = b"x"
    info.size = len(text)
    archive = info.tobuf(tarfile.USTAR_FORMAT) + text + bytes(-len(text) % 512) + bytes(SAMPLE)
    assert "\n" not in read_error(archive)


def test_extended_header_with_many_records_is_read_in_linear_time() -> None:
    text = b"4 =\n" * 250_000
    info = tarfile.TarInfo("pax")
    info.type = b"x"
    info.size = len(text)
    archive = info.tobuf(tarfile.USTAR_FORMAT) + text + bytes(-len(text) % 512) + bytes(SAMPLE)
    assert len(list(TarReader(io.BytesIO(archive)).members())) == 3


names = st.lists(
    st.sampled_from([b"a", b"b", b"..", b".", b"", b"dev", b"etc", b"tmp", b"null", b"hosts"]), min_size=1, max_size=4
).map(b"/".join)
members = st.builds(
    lambda name, kind, target, mode: ArchiveMember(name, kind, mode, target=target, content=iter([b"content"])),
    names,
    st.sampled_from(
        [EntryKind.FILE, EntryKind.FILE, EntryKind.SYMLINK, EntryKind.HARD_LINK, EntryKind.DIRECTORY, EntryKind.FIFO]
    ),
    st.one_of(names, st.sampled_from([b"/", b"../..", b"/etc/passwd"])),
    st.integers(0, 0o7777),
)


@given(st.lists(members, min_size=1, max_size=12), st.booleans())
@settings(max_examples=300, deadline=None)
@pytest.mark.slow
def test_no_member_sequence_escapes_root_or_stores_forbidden_file_types(
    sequence: list[ArchiveMember], privileged: bool
) -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "outside").write_text("untouched")
        builder = RootfsBuilder(directory / "rootfs", BOUNDS, privileged=privileged and os.geteuid() == 0)
        try:
            for member in sequence:
                builder.add(member)
            entries = builder.finish()
        except ArchiveError:
            pass
        else:
            stored = {
                os.fsencode(path.relative_to(directory / "rootfs")): path.lstat()
                for path in directory.rglob("rootfs/**/*")
            }
            assert set(stored) == {entry.path for entry in entries}
            for entry in entries:
                kind = stat.S_IFMT(stored[entry.path].st_mode)
                assert kind in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, stat.S_IFIFO)
            content = b"".join(CanonicalTar(entries, directory / "rootfs").stream())
            with tarfile.open(fileobj=io.BytesIO(content)) as archive:
                assert len(archive.getmembers()) == len(entries)
        assert sorted(os.listdir(directory)) == ["outside", "rootfs"]
        assert (directory / "outside").read_text() == "untouched"


@pytest.mark.parametrize("repeated", ["a/", "dev/null", "."])
def test_repeated_entries_count_toward_entry_limit(tmp_path: Path, repeated: str) -> None:
    builder = RootfsBuilder(tmp_path / "rootfs", BOUNDS)
    kind = EntryKind.CHARACTER_DEVICE if repeated == "dev/null" else EntryKind.DIRECTORY
    for _ in range(60):
        builder.add(ArchiveMember(repeated.encode(), kind, device=(1, 3)))
    with pytest.raises(ArchiveError, match="more than 60 entries"):
        builder.add(ArchiveMember(repeated.encode(), kind, device=(1, 3)))
