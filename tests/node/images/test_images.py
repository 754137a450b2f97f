"""Tests for the image store: content digests, names, use counts, fetching from peers, and crash recovery."""

import errno
import gzip
import hashlib
import io
import os
import shutil
import stat
import subprocess
import sys
import tarfile
import tempfile
import time
import traceback
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path

import pytest
import trio
import trio.testing

from node.host.errors import HostError
from node.images import disk_layout, downloads
from node.images.archive.entries import ArchiveLimits
from node.images.busybox import build_busybox_rootfs
from node.images.errors import ArchiveError, FetchInterrupted, ImageError, ImageInUse
from node.images.reference import parse_image_name, registry_host
from node.images.store import Image, ImageStore
from tests.node.host.folders import import_folder
from tests.privileges import needs_root_account


def make_source(directory: Path) -> Path:
    """Create a small root file system with every kind of entry that an image may contain."""
    source = directory / "source"
    for name in ("bin", "etc", "tmp", "usr/share/doc", "dev"):
        (source / name).mkdir(parents=True)
    (source / "tmp").chmod(0o1777)
    (source / "bin/su").write_bytes(b"#!" + b"s" * 3000)
    (source / "bin/su").chmod(0o4755)
    os.link(source / "bin/su", source / "bin/alias")
    (source / "etc/shadow").write_text("root:*:")
    (source / "etc/shadow").chmod(0o000 if os.geteuid() == 0 else 0o400)  # Only root can read mode 000.
    (source / "etc/mtab").symlink_to("../proc/self/mounts")
    (source / "etc/resolv.conf").symlink_to("/run/systemd/resolve/stub-resolv.conf")
    (source / os.fsdecode(b"usr/share/doc/\xff\xfe")).write_text("not text")
    (source / "usr/share" / ("long" * 40)).write_text("x")
    (source / "empty").touch()
    for path in source.rglob("*"):
        os.utime(path, (0, 1_600_000_000.75), follow_symlinks=False)
    return source


