"""With real restic, a backup has exactly the state that its volume had during the pause."""

import mmap
import os
import random
import shutil
import stat
import struct
import subprocess
import sys
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from node.base.errors import Conflict
from node.features.backup.volumes import capture, link_targets, view_worker
from node.features.backup.volumes.restic import TOP, Restic
from node.features.backup.volumes.view import VIEWS
from node.volumes.registry import UserVolume
from tests.waiting import next_clock_tick

pytestmark = [
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed"),
]
SEEDS = range(int(os.environ.get("FOFOCA_BACKUP_SEEDS", "1")))
ACL = struct.pack("<I" + "HHi" * 5, 2, 1, 7, -1, 2, 5, 1234, 4, 5, -1, 16, 5, -1, 32, 0, -1)


def state_of(root):
    state = {}
    first_names = {}
    for path in sorted([root, *root.rglob("*")]):
        status = path.lstat()
        name = str(path.relative_to(root))
        facts = [status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns, status.st_rdev]
        if path.is_symlink():
            facts.append(path.readlink())
        else:
            facts.append({attribute: os.getxattr(path, attribute) for attribute in os.listxattr(path)})
        if stat.S_ISREG(status.st_mode):
            facts += [path.read_bytes(), first_names.setdefault(status.st_ino, name)]
        state[name] = facts
    return state


def write_with_fixed_time(path, content):
    path.write_bytes(content)
    os.utime(path, (1, 1))


def swap(first, second):
    aside = first.with_name("aside")
    first.rename(aside)
    second.rename(first)
    aside.rename(second)


class Writer:
    """Changes a tree at random. Many of its files have the same name, size and mtime."""

    def __init__(self, root, seed):
        self.root = root
        self.rng = random.Random(seed)
        for number in range(150):
            directory = root / f"d{number % 6}" / f"d{number % 5}"
            directory.mkdir(parents=True, exist_ok=True)
            write_with_fixed_time(directory / f"f{number // 30}", self.rng.randbytes(8))
        (root / "mapped").write_bytes(bytes(4096))
        with (root / "mapped").open("r+b") as file:
            self.mapping = mmap.mmap(file.fileno(), 0)
        self.write(80)

    def write(self, steps):
        for _ in range(steps):
            self.mapping[:8] = self.rng.randbytes(8)
            with suppress(OSError):  # Some changes are impossible, such as moving a directory into itself.
                self._change()

    def _change(self):
        rng = self.rng
        paths = sorted(self.root.glob("d*/**/*"))
        file = rng.choice([path for path in paths if path.is_file()])
        directory, other = rng.sample([path for path in paths if path.is_dir()], 2)
        new = other / rng.choice(["f0", "f5", "f6", "f7", "line\nbreak", os.fsdecode(b"caf\xe9")])
        either = rng.choice([file, directory])
        changes = [
            lambda: write_with_fixed_time(file, rng.randbytes(8)),
            lambda: file.write_bytes(rng.randbytes(rng.choice([0, 100, 700_000]))),
            lambda: os.truncate(file, 100_000),
            lambda: self._write_after_hole(file),
            lambda: either.rename(new),
            lambda: swap(directory, other),
            lambda: new.hardlink_to(file),
            lambda: new.symlink_to("nowhere"),
            lambda: new.touch(exist_ok=False),
            lambda: os.mknod(new, rng.choice([stat.S_IFIFO, stat.S_IFCHR])),
            lambda: os.setxattr(either, rng.choice(["user.a", "trusted.overlay.opaque"]), rng.randbytes(4)),
            lambda: os.setxattr(either, f"system.posix_acl_{rng.choice(['access', 'default'])}", ACL),
            lambda: os.chown(either, rng.randrange(100_000), 7),
            lambda: either.chmod(rng.choice([0o600, 0o6755, 0o1777])),
            lambda: shutil.rmtree(directory) if len(paths) > 150 else None,
            file.unlink,
            new.mkdir,
        ]
        rng.choice(changes)()

    def _write_after_hole(self, path):
        with path.open("r+b") as file:
            file.seek(200_000)
            file.write(self.rng.randbytes(8))


