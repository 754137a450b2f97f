"""Tests that the image store stays within its size limit, evicts only expendable images, and survives kill -9 during
eviction.
"""

import hashlib
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest
import trio

from node.images.errors import ImageError, ImageInUse
from node.images.eviction import ImageUseCounts
from node.images.store import ImageStore
from tests.node.host.folders import import_folder
from tests.waiting import next_clock_tick

KIB = 1 << 10


class StoreFactory:
    """A factory for image stores of 5 KiB and source directories of 1 KiB."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.keep: set[str] = set()

    async def open(self, disk_bytes_max: int = 5 * KIB) -> ImageStore:
        store = await ImageStore.open(self.directory / "images", disk_bytes_max=disk_bytes_max)

        async def expendable(digest: str) -> bool:
            return digest not in self.keep

        store.space.expendable = expendable
        return store

    def source(self, name: str, size_bytes: int = KIB) -> Path:
        directory = self.directory / name
        directory.mkdir()
        (directory / "content").write_bytes(name.encode().ljust(size_bytes, b"."))
        return directory


@pytest.fixture
def shelf(tmp_path: Path) -> StoreFactory:
    return StoreFactory(tmp_path)


async def test_least_recently_used_images_are_evicted_first(shelf: StoreFactory) -> None:
    store = await shelf.open()
    digests = []
    for number in range(5):
        digests.append((await import_folder(store, f"i:{number}", shelf.source(str(number)))).digest)
        next_clock_tick()
    store.acquire(digests[0])
    store.release(digests[0])
    await import_folder(store, "new", shelf.source("new", 2 * KIB))
    assert {image.tag for image in store.images() if image.name == "i"} == {"0", "3", "4"}
    assert store.stored_bytes <= 5 * KIB


async def test_oversized_image_is_rejected_before_it_is_fully_extracted(shelf: StoreFactory) -> None:
    """Otherwise a sparse file with a terabyte of zeros would fill the disk first."""
    store = await shelf.open()
    endless = shelf.source("endless")
    (endless / "content").rename(endless / "var")  # Look like a rootfs, not an image archive.
    os.truncate(endless / "var", 1 << 40)
    packed = shelf.directory / "endless.tar"
    subprocess.run(["tar", "--sparse", "--create", "--file", packed, "--directory", endless, "."], check=True)
    with trio.fail_after(30), pytest.raises(ImageError, match=r"images\.disk_bytes_max"):
        await import_folder(store, "endless", packed)
    assert not list((shelf.directory / "images" / "incoming").iterdir())


async def test_usage_order_survives_restart(shelf: StoreFactory) -> None:
    store = await shelf.open()
    digests = []
    for number in range(5):
        digests.append((await import_folder(store, f"i:{number}", shelf.source(str(number)))).digest)
        next_clock_tick()
    store.acquire(digests[0])
    again = await shelf.open()
    assert [idle.digest for idle in again.idle()] == [*digests[1:], digests[0]]


async def test_import_fails_instead_of_evicting_used_or_protected_images(shelf: StoreFactory) -> None:
    store = await shelf.open()
    used = await import_folder(store, "used", shelf.source("used", 2 * KIB))
    protected = await import_folder(store, "kept", shelf.source("kept", 2 * KIB))
    store.acquire(used.digest, "12.0.1")
    shelf.keep = {protected.digest}
    with pytest.raises(ImageError, match=r"images\.disk_bytes_max"):
        await import_folder(store, "new", shelf.source("new", 2 * KIB))
    assert [image.name for image in store.images()] == ["kept", "used"]
    assert list((shelf.directory / "images/incoming").iterdir()) == []
    with pytest.raises(ImageInUse, match=r"in use by 12\.0\.1"):
        await store.remove(used.digest)
    store.release(used.digest, "12.0.1")
    await import_folder(store, "new", shelf.directory / "new")
    assert [image.name for image in store.images()] == ["kept", "new"]


async def test_duplicate_content_needs_no_extra_space(shelf: StoreFactory) -> None:
    store = await shelf.open()
    await import_folder(store, "a", shelf.source("a", 4 * KIB))
    await import_folder(store, "b", shelf.directory / "a")
    assert [image.name for image in store.images()] == ["a", "b"]


async def test_concurrent_imports_stay_within_limit(shelf: StoreFactory) -> None:
    store = await shelf.open()
    async with trio.open_nursery() as nursery:
        for number in range(12):
            nursery.start_soon(import_folder, store, f"i:{number}", shelf.source(str(number)))
    assert store.stored_bytes <= 5 * KIB
    assert len(store.images()) == 5


async def test_removal_hook_runs_before_image_is_deleted(shelf: StoreFactory) -> None:
    store = await shelf.open()
    image = await import_folder(store, "a", shelf.source("a"))
    calls: list[tuple[Path, bool]] = []
    store.on_remove = lambda rootfs: calls.append((rootfs, (rootfs / "content").exists()))
    await store.remove("a")
    assert calls == [(shelf.directory / "images" / image.digest.removeprefix("sha256:") / "rootfs", True)]


async def test_image_stays_intact_if_removal_hook_fails(shelf: StoreFactory) -> None:
    store = await shelf.open()
    image = await import_folder(store, "a", shelf.source("a"))

    def refuse(rootfs: Path) -> None:
        raise ImageError("mounted")

    store.on_remove = refuse
    with pytest.raises(ImageError, match="mounted"):
        await store.remove("a")
    assert store.resolve("a") == image
    assert store.rootfs(image.digest).is_dir()


CHURN = """
import sys, trio
from pathlib import Path
from node.images.store import ImageStore
from tests.node.host.folders import import_folder

