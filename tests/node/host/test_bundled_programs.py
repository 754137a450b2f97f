"""The package prefers its own programs, and a checkout uses the host's."""

from pathlib import Path

import pytest

from node.host import bundled_programs
from node.ledger.managed_etcd import etcd_program


def write_etcd(directory: Path, version: str) -> str:
    directory.mkdir()
    program = directory / "etcd"
    program.write_text(f"#!/bin/sh\necho etcd Version: {version}\n")
    program.chmod(0o755)
    return str(program)


def test_only_the_package_prefers_a_bundled_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    of_host = write_etcd(tmp_path / "host", "3.4.23")
    bundled = write_etcd(tmp_path / "bundle", "3.5.16")
    monkeypatch.setenv("PATH", str(tmp_path / "host"))
    assert bundled_programs.find("etcd") == of_host
    monkeypatch.setattr(bundled_programs, "DIRECTORIES", (tmp_path / "bundle",))
    assert bundled_programs.find("etcd") == bundled


@pytest.mark.parametrize(("version", "expected"), [("3.3.25", "bundle"), ("unknown", "bundle"), ("3.6.4", "local")])
def test_bundled_etcd_never_replaces_a_newer_one_of_the_operator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, expected: str
) -> None:
    write_etcd(tmp_path / "bundle", "3.5.16")
    monkeypatch.setattr(bundled_programs, "DIRECTORIES", (tmp_path / "bundle",))
    monkeypatch.setattr(etcd_program, "OPERATORS_PROGRAM", write_etcd(tmp_path / "local", version))
    assert etcd_program.find_program() == str(tmp_path / expected / "etcd")
