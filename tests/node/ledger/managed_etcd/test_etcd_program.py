"""Tests for the options of each etcd version, and for the diagnosis of an exit."""

from pathlib import Path

import pytest

from cluster.replication.model import Fault
from node.ledger.managed_etcd import etcd_program


@pytest.mark.parametrize(("minor", "is_experimental"), [(4, True), (5, True), (6, False), (7, False)])
def test_experimental_option_is_used_only_before_its_successor_exists(minor: int, is_experimental: bool) -> None:
    options = etcd_program.options((3, minor, 0))
    assert any(option.startswith("--experimental-") for option in options) == is_experimental
    assert ("--peer-skip-client-san-verification" in options) != is_experimental


def test_old_etcd_makes_a_host_ineligible(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "etcd").write_text("#!/bin/sh\necho 'etcd Version: 3.3.25'\n")
    (tmp_path / "etcd").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert etcd_program.unusable_reason() == "has etcd 3.3.25, but needs 3.4.17 or newer"


@pytest.mark.parametrize(
    ("code", "output", "fault"),
    [
        (1, "walpb: crc mismatch", Fault.DAMAGED),
        (1, "write 0.tmp: no space left on device", Fault.DISK_FULL),
        (1, "listen tcp 10.0.0.1:7948: bind: address already in use", Fault.CANNOT_LISTEN),
        (1, "incompatible with current running cluster", Fault.INCOMPATIBLE),
        (-9, "", Fault.CANNOT_RUN),
    ],
)
def test_problems_of_the_host_are_not_mistaken_for_damage(code: int, output: str, fault: Fault) -> None:
    assert etcd_program.diagnose(code, output) is fault


def test_promotion_warns_only_about_versions_that_do_not_store_it():
    assert "etcd 3.5.16 does not fully store" in etcd_program.promotion_warning([(3, 5, 30), (3, 5, 16)])
    assert not etcd_program.promotion_warning([(3, 4, 23), (3, 5, 20), (3, 6, 0), ()])