async def main():
    source = Path(sys.argv[2])
    store = await ImageStore.open(Path(sys.argv[1]), disk_bytes_max=5000)
    async def expendable(digest): return True
    store.space.expendable = expendable
    for number in range(10_000):
        (source / "content").write_bytes(b"%d" % number + b"." * 1000)
        image = await import_folder(store, f"image:{number % 7}", source)
        if number % 3 == 0:
            for idle in store.idle():
                await store.remove_idle(idle.digest)
        print(number, flush=True)

trio.run(main)
"""


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
async def test_kill_9_during_imports_evictions_and_prunes_leaves_store_consistent(
    shelf: StoreFactory, seed: int
) -> None:
    images = shelf.directory / "images"
    source = shelf.source("source")
    for _ in range(2):
        churn = subprocess.Popen([sys.executable, "-c", CHURN, images, source], stdout=subprocess.PIPE)
        assert churn.stdout is not None
        assert churn.stdout.readline() == b"0\n"
        time.sleep(random.Random(seed).uniform(0, 0.12))
        churn.kill()
        churn.communicate()
    store = await shelf.open(disk_bytes_max=5000)
    assert store.stored_bytes <= 5000, f"seed {seed}"
    stored = {image.digest for image in store.images()}
    assert {entry for entry in os.listdir(images) if len(entry) == 64} == {digest[7:] for digest in stored}
    assert os.listdir(images / "incoming") == []
    for digest in stored:
        content = b"".join([chunk async for chunk in store.export(digest)])
        assert "sha256:" + hashlib.sha256(content).hexdigest() == digest, f"seed {seed}"
    await import_folder(store, "after", source)


def test_image_use_is_persisted_at_most_once_per_second(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls: list[str] = []
    uses = ImageUseCounts(calls.append)
    for now_unix_s, digest in ((100.0, "a"), (100.5, "a"), (100.6, "b"), (100.7, "a"), (101.8, "a")):
        monkeypatch.setattr(time, "time", lambda now_unix_s=now_unix_s: now_unix_s)
        uses.acquire(digest, "12.0.1")
        uses.release(digest, "12.0.1")
        assert uses.last_unix_s(digest) == now_unix_s
    assert calls == ["a", "b", "a", "a"]
