"""A restore brings back the images and files of a backup, and finds those of a snapshot."""

import io
import json
import shutil

import msgspec
import pytest
import trio
from click.testing import CliRunner

from fofoca_cli.commands import cluster_backup
from fofoca_cli.support.exit_codes import CommandError
from node.features.backup import archive
from node.features.backup.archive import Archive, BackupError, BackupSummary, WorkloadNeeds
from node.features.backup.snapshot_directory import SnapshotDirectory
from node.images import upload
from node.images.names import IMAGE_NAMES, NamedImage
from node.images.store import ImageStore
from node.store.cache import Cache
from node.store.maintenance import decodable
from tests.node.features.backup.files import encrypt
from tests.node.features.backup.test_backup_file import make_backup

PASSPHRASE = "correct horse"


@pytest.fixture
def image(tmp_path):
    """Create an old data directory with an image and a snapshot, and a backup with that image."""

    async def import_image():
        async def chunks():
            for chunk in upload.read(tmp_path / "root"):
                yield chunk

        store = await ImageStore.open(tmp_path / "old/images")
        digest = (await store.import_tar("db:1", chunks())).digest
        return NamedImage("db:1", digest, 1, volumes=("/data",)), [chunk async for chunk in store.export(digest)]

    (tmp_path / "root").mkdir()
    (tmp_path / "root/file").write_text(PASSPHRASE)
    entry, chunks = trio.run(import_image)
    backup = msgspec.structs.replace(make_backup(), keys="", images=("db:1",), image_names=(IMAGE_NAMES.record(entry),))
    snapshots = SnapshotDirectory(tmp_path / "old/snapshots")
    for key in (archive.snapshot_key(b"former"), archive.snapshot_key(b"current")):
        snapshots.add_key(key.hex())
    (snapshots.root / "s.backup").write_bytes(encrypt(backup, archive.snapshot_recipient(key)))
    recipient = archive.new_recipient(PASSPHRASE)
    writer = archive.Writer(recipient)
    state = io.BytesIO(encrypt(backup, recipient))
    pieces = [*writer.rewrite(state, PASSPHRASE, {}), *writer.attach(Archive.of_image(entry.digest), chunks)]
    (tmp_path / "truncated").write_bytes(b"".join(pieces))
    (tmp_path / "backup").write_bytes(b"".join([*pieces, writer.finish()]))
    shutil.copytree(snapshots.root, tmp_path / "copy/snapshots")
    return entry


@pytest.mark.parametrize(
    ("words", "has_image"),
    [
        ("backup --passphrase-file root/file", True),
        ("old/snapshots/s.backup", True),
        ("copy/snapshots/s.backup", False),
        ("copy/snapshots/s.backup --data-from old", True),
        ("copy/snapshots/s.backup --data-from backup --passphrase-file root/file", True),
    ],
)
def test_image_is_restored_with_its_name_and_volumes(image, tmp_path, monkeypatch, words, has_image):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "agent.toml").write_text(f'[node]\ndata_dir = "{tmp_path}/new"\n')
    arguments = [*words.split(), "--keep-config", "--config", "agent.toml", "--json"]
    result = CliRunner().invoke(cluster_backup.restore, arguments, catch_exceptions=False)
    assert json.loads(result.stdout)["missing_images"] == ([] if has_image else ["db:1"])
    assert bool(trio.run(ImageStore.open, tmp_path / "new/images").resolve(image.digest)) == has_image
    names = decodable(IMAGE_NAMES, Cache(tmp_path / "new/objects.db").replica.records())
    assert [entry for _, entry in names] == ([image] if has_image else [])


@pytest.mark.usefixtures("image")
def test_truncated_attachments_and_a_missing_key_are_refused(tmp_path):
    with (tmp_path / "truncated").open("rb") as file, pytest.raises(BackupError, match="incomplete"):
        archive.decrypt(file, PASSPHRASE)
    (tmp_path / "copy/snapshots/key").unlink()
    with pytest.raises(CommandError, match="Copy the file `key`"):
        cluster_backup.restore.main(["--check", f"{tmp_path}/copy/snapshots/s.backup"], standalone_mode=False)


@pytest.mark.parametrize("lacks", ["the jobs of n2", "files of job 7"])
def test_snapshot_without_some_jobs_or_files_needs_partial(tmp_path, lacks):
    uploads = [Archive("ana", "sha256:" + "1" * 64)]
    needs = WorkloadNeeds(label="job 7", is_instance=False, uploads=uploads, artifacts=[], has_unnamed_image=False)
    summary = BackupSummary(counts={}, parts=1, volumes=[], needs=[needs])
    backup = msgspec.structs.replace(make_backup(), keys="", summary=summary, missing=("n2",) * ("n2" in lacks))
    key = archive.snapshot_key(b"key")
    SnapshotDirectory(tmp_path / "snapshots").add_key(key.hex())
    (file := tmp_path / "snapshots/s.backup").write_bytes(encrypt(backup, archive.snapshot_recipient(key)))
    (config := tmp_path / "agent.toml").write_text(f'[node]\ndata_dir = "{tmp_path}/new"\n')
    arguments = [str(file), "--keep-config", "--config", str(config)]
    with pytest.raises(CommandError, match=f"{lacks}.*--partial"):
        cluster_backup.restore.main(arguments, standalone_mode=False)
    assert not (tmp_path / "new").exists()
    cluster_backup.restore.main([*arguments, "--partial"], standalone_mode=False)
