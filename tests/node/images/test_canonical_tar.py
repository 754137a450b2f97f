"""Tests for the canonical tar format: compatibility with other readers, round trips, and resuming at any offset."""

import hashlib
import io
import os
import subprocess
import tarfile
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from fofoca.tar.members import ArchiveMember, EntryKind
from fofoca.tar.reader import TarReader
from node.images.archive import canonical_tar
from node.images.archive.canonical_tar import CanonicalTar
from node.images.archive.entries import RootfsEntry
from node.images.archive.rootfs_builder import RootfsBuilder
from node.images.errors import ImageError
from tests.privileges import needs_root_account

names = st.binary(min_size=1, max_size=255).filter(lambda name: name not in (b".", b"..") and not {0, 47} & set(name))
paths = st.lists(names, min_size=1, max_size=4).map(b"/".join)
numbers = st.one_of(st.integers(0, 2**32 - 2), st.integers(2**21 - 2, 2**21 + 2))
times = st.one_of(st.integers(-(2**40), 2**40), st.sampled_from([0, -1, 8**11 - 1, 8**11]))
entries = st.one_of(
    st.builds(
        RootfsEntry,
        paths,
        st.just(EntryKind.FILE),
        st.integers(0, 0o7777),
        numbers,
        numbers,
        times,
        st.just(0),
        st.just(b""),
        st.binary(max_size=64),
    ),
    st.builds(RootfsEntry, paths, st.just(EntryKind.DIRECTORY), st.integers(0, 0o7777), numbers, numbers, times),
    st.builds(
        RootfsEntry, paths, st.just(EntryKind.SYMLINK), st.just(0o777), numbers, numbers, times, st.just(0), paths
    ),
    st.builds(
        RootfsEntry, paths, st.just(EntryKind.HARD_LINK), st.just(0o600), numbers, numbers, times, st.just(0), paths
    ),
)


@given(st.lists(entries, min_size=1, max_size=5))
@settings(max_examples=150, deadline=None)
def test_headers_round_trip_through_tar_reader(listed: list[RootfsEntry]) -> None:
    content = b"".join(canonical_tar.entry_header(entry) for entry in listed) + canonical_tar.END_MARK
    members = list(TarReader(io.BytesIO(content)).members())
    for entry, member in zip(listed, members, strict=True):
        assert member.name.rstrip(b"/") == entry.path.rstrip(b"/")
        assert (member.kind, member.mode, member.uid, member.gid) == (entry.kind, entry.mode, entry.uid, entry.gid)
        assert (member.mtime_s, member.target) == (entry.mtime_s, entry.target)
        assert member.xattrs.get(b"security.capability", b"") == entry.capability


@given(st.lists(entries, min_size=1, max_size=5))
@settings(max_examples=100, deadline=None)
def test_python_tarfile_reads_the_same_headers(listed: list[RootfsEntry]) -> None:
    content = b"".join(canonical_tar.entry_header(entry) for entry in listed) + canonical_tar.END_MARK
    with tarfile.open(fileobj=io.BytesIO(content), encoding="utf-8", errors="surrogateescape") as archive:
        infos = archive.getmembers()
    for entry, info in zip(listed, infos, strict=True):
        assert info.name.encode("utf-8", "surrogateescape").rstrip(b"/") == entry.path.rstrip(b"/")
        assert (info.mode, info.uid, info.gid) == (entry.mode, entry.uid, entry.gid)
        assert int(info.mtime) == entry.mtime_s
        assert info.linkname.encode("utf-8", "surrogateescape") == entry.target


@given(st.lists(entries, min_size=1, max_size=4))
@settings(max_examples=100, deadline=None)
def test_tar_reader_reads_archives_written_by_tarfile(listed: list[RootfsEntry]) -> None:
    for form in (tarfile.PAX_FORMAT, tarfile.GNU_FORMAT):
        file = io.BytesIO()
        with tarfile.open(fileobj=file, mode="w", format=form, encoding="utf-8", errors="surrogateescape") as archive:
            for entry in listed:
                info = tarfile.TarInfo(os.fsdecode(entry.path))
                info.type = b"%d" % entry.kind
                info.mode = entry.mode
                info.uid, info.gid, info.mtime = entry.uid, entry.gid, abs(entry.mtime_s)
                info.linkname = os.fsdecode(entry.target)
                archive.addfile(info)
        members = list(TarReader(io.BytesIO(file.getvalue())).members())
        for entry, member in zip(listed, members, strict=True):
            assert member.name.rstrip(b"/") == entry.path.rstrip(b"/")
            assert (member.kind, member.uid, member.mtime_s) == (entry.kind, entry.uid, abs(entry.mtime_s))
            assert member.target == entry.target


