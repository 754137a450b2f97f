"""Tests for the files that `fofoca cluster backup` and `fofoca volume export` replace, and for the backup summary."""

import json

import msgspec
import pytest

from fofoca_cli.commands import volume
from fofoca_cli.support.exit_codes import CommandError
from node.features.backup import archive
from node.volumes.quotas import QuotaEntry, VolumeQuota
from node.volumes.registry import UserVolume
from tests.node.features.backup.files import encrypt


def test_cluster_backup_does_not_replace_its_passphrase_file(fofoca, tmp_path):
    (passphrase := tmp_path / "passphrase").write_text("correct horse")
    result = fofoca("cluster", "backup", "--passphrase-file", str(passphrase), str(passphrase))
    assert (result.code, passphrase.read_text()) == (2, "correct horse")
    assert "is not a cluster backup" in result.err


def test_summary_counts_quotas_and_lists_volumes(fofoca, tmp_path):
    quotas = [QuotaEntry("all", VolumeQuota(size_bytes_max=1 << 30)), QuotaEntry("deleted", None)]
    volumes = [UserVolume("ana", "data", "n1", 1), UserVolume("ana", "deleted", "", 1)]
    backup = archive.ClusterBackup(
        cluster="main", unix_s=0, keys="", gossip_port=1, api_port=2, routed=True, ha_disabled=False, ledgers={},
        files={"volume-rooms": msgspec.msgpack.encode(quotas), "volume-nodes": msgspec.msgpack.encode(volumes)},
    )  # fmt: skip
    (passphrase := tmp_path / "passphrase").write_text("correct horse")
    (file := tmp_path / "backup").write_bytes(encrypt(backup, archive.new_recipient("correct horse")))
    result = fofoca("cluster", "restore", "--check", "--json", "--passphrase-file", str(passphrase), str(file))
    summary = json.loads(result.out)
    assert (summary["settings"], summary["volumes"]) == (1, ["ana/data"])


@pytest.mark.parametrize("fails", [False, True])
def test_volume_export_replaces_the_file_only_on_success(fofoca, monkeypatch, tmp_path, fails):
    def export(name, owner, write):
        write(b"newer")
        if fails:
            raise CommandError("The connection was lost.")

    monkeypatch.setattr(volume, "_export", export)
    (file := tmp_path / "data.tar").write_bytes(b"older")
    result = fofoca("volume", "export", "data", "-o", str(file))
    assert (result.code, file.read_bytes()) == ((2, b"older") if fails else (0, b"newer"))
    assert list(tmp_path.iterdir()) == [file]
