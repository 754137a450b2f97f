"""Tests that `fofoca node check --config` checks the etcd that the agent would use."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from fofoca_cli.commands.check import node


def findings(path: Path, ledger: str) -> dict[str, str]:
    path.write_text(f"[ledger]\n{ledger}")
    result = CliRunner().invoke(node, ["check", "--json", "--config", str(path)])
    return {load["name"]: load["severity"] for load in json.loads(result.output) if load["name"].startswith("etcd")}


def test_unreachable_etcd_is_an_error(tmp_path: Path) -> None:
    assert findings(tmp_path / "c", 'kind = "etcd"\netcd_urls = ["http://127.0.0.1:1"]\n') == {"etcd": "error"}


@pytest.mark.slow
def test_etcd_is_not_checked_for_sqlite_ledger(tmp_path: Path) -> None:
    assert findings(tmp_path / "c", 'kind = "sqlite"\n') == {}