def as_imported(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    """Assign a regular user's files to root, as the import of a directory does."""
    if os.geteuid() != 0:
        entry.uid = entry.gid = 0
    return entry


def tar_of(source: Path, names: list[str] | None = None) -> bytes:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w", errors="surrogateescape", encoding="utf-8") as archive:
        for name in names or sorted(os.listdir(source)):
            archive.add(source / name, name, filter=as_imported)
    return file.getvalue()


async def chunks(content: bytes, size: int = 4096) -> AsyncIterator[bytes]:
    for start in range(0, len(content), size):
        await trio.lowlevel.checkpoint()
        yield content[start : start + size]


async def exported(store: ImageStore, digest: str) -> bytes:
    return b"".join([chunk async for chunk in store.export(digest)])


@pytest.fixture
async def store(tmp_path: Path) -> ImageStore:
    return await ImageStore.open(tmp_path / "images")


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return make_source(tmp_path)


async def test_directory_tar_and_export_of_same_content_have_same_digest(
    store: ImageStore, source: Path, tmp_path: Path
) -> None:
    image = await import_folder(store, "base", source)
    shuffled = tar_of(source, ["usr", "etc", "tmp", "empty", "dev", "bin"])
    for archive in (tar_of(source), shuffled, gzip.compress(shuffled)):
        assert (await store.import_tar("again", chunks(archive))).digest == image.digest
    content = await exported(store, image.digest)
    assert "sha256:" + hashlib.sha256(content).hexdigest() == image.digest
    other = await ImageStore.open(tmp_path / "other")
    assert (await other.import_tar("base", chunks(content))).digest == image.digest
    assert await exported(other, image.digest) == content


@pytest.mark.parametrize("change", ["content", "mode", "link", "time", "name"])
async def test_change_of_content_or_metadata_changes_digest(store: ImageStore, source: Path, change: str) -> None:
    before = (await import_folder(store, "base", source)).digest
    if change == "content":
        (source / "empty").write_text("no more")
    elif change == "mode":
        (source / "bin/su").chmod(0o755)
    elif change == "link":
        (source / "etc/mtab").unlink()
        (source / "etc/mtab").symlink_to("/proc/mounts")
    elif change == "time":
        os.utime(source / "empty", (0, 1_600_000_001))
    else:
        (source / "empty").rename(source / "vacant")
    assert (await import_folder(store, "base", source)).digest != before


async def test_stored_rootfs_has_all_mount_points_and_preserves_content(store: ImageStore, source: Path) -> None:
    rootfs = store.rootfs((await import_folder(store, "base", source)).digest)
    for name in ("dev", "proc", "sys", "tmp", "run", "mnt", "work", "var/tmp"):
        assert stat.S_ISDIR((rootfs / name).lstat().st_mode), name
    for name in ("etc/hosts", "etc/resolv.conf"):
        assert stat.S_ISREG((rootfs / name).lstat().st_mode), name
    assert stat.S_IMODE((rootfs / "tmp").stat().st_mode) == 0o1777
    assert stat.S_IMODE((rootfs / "var/tmp").stat().st_mode) == 0o1777
    assert (rootfs / "bin/su").read_bytes() == (source / "bin/su").read_bytes()
    assert (rootfs / "bin/su").stat().st_ino == (rootfs / "bin/alias").stat().st_ino
    assert (rootfs / "etc/mtab").readlink() == Path("../proc/self/mounts")
    assert (rootfs / "bin/su").stat().st_mtime == 1_600_000_000
    assert (rootfs / "usr").stat().st_mtime == 1_600_000_000


@needs_root_account
async def test_import_as_root_preserves_owners_setuid_and_capabilities(
    store: ImageStore, source: Path, tmp_path: Path
) -> None:
    capability = bytes.fromhex("0100000200200000000000000000000000000000")
    os.setxattr(source / "empty", "security.capability", capability)
    os.chown(source / "bin/su", 0, 42)
    (source / "bin/su").chmod(0o6755)
    os.chown(source / "etc/mtab", 7, 8, follow_symlinks=False)
    image = await import_folder(store, "base", source)
    rootfs = store.rootfs(image.digest)
    assert stat.S_IMODE((rootfs / "bin/su").stat().st_mode) == 0o6755
    assert (rootfs / "bin/su").stat().st_gid == 42
    assert (rootfs / "etc/mtab").lstat().st_uid == 7
    not_effective = b"\0" + capability[1:]
    assert os.getxattr(rootfs / "empty", "security.capability") == not_effective
    assert capability in b"".join([piece async for piece in store.export(image.digest)])
    other = await ImageStore.open(tmp_path / "other")
    await other.import_tar("base", store.export(image.digest))
    assert os.getxattr(other.rootfs(image.digest) / "empty", "security.capability") == not_effective


async def test_standard_device_nodes_are_skipped(store: ImageStore, source: Path) -> None:
    plain = await import_folder(store, "base", source)
    file = io.BytesIO(tar_of(source))
    with tarfile.open(fileobj=file, mode="a") as archive:
        for name, major, minor in (("null", 1, 3), ("tty", 5, 0), ("urandom", 1, 9)):
            info = tarfile.TarInfo(f"./dev/{name}")
            info.type = tarfile.CHRTYPE
            info.devmajor = major
            info.devminor = minor
            archive.addfile(info)
    assert (await store.import_tar("base", chunks(file.getvalue()))).digest == plain.digest


def as_nobody(function: Callable[[Path], None]) -> None:
    """Run `function` in an unprivileged child process, and pass it a temporary directory."""
    directory = Path(tempfile.mkdtemp())
    os.chown(directory, 65534, 65534)
    child = os.fork()
    if child == 0:
        try:
            os.setgroups([])
            os.setgid(65534)
            os.setuid(65534)
            function(directory)
        except BaseException:  # noqa: BLE001 - the child must not return to pytest
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    try:
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    finally:
        shutil.rmtree(directory)


@needs_root_account
def test_unprivileged_import_changes_file_owner_but_not_digest_or_export(tmp_path: Path) -> None:
    source = make_source(tmp_path)
    archive = tar_of(source)

    async def imported(directory: Path) -> tuple[Image, bytes, ImageStore]:
        store = await ImageStore.open(directory / "images")
        image = await store.import_tar("base", chunks(archive))
        return image, await exported(store, image.digest), store

    image, content, _ = trio.run(imported, tmp_path)

    def unprivileged(directory: Path) -> None:
        other, other_content, store = trio.run(imported, directory)
        assert other.digest == image.digest
        assert other_content == content
        program = (store.rootfs(other.digest) / "bin/su").stat()
        assert program.st_uid == 65534
        assert not program.st_mode & 0o7000
        trio.run(store.remove, "base")
        assert store.images() == []

    as_nobody(unprivileged)


async def test_names_resolve_with_and_without_tag_and_by_digest(store: ImageStore, source: Path) -> None:
    image = await import_folder(store, "web/base:v1", source)
    assert (image.name, image.tag) == ("web/base", "v1")
    assert store.resolve("web/base:v1") == image
    assert store.resolve("web/base") is None
    by_digest = store.resolve(image.digest)
    assert by_digest is not None
    assert by_digest.digest == image.digest
    assert (await import_folder(store, "web/base", source)).tag == "latest"
    assert store.resolve("web/base:latest") == store.resolve("web/base")
    assert store.resolve("sha256:" + "0" * 64) is None


@pytest.mark.parametrize(
    "name",
    [
        *["", "Upper", "-x", "a b", "a:", "a:b:c", "../x", "sha256:12", "a:-t", "a\n", "ä"],
        *["a" * 256, "a:" + "t" * 129, "host:5000/" + "a" * 250],
        *["host:5000/", "host:port/app", "host:/app", "host:5000:1/app", "a/b:5000/app"],
    ],
)
async def test_invalid_name_is_rejected_with_valid_syntax_in_error(store: ImageStore, source: Path, name: str) -> None:
    with pytest.raises(ImageError, match="Use 1 to "):
        await import_folder(store, name, source)
    with pytest.raises(ImageError, match="Use 1 to "):
        store.resolve(name)
    assert store.images() == []


@pytest.mark.parametrize(
    ("text", "name", "tag"),
    [
        ("registry.example:5000/team/app:1.2", "registry.example:5000/team/app", "1.2"),
        ("registry.example:5000/team/app", "registry.example:5000/team/app", "latest"),
        ("localhost:5000/app:v1", "localhost:5000/app", "v1"),
        ("10.0.0.7:443/app", "10.0.0.7:443/app", "latest"),
        ("localhost:5000", "localhost", "5000"),
        ("docker.io/library/busybox", "busybox", "latest"),
        ("index.docker.io/team/app:2", "team/app", "2"),
        ("docker.io/busybox", "busybox", "latest"),
    ],
)
def test_names_are_parsed_like_docker(text: str, name: str, tag: str) -> None:
    parsed = parse_image_name(text)
    assert (parsed.name, parsed.tag) == (name, tag)
    assert parse_image_name(str(parsed)) == parsed


@pytest.mark.parametrize(
    ("text", "host"),
    [
        ("https://index.docker.io/v1/", "docker.io"),
        ("hub.docker.com", "docker.io"),
        ("http://Registry.Example:5000/", "registry.example:5000"),
        ("ghcr.io", "ghcr.io"),
    ],
)
def test_registry_aliases_are_normalized(text: str, host: str) -> None:
    assert registry_host(text) == host


async def test_name_moves_to_new_content_and_old_content_remains_by_digest(store: ImageStore, source: Path) -> None:
    old = await import_folder(store, "base", source)
    (source / "empty").write_text("new")
    new = await import_folder(store, "base", source)
    assert store.resolve("base") == new
    listed = store.images()
    assert [(image.name, image.digest) for image in listed] == [("base", new.digest), ("", old.digest)]
    await store.remove(old.digest)
    assert store.images() == [new]


async def test_images_survive_reopening_store(store: ImageStore, source: Path, tmp_path: Path) -> None:
    await import_folder(store, "base:v1", source)
    await import_folder(store, "base:v2", source)
    again = await ImageStore.open(tmp_path / "images")
    assert again.images() == store.images()
    assert len(again.images()) == 2


async def test_image_in_use_cannot_be_removed_but_its_extra_name_can(store: ImageStore, source: Path) -> None:
    image = await import_folder(store, "base", source)
    await import_folder(store, "spare", source)
    store.acquire(image.digest)
    store.acquire(image.digest)
    await store.remove("spare")
    store.release(image.digest)
    for reference in ("base", image.digest):
        with pytest.raises(ImageInUse, match="in use by somebody"):
            await store.remove(reference)
    assert store.resolve("base") is not None
    store.release(image.digest)
    await store.remove("base")
    assert store.images() == []
    with pytest.raises(ImageError, match="not stored on this node"):
        store.acquire(image.digest)
    with pytest.raises(ImageError, match="not found"):
        await store.remove("base")


async def test_removal_deletes_everything_and_follows_no_symlinks(
    store: ImageStore, source: Path, tmp_path: Path
) -> None:
    (source / "trap").symlink_to(tmp_path / "precious", target_is_directory=True)
    (tmp_path / "precious").mkdir()
    (tmp_path / "precious/file").write_text("kept")
    image = await import_folder(store, "base", source)
    await store.remove(image.digest)
    assert (tmp_path / "precious/file").read_text() == "kept"
    assert sorted(path.name for path in (tmp_path / "images").rglob("*")) == ["incoming", "names.json"]


async def test_image_containing_mount_point_is_not_removed(
    store: ImageStore, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = await import_folder(store, "base", source)
    inside = f"{store.rootfs(image.digest).resolve()}/mnt/with space"
    monkeypatch.setattr(disk_layout, "list_mount_points", lambda: ["/", inside])
    with pytest.raises(ImageInUse, match="with space"):
        await store.remove("base")
    assert store.resolve("base") == image
    assert (store.rootfs(image.digest) / "bin/su").exists()


async def test_crash_leftovers_are_cleared_and_partial_images_are_hidden(
    store: ImageStore, source: Path, tmp_path: Path
) -> None:
    image = await import_folder(store, "base", source)
    images = tmp_path / "images"
    shutil.copytree(images / image.digest.removeprefix("sha256:"), images / "incoming/7.image", symlinks=True)
    (images / "incoming/abc.part").write_text("half")
    (images / ("f" * 64)).mkdir()
    again = await ImageStore.open(images)
    assert again.images() == [image]
    assert list((images / "incoming").iterdir()) == []


async def test_cancelled_import_leaves_no_files(store: ImageStore, source: Path, tmp_path: Path) -> None:
    async def endless() -> AsyncIterator[bytes]:
        yield tar_of(source)
        await trio.sleep_forever()

    with trio.move_on_after(0.05) as scope:
        await store.import_tar("base", endless())
    assert scope.cancelled_caught
    assert [path.name for path in (tmp_path / "images").rglob("*")] == ["incoming"]


async def test_concurrent_imports_of_same_content_yield_one_image(store: ImageStore, source: Path) -> None:
    async with trio.open_nursery() as nursery:
        for name in ("a", "b", "c"):
            nursery.start_soon(store.import_tar, name, chunks(tar_of(source)))
    assert [image.name for image in store.images()] == ["a", "b", "c"]
    assert len({image.digest for image in store.images()}) == 1


IMPORTER = """
import sys, trio
from pathlib import Path
from node.images.store import ImageStore
from tests.node.host.folders import import_folder

async def main():
    store = await ImageStore.open(Path(sys.argv[1]))
    for number in range(10_000):
        await import_folder(store, f"image:{number % 3}", Path(sys.argv[2]))
        print(number, flush=True)
        if number % 3 == 2:
            await store.remove("image:1")
        (Path(sys.argv[2]) / "empty").write_text(str(number))

trio.run(main)
"""


@pytest.mark.parametrize("run_for_s", [0.0, 0.03, 0.1])
async def test_kill_9_during_import_leaves_only_complete_images(tmp_path: Path, source: Path, run_for_s: float) -> None:
    images = tmp_path / "images"
    importer = subprocess.Popen([sys.executable, "-c", IMPORTER, images, source], stdout=subprocess.PIPE)
    assert importer.stdout is not None
    assert importer.stdout.readline() == b"0\n"
    time.sleep(run_for_s)
    importer.kill()
    importer.communicate()

    store = await ImageStore.open(images)
    assert store.images()
    assert len(list(images.iterdir())) == len({image.digest for image in store.images()}) + 2
    for image in store.images():
        content = await exported(store, image.digest)
        assert "sha256:" + hashlib.sha256(content).hexdigest() == image.digest


async def test_concurrent_imports_and_removals_never_lose_content(store: ImageStore, source: Path) -> None:
    async def remove_now_and_then() -> None:
        while True:
            await trio.sleep(0)
            with suppress(ImageError):
                await store.remove("base")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(remove_now_and_then)
        for _ in range(15):
            image = await import_folder(store, "base", source)
            if store.resolve(image.digest) is not None:
                assert (store.rootfs(image.digest) / "bin/su").exists()
        nursery.cancel_scope.cancel()
    image = await import_folder(store, "base", source)
    assert (store.rootfs(image.digest) / "bin/su").exists()


async def test_full_disk_is_reported_and_nothing_is_stored(
    store: ImageStore, source: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("node.images.archive.rootfs_builder.os.write", full)
    with pytest.raises(ArchiveError, match="no space left on this node's disk"):
        await import_folder(store, "base", source)
    monkeypatch.undo()
    monkeypatch.setattr("node.images.disk_layout.os.fsync", full)
    with pytest.raises(ImageError, match="no space left on this node's disk"):
        await import_folder(store, "base", source)
    monkeypatch.undo()
    assert [image.name for image in store.images()] in ([], [""])
    await import_folder(store, "base", source)
    again = await ImageStore.open(tmp_path / "images")
    assert again.images() == store.images()


class Peer:
    """A fake peer whose image export is interrupted at the offsets in `breaks_at`."""

    def __init__(self, content: bytes, breaks_at: tuple[int, ...] = ()) -> None:
        self.content = content
        self.breaks_at = list(breaks_at)
        self.offsets: list[int] = []
        self.sent_bytes = 0

    async def open(self, offset: int) -> AsyncIterator[bytes]:
        self.offsets.append(offset)
        end = self.breaks_at.pop(0) if self.breaks_at else None
        async for chunk in chunks(self.content[offset:end], 1000):
            self.sent_bytes += len(chunk)
            yield chunk
        if end is not None:
            raise FetchInterrupted("the line broke")


@pytest.fixture
async def peer(tmp_path: Path, source: Path) -> tuple[str, Peer]:
    store = await ImageStore.open(tmp_path / "peer")
    image = await import_folder(store, "base", source)
    return image.digest, Peer(await exported(store, image.digest))


async def test_fetched_image_matches_peer_copy(store: ImageStore, peer: tuple[str, Peer]) -> None:
    digest, remote = peer
    image = await store.fetch(digest, remote.open, "base:v3")
    assert (image.name, image.tag, image.digest) == ("base", "v3", digest)
    assert await exported(store, digest) == remote.content
    await store.fetch(digest, remote.open)
    assert remote.offsets == [0], "what is here is not fetched again"


async def test_concurrent_fetches_share_one_download(store: ImageStore, peer: tuple[str, Peer]) -> None:
    digest, remote = peer
    images = []

    async def wait() -> None:
        images.append(await store.fetch(digest, remote.open))

    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(wait)
    assert remote.offsets == [0]
    assert {image.digest for image in images} == {digest}
    assert len(images) == 20


async def test_interrupted_transfer_resumes_at_its_offset(
    store: ImageStore, peer: tuple[str, Peer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(downloads, "BACKOFF_S", 0)
    digest, remote = peer
    remote.breaks_at = [3000, 3000, 9000]
    await store.fetch(digest, remote.open)
    assert remote.offsets == [0, 3000, 3000, 9000]
    assert remote.sent_bytes == len(remote.content)


async def test_interrupted_transfer_resumes_after_restart(
    store: ImageStore, peer: tuple[str, Peer], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(downloads, "BACKOFF_S", 0)
    digest, remote = peer
    remote.breaks_at = [3000] * downloads.ATTEMPTS_MAX
    with pytest.raises(FetchInterrupted):
        await store.fetch(digest, remote.open)
    again = await ImageStore.open(tmp_path / "images")
    await again.fetch(digest, remote.open)
    assert remote.offsets[-1] == 3000
    assert await exported(again, digest) == remote.content


async def test_exhausted_fetch_fails_all_waiters_and_later_fetch_resumes(
    store: ImageStore, peer: tuple[str, Peer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(downloads, "BACKOFF_S", 0)
    digest, remote = peer
    remote.breaks_at = [2000] * downloads.ATTEMPTS_MAX
    failures = []

    async def open_when_all_wait(offset: int) -> AsyncIterator[bytes]:
        # A caller that still checks the free space in a thread would start a second fetch.
        await trio.testing.wait_all_threads_completed()
        await trio.testing.wait_all_tasks_blocked()
        async for chunk in remote.open(offset):
            yield chunk

    async def wait() -> None:
        with pytest.raises(FetchInterrupted, match="interrupted 5 times"):
            await store.fetch(digest, open_when_all_wait)
        failures.append(1)

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(wait)
    assert len(failures) == 3
    await store.fetch(digest, remote.open)
    assert remote.offsets[-1] == 2000


async def test_waiter_takes_over_when_fetching_caller_is_cancelled(store: ImageStore, peer: tuple[str, Peer]) -> None:
    digest, remote = peer
    first_part_stored = trio.Event()

    async def stuck(offset: int) -> AsyncIterator[bytes]:
        yield remote.content[:5000]
        first_part_stored.set()
        await trio.sleep_forever()

    fetched = []

    async def wait() -> None:
        fetched.append(await store.fetch(digest, remote.open))

    async with trio.open_nursery() as nursery:
        scope = trio.CancelScope()

        async def first() -> None:
            with scope:
                await store.fetch(digest, stuck)

        nursery.start_soon(first)
        await first_part_stored.wait()
        nursery.start_soon(wait)
        await trio.testing.wait_all_tasks_blocked()
        scope.cancel()
    assert remote.offsets == [5000]
    assert fetched[0].digest == digest


@pytest.mark.parametrize("lie", ["other content", "no tar", "truncated", "other order"])
async def test_wrong_content_from_peer_is_rejected_and_not_stored(
    store: ImageStore, peer: tuple[str, Peer], lie: str, source: Path, tmp_path: Path
) -> None:
    digest, remote = peer
    original = remote.content
    if lie == "other content":
        remote.content = original.replace(b"sss", b"sst", 1)
    elif lie == "no tar":
        remote.content = b"<html>" * 1000
    elif lie == "truncated":
        remote.content = original[:-2048]
    else:
        remote.content = tar_of(source).replace(b"root:*:", b"root::")
    with pytest.raises(ArchiveError):
        await store.fetch(digest, remote.open)
    assert store.images() == []
    assert [path.name for path in (tmp_path / "images").rglob("*")] == ["incoming"]
    remote.content = original
    await store.fetch(digest, remote.open)


async def test_fetch_size_is_bounded(tmp_path: Path, peer: tuple[str, Peer]) -> None:
    digest, remote = peer
    store = await ImageStore.open(tmp_path / "images", ArchiveLimits(total_bytes_max=5000))
    with pytest.raises(ArchiveError, match="size limit of 5000 bytes"):
        await store.fetch(digest, remote.open)
    with pytest.raises(ImageError, match="64 hexadecimal"):
        await store.fetch("sha256:../../etc", remote.open)


async def test_image_cannot_be_removed_during_export(store: ImageStore, source: Path) -> None:
    image = await import_folder(store, "base", source)
    stream = store.export(image.digest)
    await anext(stream)
    with pytest.raises(ImageInUse):
        await store.remove("base")
    await stream.aclose()
    await store.remove("base")


async def test_import_does_not_block_event_loop(store: ImageStore, tmp_path: Path) -> None:
    big = tmp_path / "big"
    for directory in range(20):
        (big / str(directory)).mkdir(parents=True)
        for number in range(60):
            (big / str(directory) / str(number)).write_bytes(os.urandom(4000))
    (big / "large").write_bytes(os.urandom(20_000_000))
    # The CPU time of the loop's thread does not depend on the machine's load.
    loop_before_s = time.thread_time()
    total_before_s = sum(os.times()[:4])
    image = await import_folder(store, "big", big)
    async for _ in store.export(image.digest):
        pass
    loop_s = time.thread_time() - loop_before_s
    total_s = sum(os.times()[:4]) - total_before_s
    assert loop_s < total_s / 4


needs_busybox = pytest.mark.skipif(not Path("/bin/busybox").exists(), reason="no busybox on this host")


@needs_busybox
async def test_builtin_busybox_image_is_reproducible(store: ImageStore, tmp_path: Path) -> None:
    digests = set()
    for name in ("one", "two"):
        await trio.to_thread.run_sync(build_busybox_rootfs, tmp_path / name)
        digests.add((await import_folder(store, name, tmp_path / name)).digest)
    assert len(digests) == 1
    rootfs = store.rootfs(digests.pop())
    ran = await trio.run_process([str(rootfs / "bin/sh"), "-c", "echo $((6*7))"], capture_stdout=True)
    assert ran.stdout == b"42\n"


@needs_busybox
def test_busybox_build_rejects_existing_directory(tmp_path: Path) -> None:
    with pytest.raises(HostError, match="already exists"):
        build_busybox_rootfs(tmp_path)


def test_dynamic_busybox_is_rejected_and_error_names_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.images.busybox.BUSYBOX_PATHS", (Path("/bin/ls"),))
    with pytest.raises(HostError, match="Install the busybox-static package"):
        build_busybox_rootfs(tmp_path / "x")
    monkeypatch.setattr("node.images.busybox.BUSYBOX_PATHS", (tmp_path / "absent",))
    with pytest.raises(HostError, match="busybox is not installed"):
        build_busybox_rootfs(tmp_path / "x")
    assert not (tmp_path / "x").exists()


async def test_reimport_repairs_image_damaged_by_power_loss(tmp_path: Path) -> None:
    source = make_source(tmp_path)
    directory = tmp_path / "images"
    stored = await import_folder(await ImageStore.open(directory), "app", source)
    (directory / disk_layout.hex_of(stored.digest) / "image.json").write_bytes(b"")
    again = await ImageStore.open(directory)
    assert again.resolve(stored.digest) is None
    await import_folder(again, "app", source)
    assert (again.rootfs(stored.digest) / "bin/su").exists()
    resolved = (await ImageStore.open(directory)).resolve("app")
    assert resolved is not None, "also for the next agent"