class Volume(Restic):
    """A volume and its repository. The test's event loop takes the place of the tasks."""

    def __init__(self, directory, repository):
        super().__init__(str(repository), {"RESTIC_PASSWORD": "test"}, directory / "work")
        self.directory = directory
        self.path = directory / "ana/data"
        self.path.mkdir(parents=True)
        self.is_frozen = False
        self.passes = []
        self.summaries = []
        self.around_live_pass = lambda: None
        self.around_pause = lambda: None

    @asynccontextmanager
    async def frozen(self, _containers):
        self.around_pause()
        self.is_frozen = True
        self.expected = state_of(self.path)
        try:
            yield
        finally:
            self.is_frozen = False
            self.around_pause()

    async def store(self, directory, parent, **options):
        kind = "frozen" if self.is_frozen else "view"
        if options.get("is_live"):
            kind = "live"
            self.around_live_pass()
        self.summaries.append(await super().store(directory, parent, **options))
        if kind == "live":
            self.around_live_pass()
        self.passes.append(kind)
        return self.summaries[-1]

    async def back_up(self, parent=""):
        volumes = SimpleNamespace(directory=self.directory, locked=lambda *_, **__: nullcontext(), users=lambda *_: [])
        await trio.sleep(1.05)  # Files that are younger than a second always count as changed.
        entry = UserVolume("ana", "data", "n1", 1)
        stored = await capture.Capture(volumes, None, self, lambda _: None).store(self, entry, parent)
        assert not any((self.directory / VIEWS).iterdir())
        return stored

    async def assert_restores(self, stored):
        target = self.directory / stored.snapshot
        await self.run("restore", "--no-lock", "--target", str(target), stored.snapshot)
        assert state_of(target / TOP) == self.expected


@pytest.fixture(scope="module")
def empty_repository(tmp_path_factory):
    path = tmp_path_factory.mktemp("repository")
    subprocess.run(["env", "RESTIC_PASSWORD=test", "restic", "--no-cache", "--repo", path, "init"], check=True)
    return path


@pytest.fixture
def volume(tmp_path, empty_repository, monkeypatch):
    monkeypatch.setattr(capture, "_can_clone", lambda *_: False)
    return Volume(tmp_path, shutil.copytree(empty_repository, tmp_path / "repository"))


@pytest.mark.parametrize("seed", SEEDS)
async def test_backups_under_random_writes_have_the_state_of_their_pause(volume, seed):
    writer = Writer(volume.path, seed)
    volume.around_live_pass = volume.around_pause = lambda: writer.write(15)

    async def write_concurrently():
        while True:
            await trio.sleep(0.2)
            if not volume.is_frozen:
                writer.write(1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write_concurrently)
        first = await volume.back_up()
        nursery.cancel_scope.cancel()
    await volume.assert_restores(first)
    await volume.complete(first.snapshot, first.unix_s, first.pause_s, 1, first.live)
    listing = await volume.snapshots()
    await volume.prune(listing.incomplete)
    await volume.assert_restores(await volume.back_up(listing.parent))
    assert volume.passes == ["live", "view", "view"] * 2
    assert all(summary.files_unmodified for summary in volume.summaries[1:])


async def test_write_to_a_dirty_mapped_page_reaches_this_backup_and_the_next(volume):
    (volume.path / "file").write_bytes(bytes(8))
    with (volume.path / "file").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        volume.around_live_pass = volume.around_pause = lambda: mapping.write(b"x")
        first = await volume.back_up()
    await volume.assert_restores(first)
    volume.around_live_pass = volume.around_pause = lambda: None
    await volume.assert_restores(await volume.back_up(first.live))
    assert volume.passes == ["live", "view", "live"]


async def test_backup_fails_if_the_file_system_cannot_be_synced(volume, monkeypatch):
    run_program = capture.run_program
    monkeypatch.setattr(capture, "run_program", lambda words, env: run_program([*words, f"{volume.path}/absent"], env))
    with pytest.raises(Conflict, match=r"cannot be synced: .*absent"):
        await volume.back_up()
    assert not volume.passes


