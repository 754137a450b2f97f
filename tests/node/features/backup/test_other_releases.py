"""This release restores the backups of earlier releases, and verifies those of later agents."""

import io
import json
import shutil
from contextlib import closing

import msgspec
import pytest
from click.testing import CliRunner

from fofoca_cli.commands import cluster_backup
from node.base.errors import Conflict, InvalidValue
from node.features.backup import archive, summary
from node.features.backup.restore import prepare_ledger
from node.ledger.backups import LedgerBackups
from node.ledger.replacement import read_backup, read_download
from node.ledger.sqlite import database_file
from node.ledger.sqlite.ledger import SqliteLedger
from node.ledger.sqlite.salvage import salvage
from scheduler.core.records import SETTINGS
from scheduler.model.actions import Put
from scheduler.model.cluster_version import CURRENT
from tests.node.features.backup.files import encrypt
from tests.scheduler.migrations.samples import stored

KEY = "partition/day"
RELEASED_ROW = msgspec.msgpack.encode([KEY, 1, 1, {"type": "partition"}])
CURRENT_ROW = msgspec.msgpack.encode([KEY, 1, 1, {"type": "partition", "propagate": "STACK"}])
LATER_ROW = msgspec.msgpack.encode([KEY, 1, 1, {"type": "partition", "colour": "red"}])
BACKUP = archive.ClusterBackup(
    cluster="main", unix_s=0, keys="", gossip_port=1, api_port=2, routed=True, ha_disabled=False,
    ledgers={"n1": {SETTINGS: {KEY: CURRENT_ROW}}}, files={},
)  # fmt: skip


async def download(directory, row, version):
    ledger = await SqliteLedger.open(directory / "ledger.db")
    try:
        await ledger.require_version(version)
        await ledger.commit([Put(SETTINGS, KEY, row)])
        chunks = await LedgerBackups(ledger.copy, directory / "copy", "n1", "main").make(verify=True)
        (directory / "backup").write_bytes(b"".join([chunk async for chunk in chunks]))
    finally:
        await ledger.close()
    return directory / "backup"


async def test_reduced_node_backup_is_complete_however_it_is_opened(tmp_path):
    (file := tmp_path / "backup").write_bytes(stored("0.10 node backup"))
    with closing(database_file.connect_to_copy(file)) as connection:
        assert database_file.read_all(connection, file)[SETTINGS] == {KEY: RELEASED_ROW}
    assert read_backup(file).rows[SETTINGS] == {KEY: CURRENT_ROW}
    assert salvage(file).rows[SETTINGS] == {KEY: CURRENT_ROW}

    ledger = await SqliteLedger.open(shutil.copy(file, tmp_path / "ledger.db"))
    try:
        assert (await ledger.load())[SETTINGS] == {KEY: CURRENT_ROW}
        await ledger.commit([Put(SETTINGS, KEY, RELEASED_ROW)])
    finally:
        await ledger.close()
    with closing(database_file.connect_to_copy(tmp_path / "ledger.db")) as connection:
        assert connection.execute("PRAGMA user_version").fetchone() == (10,)


async def test_agent_refuses_to_send_an_invalid_row(tmp_path):
    with pytest.raises(Conflict, match=KEY):
        await download(tmp_path, b"\xc1", CURRENT)


def test_node_backup_of_a_later_release_is_verified_but_not_restored(tmp_path):
    file = tmp_path / "backup"
    with closing(database_file.connect(file)) as connection:
        database_file.write_batch(connection, [Put(SETTINGS, KEY, LATER_ROW)], 1, synced=False)
        database_file.require_version(connection, CURRENT + 1)
    assert read_download(file).rows[SETTINGS] == {KEY: LATER_ROW}
    with pytest.raises(InvalidValue, match=f"ledger version {CURRENT + 1}"):
        read_backup(file)

    file.write_bytes(file.read_bytes().replace(b"colour", b"COLOUR"))
    with pytest.raises(InvalidValue, match="checksum"):
        read_download(file)


def test_reduced_cluster_backup_of_format_1_is_complete(tmp_path, monkeypatch):
    monkeypatch.setattr(archive, "_CHUNK_BYTES", 7)
    content = stored("0.10 cluster backup")
    backup = archive.decrypt(io.BytesIO(content), "correct horse")
    assert content.startswith(archive.MAGIC)
    assert (backup.ledgers, backup.files) == (BACKUP.ledgers, {})
    (file := tmp_path / "backup").write_bytes(content)
    assert list(archive.read_segments(file, "correct horse")) == [b"a", b"b" * 100]
    with pytest.raises(archive.BackupError, match="damaged"):
        archive.decrypt(io.BytesIO(content[:-1]), "correct horse")


def test_cluster_backup_of_a_later_release_is_summarized_but_not_restored(tmp_path):
    later = msgspec.structs.replace(
        BACKUP, summary=summary.summarize(BACKUP), ledgers={"n1": {SETTINGS: {KEY: LATER_ROW}}}
    )
    (tmp_path / "passphrase").write_text("correct horse")
    (tmp_path / "backup").write_bytes(encrypt(later, archive.new_recipient("correct horse")))
    words = [f"{tmp_path}/backup", "--check", "--json", f"--passphrase-file={tmp_path}/passphrase"]
    result = CliRunner().invoke(cluster_backup.restore, words, catch_exceptions=False)
    assert json.loads(result.stdout)["settings"] == 1
    with pytest.raises(archive.BackupError, match="Install the version that wrote it"):
        prepare_ledger(later, 1, 0)
