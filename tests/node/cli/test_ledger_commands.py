"""`fofoca node backup`, `restore` and `repair` say what they need; tests of ledgers try what they do."""

from __future__ import annotations

from pathlib import Path

import pytest

from node.base.client.api_client import Answer
from node.cli import local_config


def config(folder: Path, more: str = "") -> Path:
    path = folder / "agent.toml"
    path.write_text(f'[node]\nname = "n1"\ndata_dir = "{folder / "data"}"\n{more}')
    return path


def test_a_broken_answer_leaves_the_older_backup(fofoca, agent, tmp_path):
    saved = tmp_path / "backup"
    saved.write_bytes(b"older")
    agent.prepare("GET", "/v1/node/backup", Answer(200, {}, b"SQLite format 3\0 and no more"))
    ran = fofoca("node", "backup", str(saved))
    assert ran.code == 2
    assert "expected a whole backup" in ran.err
    assert saved.read_bytes() == b"older"
    assert [path.name for path in tmp_path.iterdir()] == ["backup"]


@pytest.mark.parametrize("words", [["restore", "x"], ["repair"]])
def test_without_a_configuration_they_ask_for_one(fofoca, monkeypatch, tmp_path, words):
    monkeypatch.setattr(local_config, "USUAL", tmp_path / "none.toml")
    ran = fofoca("node", *words)
    assert ran.code == 2
    assert "--config FILE" in ran.err


def test_a_node_that_never_ran_has_nothing_to_repair(fofoca, tmp_path):
    (tmp_path / "data").mkdir()
    ran = fofoca("node", "repair", "--config", str(config(tmp_path)))
    assert (ran.code, ran.out) == (0, "the ledger of n1 is whole\n")


def test_with_the_ledger_in_etcd_a_backup_is_etcds(fofoca, tmp_path):
    etcd = '[ledger]\nkind = "etcd"\netcd_urls = ["http://127.0.0.1:1"]\n'
    ran = fofoca("node", "restore", "x", "--config", str(config(tmp_path, etcd)))
    assert ran.code == 2
    assert "etcdctl snapshot restore" in ran.err


def test_in_a_protected_cluster_a_backup_would_not_be_read(fofoca, tmp_path):
    settings = config(tmp_path)
    folder = tmp_path / "data" / "etcd"
    folder.mkdir(parents=True)
    (folder / "place").write_text('[1,"etcd",[["n1","https://127.0.0.1:1"]]]')
    ran = fofoca("node", "restore", "x", "--config", str(settings))
    assert (ran.code, "fofoca cluster protect --off" in ran.err) == (2, True)