async def test_restic_reads_the_frozen_volume_if_it_has_read_a_placeholder(volume, monkeypatch):
    (volume.path / "file").write_text("data")
    volume.around_pause = volume.path.touch
    execute = volume._execute

    async def omit_file_from_live_pass(arguments, mounted):
        return await execute(arguments if volume.passes else [*arguments, "--exclude=file"], mounted)

    monkeypatch.setattr(volume, "_execute", omit_file_from_live_pass)
    await volume.assert_restores(await volume.back_up())
    assert volume.passes == ["live", "view", "frozen"]


async def test_restic_reads_the_frozen_volume_if_the_disk_has_no_space_for_copies(volume):
    views = volume.directory / VIEWS
    views.mkdir()
    volume.around_pause = lambda: (volume.path / "file").write_bytes(os.urandom(8))
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1M", "small", views], check=True)
    try:
        await volume.assert_restores(await volume.back_up())
    finally:
        subprocess.run(["umount", views], check=True)
    assert volume.passes == ["live", "frozen"]


@pytest.mark.parametrize(("has_watches", "placeholders"), [(True, 2), (False, 1)])
def test_files_of_directories_that_moved_and_returned_are_copied(tmp_path, monkeypatch, has_watches, placeholders):
    root = tmp_path / "volume"
    for name in ("first", "second", "busy", "idle"):
        (root / name).mkdir(parents=True)
        (root / name / "file").write_text(name)
    if not has_watches:
        monkeypatch.setattr(view_worker.RenameWatch, "add", lambda *_: None)
    monkeypatch.chdir(root)
    view = view_worker.View(bytes(tmp_path), since_ns=sys.maxsize)
    view.scan()
    next_clock_tick()
    swap(root / "first", root / "second")
    swap(root / "first", root / "second")
    (root / "busy/new").touch()
    view.capture()
    (root / "second/file").write_text("before a second pause")
    view.capture()
    assert view.add_placeholders() == placeholders
    view.add_copies()
    assert (tmp_path / "view/first/file").read_text() == "first"
    assert (tmp_path / "view/second/file").read_text() == "before a second pause"


async def test_link_target_is_restored_exactly_or_reported(volume):
    latin = Path(os.fsdecode(b"caf\xe9"))
    (volume.path / "latin").symlink_to(latin)
    (volume.path / "unicode").symlink_to("café")
    summary = await volume.store(volume.path, "")
    await volume.restore(summary.snapshot_id, volume.directory / "restored")
    restored = volume.directory / "restored" / TOP
    is_altered = (restored / "latin").readlink() != latin
    before = await link_targets.backup_warning(volume, volume.path)
    after = " ".join(await link_targets.restore_warnings(restored))
    assert ("latin" in before, "latin" in after) == (is_altered, is_altered)
    assert "unicode" not in before + after


@pytest.mark.parametrize("file_system", ["xfs", "btrfs"])
async def test_clone_is_outside_the_directory_that_has_the_owners_quota(tmp_path, empty_repository, file_system):
    if shutil.which(f"mkfs.{file_system}") is None:
        pytest.skip(f"needs mkfs.{file_system}")
    disk = tmp_path / "disk"
    mounted = tmp_path / "mounted"
    mounted.mkdir()
    with disk.open("wb") as file:
        file.truncate(320 << 20)
    await trio.run_process([f"mkfs.{file_system}", "-q", disk])
    if (await trio.run_process(["mount", "-o", "loop", disk, mounted], check=False)).returncode:
        pytest.skip(f"{file_system} cannot be mounted here")
    try:
        if file_system == "btrfs":
            await trio.run_process(["btrfs", "subvolume", "create", mounted / "ana"])
        volume = Volume(mounted, shutil.copytree(empty_repository, tmp_path / "repository"))
        (volume.path / "file").write_text("data")
        listed = set()
        volume.around_pause = lambda: listed.update(os.listdir(volume.path.parent))
        stored = await volume.back_up()
        assert (listed, "live" in volume.passes) == ({"data"}, False)
        await volume.assert_restores(stored)
    finally:
        await trio.run_process(["umount", mounted])
