"""Every user of the tar reader accepts the archives of common tools, in bounded memory."""

import io
import os
import shutil
import subprocess
import sys
import tarfile
import tracemalloc

import pytest

from fofoca.archives import ArchiveError, extract
from fofoca.tar.members import TarError
from fofoca.tar.reader import TarReader
from fofoca_cli.commands.cp import TarExtractor
from node.containers.runtime.protocol import COPY_HELPER
from node.volumes.transfer import WORKER

TOOLS = [
    *(f"tar --format={tar_format} --sparse -cf -" for tar_format in ("gnu", "oldgnu", "posix")),
    "tar --format=posix --sparse --sparse-version=0.0 -cf -",
    "tar --format=posix --sparse --sparse-version=0.1 --xattrs -cf -",
    "bsdtar -cf -",
    "bsdtar --format=gnutar -cf -",
    "busybox tar -cf -",
    "python",
]


def pack(tool, directory):
    if tool == "python":
        with tarfile.open(fileobj=(stream := io.BytesIO()), mode="w") as tar:
            tar.add(directory / "top", "top")
        return stream.getvalue()
    if not shutil.which(tool.split()[0]):
        pytest.skip(f"{tool.split()[0]} is not installed")
    environment = os.environ | {"LC_ALL": "C.UTF-8"}
    return subprocess.run(
        [*tool.split(), "top"], cwd=directory, env=environment, capture_output=True, check=True
    ).stdout


def upload(data, target):
    extract((data[start : start + 700] for start in range(0, len(data), 700)), target)


def volume(data, target):
    subprocess.run([sys.executable, "-I", "-S", WORKER, "unpack", target], input=data, check=True)


def copy_in(data, target):
    subprocess.run([sys.executable, "-I", "-S", COPY_HELPER, "0", "put", target], input=data, check=True)


def copy_out(data, target):
    reader, writer = os.pipe()
    extractor = TarExtractor(reader, target)
    with os.fdopen(writer, "wb") as pipe:
        pipe.write(data)
    extractor.join()
    assert (extractor.failed, extractor.skipped_links) == (None, [])


def describe(top):
    return {
        path.relative_to(top): os.readlink(path)
        if path.is_symlink()
        else (path.read_bytes(), path.stat().st_mode & 0o100, path.stat().st_nlink)
        if path.is_file()
        else None
        for path in top.rglob("*")
    }


@pytest.mark.parametrize("tool", TOOLS)
@pytest.mark.parametrize(
    "unpack", [upload, pytest.param(volume, marks=pytest.mark.root(confined=True)), copy_in, copy_out]
)
def test_archives_of_common_tools_are_extracted(tmp_path, tool, unpack):
    top = tmp_path / "source/top"
    long_name = f"{'d' * 120}/{'é' * 70} and spaces"
    (top / long_name).parent.mkdir(parents=True)
    (top / long_name).write_bytes(b"long" * 500)
    (top / "empty").mkdir()
    (top / "tool").touch(0o755)
    (top / "link").symlink_to(long_name)
    if unpack is not upload:  # Uploads have neither hard links nor holes.
        (top / "twin").hardlink_to(top / long_name)
        with (top / "holes").open("wb") as file:
            for number in range(1, 8):
                os.pwrite(file.fileno(), b"data", number << 16)
            file.truncate(1 << 20)
    (target := tmp_path / "target").mkdir()
    unpack(pack(tool, top.parent), target)
    assert describe(target) == describe(top.parent)
    if unpack is not upload and "--sparse" in tool:
        assert (target / "top/holes").stat().st_blocks <= 2 * (top / "holes").stat().st_blocks


def header(name, **records):
    entry = tarfile.TarInfo(name)
    entry.pax_headers = records
    return entry.tobuf(tarfile.PAX_FORMAT)


@pytest.mark.parametrize("record", ["comment", "SCHILY.xattr.user.large"])
def test_memory_does_not_grow_with_the_headers_of_an_upload(tmp_path, record):
    def chunks():
        yield from (header(f"f{number}", **{record: "x" * 1_000_000}) for number in range(40))
        yield bytes(1024)

    tracemalloc.start()
    try:
        assert len(extract(chunks(), tmp_path)) == 40
        assert tracemalloc.get_traced_memory()[1] < 15 << 20
    finally:
        tracemalloc.stop()


def test_global_headers_cannot_accumulate():
    headers = (tarfile.TarInfo.create_pax_global_header({f"SCHILY.xattr.user.{index}": "x"}) for index in range(40))
    with pytest.raises(TarError, match="too many extended attributes"):
        list(
            TarReader(
                io.BytesIO(b"".join(global_header + header("f") for global_header in headers) + bytes(1024))
            ).members()
        )


def test_upload_that_ends_between_two_files_is_rejected(tmp_path):
    with pytest.raises(ArchiveError, match="end marker is missing"):
        extract([header("a")], tmp_path)


@pytest.mark.parametrize(("text", "nanoseconds"), [("1.5", 1_500_000_000), ("-0.25", -250_000_000), ("7", 7 * 10**9)])
def test_fractional_times_are_exact(text, nanoseconds):
    (member,) = TarReader(io.BytesIO(header("a", mtime=text) + bytes(1024))).members()
    assert member.mtime_ns == nanoseconds
