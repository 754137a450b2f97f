"""Tests for the preconditions and errors of `fofoca node backup`, `restore` and `repair`.

The ledger tests cover their effects.
"""

from pathlib import Path

import pytest

from fofoca.transport.agents import ApiResponse
from fofoca_cli import local_config


def config(directory: Path, more: str = "") -> Path:
    path = directory / "agent.toml"
    path.write_text(f'[node]\nname = "n1"\ndata_dir = "{directory / "data"}"\n{more}')
    return path


def test_truncated_download_keeps_existing_backup(fofoca, agent, tmp_path):
    saved = tmp_path / "backup"
    saved.write_bytes(b"older")
    agent.prepare("GET", "/v1/node/backup", ApiResponse(200, {}, b"SQLite format 3\0 and no more"))
    result = fofoca("node", "backup", str(saved))
    assert result.code == 2
    assert "not an intact ledger backup" in result.err
    assert saved.read_bytes() == b"older"
    assert [path.name for path in tmp_path.iterdir()] == ["backup"]


@pytest.mark.parametrize("words", [["restore", "x"], ["repair"]])
def test_restore_and_repair_require_config(fofoca, monkeypatch, tmp_path, words):
    monkeypatch.setattr(local_config, "DEFAULT_CONFIG_PATH", tmp_path / "none.toml")
    result = fofoca("node", *words)
    assert result.code == 2
    assert "--config FILE" in result.err


def test_repair_of_node_that_never_ran_is_a_no_op(fofoca, tmp_path):
    (tmp_path / "data").mkdir()
    result = fofoca("node", "repair", "--config", str(config(tmp_path)))
    assert (result.code, result.out) == (0, "The ledger of n1 is intact.\n")


def test_restore_with_external_etcd_points_to_cluster_restore(fofoca, tmp_path):
    etcd = '[ledger]\nkind = "etcd"\netcd_urls = ["http://127.0.0.1:1"]\n'
    result = fofoca("node", "restore", "x", "--config", str(config(tmp_path, etcd)))
    assert result.code == 2
    assert "fofoca cluster restore" in result.err


def test_restore_is_refused_in_ha_cluster(fofoca, tmp_path):
    settings = config(tmp_path)
    directory = tmp_path / "data" / "etcd"
    directory.mkdir(parents=True)
    (directory / "place").write_text('[1,"etcd",[["n1","https://127.0.0.1:1"]]]')
    result = fofoca("node", "restore", "x", "--config", str(settings))
    assert (result.code, "fofoca cluster enable-ha --off" in result.err) == (2, True)


def test_backup_names_missing_directory(fofoca, tmp_path):
    result = fofoca("node", "backup", str(tmp_path / "no" / "n1"))
    assert result.code == 2
    assert f"Cannot write {tmp_path}/no/n1: the directory {tmp_path}/no does not exist." in result.err


@pytest.mark.parametrize("words", [["restore", "x"], ["repair"]])
def test_restore_and_repair_name_missing_data_directory(fofoca, tmp_path, words):
    result = fofoca("node", *words, "--config", str(config(tmp_path)))
    assert result.code == 2
    assert f"the data directory {tmp_path}/data does not exist. Mount its disk or create it" in result.err


def test_file_of_another_type_is_not_reported_as_damaged(fofoca, tmp_path):
    (tmp_path / "data").mkdir()
    notes = tmp_path / "notes.tar"
    notes.write_text("notes")
    result = fofoca("node", "restore", str(notes), "--config", str(config(tmp_path)))
    assert result.code == 2
    assert f"Cannot restore {notes} on n1. The file has no valid SQLite header. Use a file written by" in result.err
