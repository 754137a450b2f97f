"""Test the ledger on btrfs, where overwriting data needs new space, with a full disk and with an exhausted quota."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from node.host import privileges
from node.ledger.sqlite.ledger import SqliteLedger
from node.ledger.sqlite.space_reserve import SpaceReserve
from scheduler.model.actions import Put
from tests.waiting import until

pytestmark = pytest.mark.skipif(
    not privileges.probe().can_isolate or shutil.which("mkfs.btrfs") is None, reason="needs mounts and btrfs-progs"
)
ROWS = 200


def run(*words: object) -> None:
    subprocess.run([str(word) for word in words], check=True, capture_output=True, timeout=30)


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """Yield a subvolume of a small btrfs file system."""
    disk = tmp_path / "disk"
    mounted = tmp_path / "mounted"
    mounted.mkdir()
    with disk.open("wb") as file:
        file.truncate(120 << 20)
    run("mkfs.btrfs", "-q", disk)
    try:
        run("mount", "-o", "loop", disk, mounted)
    except subprocess.CalledProcessError as error:
        pytest.skip(f"btrfs can't be mounted here: {error.stderr.decode().strip()}")
    try:
        run("btrfs", "subvolume", "create", mounted / "data")
        yield mounted / "data"
    finally:
        run("umount", mounted)


def fill(folder: Path) -> Callable[[], None]:
    with suppress(OSError), (folder / "junk").open("wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))
    return (folder / "junk").unlink


def limit(folder: Path) -> Callable[[], None]:
    run("btrfs", "quota", "enable", folder)
    run("btrfs", "qgroup", "limit", "12M", folder)
    return lambda: run("btrfs", "qgroup", "limit", "none", folder)


@pytest.mark.parametrize("take_room", [fill, limit])
async def test_commits_wait_for_free_space_and_resume(
    folder: Path, take_room: Callable[[Path], Callable[[], None]]
) -> None:
    spare = SpaceReserve(folder / "ledger.spare", 1 << 20)
    assert spare.refill()
    ledger = await SqliteLedger.open(folder / "ledger.db", reserve=spare)
    await ledger.commit([Put("t", str(row), b"") for row in range(ROWS)])
    release_space = take_room(folder)
    written: list[int] = []

    async def write() -> None:
        for row in range(ROWS):
            await ledger.commit([Put("t", str(row), os.urandom(100_000))])
            written.append(row)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        await until(lambda: spare.waiting)
        assert len(written) < ROWS
        release_space()
    assert all(len(value) == 100_000 for value in (await ledger.load())["t"].values())
    await ledger.close()