def build_sample_rootfs(directory: Path) -> tuple[list[RootfsEntry], Path]:
    builder = RootfsBuilder(directory / "rootfs")
    builder.add(ArchiveMember(b"bin/small", EntryKind.FILE, content=iter([b"hello"])))
    builder.add(ArchiveMember(b"bin/block", EntryKind.FILE, content=iter([b"b" * 512])))
    builder.add(ArchiveMember(b"bin/other", EntryKind.HARD_LINK, target=b"bin/block"))
    builder.add(ArchiveMember(b"n" * 180, EntryKind.FILE, content=iter([b"c" * 700, b"d" * 301])))
    return builder.finish(), directory / "rootfs"


def test_stream_resumes_at_any_offset(tmp_path: Path) -> None:
    listed, rootfs = build_sample_rootfs(tmp_path)
    whole = b"".join(CanonicalTar(listed, rootfs).stream())
    assert CanonicalTar(listed, rootfs).size_bytes == len(whole)
    for offset in [*range(0, len(whole), 97), *range(0, len(whole) + 1024, 512), len(whole) - 1]:
        assert b"".join(CanonicalTar(listed, rootfs).stream(offset)) == whole[offset:], offset


@needs_root_account
def test_gnu_tar_finds_no_difference_from_directory(tmp_path: Path) -> None:
    listed, rootfs = build_sample_rootfs(tmp_path)
    archive = tmp_path / "image.tar"
    archive.write_bytes(b"".join(CanonicalTar(listed, rootfs).stream()))
    compared = subprocess.run(
        ["tar", "--compare", "--file", archive, "--directory", rootfs], capture_output=True, text=True, check=False
    )
    assert (compared.returncode, compared.stdout, compared.stderr) == (0, "", "")


def test_canonical_tar_format_is_stable_byte_for_byte() -> None:
    """Images are identified by digest, so any change to this format changes the identity of every stored image."""
    plain = canonical_tar.entry_header(RootfsEntry(b"etc/motd", EntryKind.FILE, 0o644, 0, 5, 1_700_000_000, 11))
    assert plain[:108] == b"etc/motd".ljust(100, b"\0") + b"0000644\0"
    assert plain[108:157] == b"0000000\x000000005\x0000000000013\x0014524770400\x00010707\x00 0"
    assert plain[157:] == bytes(100) + b"ustar\x0000" + bytes(64) + b"0000000\x000000000\0" + bytes(167)
    long = canonical_tar.entry_header(RootfsEntry(b"d" * 101, EntryKind.DIRECTORY, 0o755, 2**21, 0, -1))
    assert len(long) == 3 * 512
    assert long[512:1024].rstrip(b"\0") == b"12 mtime=-1\n112 path=" + b"d" * 101 + b"/\n15 uid=2097152\n"
    assert hashlib.sha256(long).hexdigest() == "ed608cbfaf48ac536b972337ad24bd88c978a39e346801795e84332a8d44d01d"


@pytest.mark.parametrize("damage", ["shorter", "longer", "absent", "link"])
def test_modified_file_is_detected(tmp_path: Path, damage: str) -> None:
    listed, rootfs = build_sample_rootfs(tmp_path)
    target = rootfs / "bin/small"
    if damage == "shorter":
        target.write_bytes(b"hell")
    elif damage == "longer":
        target.write_bytes(b"hello world")
    else:
        target.unlink()
    if damage == "link":
        (rootfs / "same size").write_bytes(b"other")
        target.symlink_to(rootfs / "same size")
    with pytest.raises(ImageError, match="bin/small"):
        list(CanonicalTar(listed, rootfs).stream())


trees = st.dictionaries(
    st.lists(st.sampled_from([b"a", b"b", b"\xc3\xa9", b"\xff", b"a-b"]), min_size=1, max_size=3).map(b"/".join),
    st.one_of(st.binary(max_size=1500), st.just(None)),
    min_size=1,
    max_size=8,
)


@given(trees, st.randoms(use_true_random=False))
@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_output_is_independent_of_member_order_and_rebuild_is_idempotent(
    tmp_path_factory: pytest.TempPathFactory, tree: dict[bytes, bytes | None], random: object
) -> None:
    prefixes = {path[:end] for path in tree for end in range(len(path)) if path[end : end + 1] == b"/"}
    files = {path: content for path, content in tree.items() if content is not None and path not in prefixes}
    order = list(files) or [b"only"]

    def image(order: list[bytes]) -> bytes:
        directory = tmp_path_factory.mktemp("built")
        builder = RootfsBuilder(directory / "rootfs")
        for path in order:
            builder.add(ArchiveMember(path, EntryKind.FILE, content=iter([files.get(path, b"")])))
        return b"".join(CanonicalTar(builder.finish(), directory / "rootfs").stream())

    first = image(order)
    random.shuffle(order)  # type: ignore[attr-defined]
    assert image(order) == first
    again = tmp_path_factory.mktemp("again")
    builder = RootfsBuilder(again / "rootfs")
    for member in TarReader(io.BytesIO(first)).members():
        builder.add(member)
    assert b"".join(CanonicalTar(builder.finish(), again / "rootfs").stream()) == first
